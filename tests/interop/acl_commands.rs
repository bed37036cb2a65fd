//! Consul's `acl`, `login` and `logout` commands work with a herald server, and herald's commands
//! print the same output. `site.ok` runs a command of herald, and `run_consul` one of Consul.

use super::agents::consul;
use crate::cli::acl::{Site, field};
use crate::cli::program;

/// Runs one of Consul's commands with the bootstrap token, and returns its output.
async fn run_consul(site: &Site, line: &str) -> String {
    let finished = site.run(&consul(), &site.root, line).await;
    assert_eq!((finished.code, finished.err.as_str()), (0, ""), "{line}");
    finished.out
}

/// Each kind of object, the flags that create one, and the label of its ID in the output.
const OBJECTS: [(&str, &str, &str); 5] = [
    ("policy", "-name p -valid-datacenter dc1 -rules 'operator = \"read\"'", "ID"),
    ("role", "-name r -policy-name p -node-identity n1:dc1", "ID"),
    (
        "token",
        "-policy-name p -role-name r -service-identity web:dc1 -expires-ttl 5m",
        "AccessorID",
    ),
    ("auth-method", "-name m -type jwt -max-token-ttl 5m -config @config.json", "Name"),
    ("binding-rule", "-method m -selector 'value.team == web' -bind-name web", "ID"),
];

#[tokio::test]
#[ignore = "needs Consul"]
async fn consul_commands_manage_objects_that_both_programs_print_alike() {
    let site = Site::start_with(&consul(), "deny").await;
    site.write_login_files();

    let mut selectors = Vec::new();
    for (kind, flags, label) in OBJECTS {
        let created = run_consul(&site, &format!("acl {kind} create -meta {flags}")).await;
        let flag = if label == "Name" { "-name" } else { "-id" };
        let selector = format!("{flag} {}", field(&created, label));
        let read = format!("acl {kind} read {selector}");
        assert_eq!(site.ok(&format!("{read} -meta")).await, created);

        // To update an object, each program reads it and sends it back with one change.
        let update = format!("acl {kind} update {selector} -description");
        let updated = site.ok(&format!("{update} by-herald")).await;
        assert_eq!(run_consul(&site, &read).await, updated);
        let updated = run_consul(&site, &format!("{update} by-consul")).await;
        assert_eq!(field(&updated, "Description"), "by-consul");
        assert_eq!(site.ok(&read).await, updated);
        selectors.push((kind, selector));
    }

    for kind in ["policy", "role", "binding-rule"] {
        let list = format!("acl {kind} list -meta");
        assert_eq!(site.ok(&list).await, run_consul(&site, &list).await);
    }
    // In these two lists, herald shows more than Consul 1.8.7 does.
    assert!(run_consul(&site, "acl token list").await.contains("by-consul"));
    assert!(run_consul(&site, "acl auth-method list").await.contains("by-consul"));

    let (_, token_selector) = selectors.iter().find(|(kind, _)| *kind == "token").unwrap();
    let clone = run_consul(&site, &format!("acl token clone {token_selector}")).await;
    assert_eq!(field(&clone, "Description"), "by-consul");

    let set = "acl set-agent-token replication x";
    assert_eq!(site.ok(set).await, run_consul(&site, set).await);

    // Each program ends a login that the other has made.
    for (login_binary, logout_binary) in [(&*consul(), program()), (program(), &*consul())] {
        let login = "login -method m -bearer-token-file jwt -token-sink-file sink";
        site.run(login_binary, "", login).await.assert_output(0, "", "");
        let read = "acl token read -self -token-file sink";
        assert_eq!(site.ok(read).await, run_consul(&site, read).await);
        site.run(logout_binary, "", "logout -token-file sink").await.assert_output(0, "", "");
    }

    // Delete in reverse order, because later objects refer to earlier ones.
    for (kind, selector) in selectors.iter().rev() {
        let deleted = run_consul(&site, &format!("acl {kind} delete {selector}")).await;
        assert!(deleted.ends_with(" deleted successfully\n"), "{deleted}");
        let read = format!("acl {kind} read {selector}");
        for binary in [program(), &consul()] {
            assert_eq!(site.run(binary, &site.root, &read).await.code, 1, "{read}");
        }
    }
    site.stop().await;
}
