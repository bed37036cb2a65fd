//! Usage, help, versions, and unsupported commands.

use super::herald;

#[tokio::test]
async fn missing_command_prints_usage_to_stderr_and_exits_with_127() {
    let finished = herald(&[]).await;
    assert_eq!((finished.code, finished.out.as_str()), (127, ""));
    let usage = finished.err;
    assert!(usage.starts_with("Usage: herald "), "{usage}");
    assert!(usage.contains("\nCommon commands:\n    agent "), "{usage}");
    assert!(usage.contains("\n    members "));
}

#[tokio::test]
async fn misspelt_command_gets_a_one_line_suggestion() {
    let text = "There is no command \"membrs\", did you mean herald members?\n";
    herald(&["membrs", "-wan"]).await.assert_output(127, "", text);
    let text = "There is no command \"nope\" (herald -h lists the commands)\n";
    herald(&["nope", "-h"]).await.assert_output(127, "", text);
    let text = "There is no command \"node\", did you mean herald catalog nodes?\n";
    herald(&["catalog", "node"]).await.assert_output(1, "", text);
}

#[tokio::test]
async fn help_exits_with_0() {
    for arguments in [&["-h"][..], &["--help"], &["members", "-h"], &["catalog", "-help"]] {
        let finished = herald(arguments).await;
        assert_eq!((finished.code, finished.err.as_str()), (0, ""));
        assert!(finished.out.starts_with("Usage: herald "));
    }
    let finished = herald(&["agent", "--help"]).await;
    assert!(finished.out.contains("\n  -dns-port=<port>\n"), "{}", finished.out);
}

#[tokio::test]
async fn missing_subcommand_prints_help_and_fails() {
    let catalog = "\
Usage: herald catalog <subcommand> [options]

  Shows the contents of the catalog, and removes instances.

Subcommands:

    changes        Prints instances as they change or go
    datacenters    Lists all known datacenters
    nodes          Lists the nodes of a datacenter
    remove         Removes an instance for good, wherever it is
    services       Lists the services of a datacenter
";
    herald(&["catalog"]).await.assert_output(1, "", catalog);
    herald(&["catalog", "--help"]).await.assert_output(0, catalog, "");

    let services = "\
Usage: herald services <subcommand> [options]

  Registers, drains and deregisters services with an agent.

Subcommands:

    deregister     Removes services from an agent
    drain          Removes an instance from lookups before it stops
    register       Adds services to an agent
";
    herald(&["services"]).await.assert_output(1, "", services);
}

#[tokio::test]
async fn the_version_is_printed() {
    let text = format!(
        "herald v{}\nReports itself to clients as Consul v2.1.0\n",
        env!("CARGO_PKG_VERSION")
    );
    for arguments in [&["version"][..], &["-v"], &["--version"], &["-version"]] {
        herald(arguments).await.assert_output(0, &text, "");
    }
}

#[tokio::test]
async fn flags_must_be_known_and_follow_the_command() {
    let text = "flag provided but not defined: -stael, did you mean -stale?\n";
    let finished = herald(&["catalog", "nodes", "-stael"]).await;
    finished.assert_output(1, "", text);

    let usage = herald(&["-h"]).await.out;
    let text = format!(
        "Invalid flags before the subcommand. If these flags are for\n\
         the subcommand, please put them after the subcommand.\n\n{usage}\n"
    );
    for flag in ["-http-addr=127.0.0.1:1", "--token", "-stale"] {
        herald(&[flag, "members"]).await.assert_output(1, "", &text);
    }
}

#[tokio::test]
async fn unsupported_commands_say_why() {
    for (name, reason) in [
        ("config", "configuration entries need a service mesh, and herald has none"),
        ("connect", "herald has no service mesh"),
        ("intention", "intentions need a service mesh, and herald has none"),
    ] {
        let text = format!("The command \"{name}\" is not supported: {reason}.\n");
        herald(&[name, "get", "-x"]).await.assert_output(1, "", &text);
    }
}

#[tokio::test]
async fn legacy_join_syntax_is_accepted() {
    let notice = "-rpc-addr=127.0.0.254:8400: commands no longer use RPC; \
                  connecting to 127.0.0.254:8500 over HTTP. Use -http-addr=127.0.0.254:8500 \
                  to avoid this notice.\n";
    let refused = "Error joining address '127.0.0.1': Put \
                   \"http://127.0.0.254:8500/v1/agent/join/127.0.0.1\": dial tcp \
                   127.0.0.254:8500: connect: connection refused\nFailed to join any nodes.\n";
    let arguments = ["join", "-rpc-addr=127.0.0.254:8400", "127.0.0.1"];
    let finished = herald(&arguments).await;
    finished.assert_output(1, "", &format!("{notice}{refused}"));

    let finished = herald(&["join", "-nope"]).await;
    let text = "flag provided but not defined: -nope (herald join -h lists the flags)\n";
    finished.assert_output(1, "", text);
}

#[tokio::test]
async fn every_command_has_help() {
    let finished = herald(&["-h"]).await;
    // In the help, each command is the first word of an indented line.
    let commands: Vec<&str> = finished
        .out
        .lines()
        .filter_map(|line| line.strip_prefix("    "))
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert!(commands.contains(&"watch"), "{}", finished.out);

    for name in commands {
        for flag in ["-h", "-help", "--help"] {
            let finished = herald(&[name, flag]).await;
            assert_eq!((finished.code, finished.err.as_str()), (0, ""), "{name}");
            let usage = format!("Usage: herald {name} ");
            assert!(finished.out.starts_with(&usage), "{}", finished.out);
        }
    }
}

#[tokio::test]
async fn help_says_what_each_flag_does() {
    let text = "\
Usage: herald validate [options] [FILES...]

  Checks that an agent would start from these configuration files and
  directories. Files that contain only services, checks and watches can be
  validated on their own, but a health check that refers to a service needs that
  service's file too

Options:

  -config-format=<language>
     Format of all files, regardless of extension: hcl or json

  -quiet
     Print nothing if the configuration is valid

Examples:

  # Check an agent's configuration before a restart
  herald validate /etc/herald.d

  # Check one service definition
  herald validate db.hcl
";
    herald(&["validate", "-h"]).await.assert_output(0, text, "");

    let finished = herald(&["members", "-h"]).await;
    let fragment = "
  -http-addr=<address>
     Address of the agent's HTTP interface: host:port, http://host:port,
     https://host:port or unix:///path. Also HERALD_HTTP_ADDR or
     CONSUL_HTTP_ADDR. Default 127.0.0.1:8500
";
    assert!(finished.out.contains(fragment), "{}", finished.out);
    assert!(finished.out.lines().all(|line| line.len() <= 80));
}

#[tokio::test]
async fn help_has_own_flags_first_and_omits_those_for_compatibility() {
    let help = herald(&["lock", "-h"]).await.out;
    let (own, shared) = help.split_once("\nConnection options:\n").unwrap();
    assert!(own.contains("\n  -verbose\n"), "{help}");
    assert!(shared.contains("\n  -ca-file="), "{help}");
    for hidden in ["-try", "-rpc-addr"] {
        assert!(!help.contains(hidden), "{help}");
    }
}

#[tokio::test]
async fn help_command_prints_the_same_as_the_flag() {
    for name in [&[][..], &["agent"], &["kv"], &["acl", "token", "create"]] {
        let expected = herald(&[name, &["-h"]].concat()).await.out;
        herald(&[&["help"][..], name].concat()).await.assert_output(0, &expected, "");
    }
    let text = "There is no command \"membrs\", did you mean herald members?\n";
    herald(&["help", "membrs"]).await.assert_output(127, "", text);
}

#[tokio::test]
async fn help_command_never_runs_a_program() {
    let expected = herald(&["container", "-h"]).await.out;
    herald(&["help", "container", "echo"]).await.assert_output(0, &expected, "");
}

#[tokio::test]
async fn flag_error_is_reported_in_one_line() {
    for (arguments, text) in [
        (
            &["explain", "web.service.consul", "-htp-addr=127.0.0.1:1"][..],
            "flag provided but not defined: -htp-addr, did you mean -http-addr?\n",
        ),
        (
            &["agent", "-dns-port=x"][..],
            "invalid value \"x\" for flag -dns-port: invalid digit found in string\n",
        ),
        (&["agent", "-bind"][..], "flag needs an argument: -bind\n"),
    ] {
        herald(arguments).await.assert_output(1, "", text);
    }
}

#[tokio::test]
async fn http_addr_flag_may_follow_a_positional_argument() {
    let finished = herald(&["explain", "web.service.consul", "-http-addr=127.0.0.254:1"]).await;
    assert!(finished.err.contains("127.0.0.254:1"), "{}", finished.err);
}

#[tokio::test]
async fn keygen_prints_32_random_bytes_in_base64() {
    let first = herald(&["keygen"]).await;
    let second = herald(&["keygen"]).await;

    for finished in [&first, &second] {
        let key = finished.out.strip_suffix('\n').unwrap();
        let bytes = data_encoding::BASE64.decode(key.as_bytes()).unwrap();
        assert_eq!(finished.code, 0);
        assert_eq!(bytes.len(), 32);
        // 32 bytes take 44 characters in base64, including the padding.
        assert_eq!(key.len(), 44);
    }
    assert_ne!(first.out, second.out);
}
