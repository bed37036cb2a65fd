//! `herald migrate check` examines a running Consul, and the takeover then does what the check has
//! predicted.

use std::fs;
use std::net::SocketAddr;

use serde_json::{Value, json};

use herald_acl::object::{AuthMethod, BindingRule, Object as _};
use herald_testkit::{Directory, Process};

use super::files;
use crate::acl::ROOT;
use crate::cli::{herald, herald_with};
use crate::interop::agents::consul;
use crate::support::cluster::wait_until;
use crate::support::http::request;
use crate::support::loopback;

async fn call(address: SocketAddr, method: &str, path: &str, body: &Value) {
    let headers = [("X-Consul-Token", ROOT)];
    let reply = request(address, method, path, &headers, &body.to_string()).await;
    assert_eq!(reply.status, 200, "{path}: {}", reply.text());
}

/// Creates two auth methods with a binding rule each, and a service with a name that herald reserves.
async fn populate(address: SocketAddr) {
    let key = rcgen::KeyPair::generate().unwrap().public_key_pem();
    for name in ["first", "second"] {
        let method = json!({"Name": name, "Type": "jwt",
            "Config": {"JWTValidationPubKeys": [key], "JWTSupportedAlgs": ["ES256"]}});
        call(address, "PUT", "/v1/acl/auth-method", &method).await;
        let rule = json!({"AuthMethod": name, "BindType": "service", "BindName": "web"});
        call(address, "PUT", "/v1/acl/binding-rule", &rule).await;
    }
    let service = json!({"Name": "wpad"});
    call(address, "PUT", "/v1/agent/service/register", &service).await;
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn check_names_what_is_left_out_and_no_auth_method_is_lost() {
    let directory = Directory::new();
    let ip = loopback(1);
    let data = directory.0.join("data");
    let settings = json!({"server": true, "bootstrap": true, "bind_addr": ip, "client_addr": ip,
        "data_dir": data, "performance": {"raft_multiplier": 1}, "disable_update_check": true,
        "primary_datacenter": "dc1", "acl": {"enabled": true, "tokens": {"master": ROOT}}});
    let file = directory.write("consul.json", &settings.to_string());
    let mut command = herald_testkit::command(consul());
    command.args(["agent", "-config-file"]).arg(&file);
    let mut agent = Process::start(command, &directory.0.join("consul.log")).unwrap();
    wait_until(async || agent.log().contains("Synced node info")).await;

    let address = SocketAddr::from((ip, 8500));
    populate(address).await;
    // An empty service file in the data directory, which the check must report.
    fs::write(data.join("services/empty"), "").unwrap();
    let url = address.to_string();
    let variables = [("CONSUL_HTTP_ADDR", &*url), ("CONSUL_HTTP_TOKEN", ROOT)];

    let checked = herald_with(&variables, &["migrate", "check", file.to_str().unwrap()]).await;

    // The exit code 2 means that something would be lost or needs a look.
    assert_eq!(checked.code, 2, "{checked:?}");
    for text in [
        "services/empty: it is empty",
        "would be left out: the service wpad",
        // Consul 1.8.7 writes only its first auth method into a snapshot. The check reports that,
        // although the takeover recovers the second method from the Raft log.
        "only the first of its 2 auth methods",
    ] {
        assert!(checked.out.contains(text), "{text}: {checked:?}");
    }
    // The check must report none of these.
    for text in [
        // The fix for an auth method that would be lost.
        "auth-method update",
        // An auth method with invalid settings.
        "logins through",
        // A setting that Consul 1.8 does not know.
        "initial_management",
        // A configured data directory that is not the one in use.
        "the files name",
    ] {
        assert!(!checked.out.contains(text), "{text}: {checked:?}");
    }
    // The check has not made Consul take a snapshot.
    assert!(files(&data.join("raft/snapshots")).is_empty());

    // The check notices if the configured data directory is not the one that Consul uses.
    let other_settings = json!({"data_dir": directory.0.join("other"), "bind_addr": ip});
    let other = directory.write("other.json", &other_settings.to_string());
    let checked = herald_with(&variables, &["migrate", "check", other.to_str().unwrap()]).await;
    assert!(checked.out.contains("but Consul runs on"), "{checked:?}");

    // The backup is a snapshot, so it lacks the second auth method, and `verify` reports that
    // method's binding rule. Saving the backup also leaves such a snapshot in the data directory.
    let backup_path = directory.0.join("backup.snap");
    let backup = backup_path.to_str().unwrap();
    let mut save = herald_testkit::command(consul());
    save.envs(variables).args(["snapshot", "save", backup]);
    assert!(save.output().unwrap().status.success());
    let verified = herald(&["snapshot", "verify", backup]).await;
    // The line has: binding rules (1, such as "ID": its auth method "second" is missing)
    let names_the_method =
        |line: &str| line.contains("binding rules (1") && line.contains("second");
    assert!(verified.out.lines().any(names_the_method), "{verified:?}");

    // The takeover still gets both methods, because it finds the second one in the Raft log.
    agent.kill().unwrap();
    let imported = herald_import::read_server(&data).unwrap().unwrap();
    assert_eq!(imported.state.acl.all(AuthMethod::KIND).count(), 2);
    assert_eq!(imported.state.acl.all(BindingRule::KIND).count(), 2);
}

#[tokio::test]
async fn advice_names_only_settings_that_consul_1_8_accepts() {
    let directory = Directory::new();
    let settings = json!({"data_dir": directory.0.join("data"), "bind_addr": "127.0.0.1",
        "acl_master_token": ROOT, "acl": {"enabled": true, "tokens": {"agent_master": "recover"}}});
    let file = directory.write("consul.json", &settings.to_string());

    let validated = herald(&["validate", file.to_str().unwrap()]).await;

    let output = format!("{}{}", validated.out, validated.err);
    // Consul 1.8 knows `acl.tokens.master`, but not the two newer names below.
    assert!(output.contains("use acl.tokens.master"), "{output}");
    for name in ["initial_management", "agent_recovery"] {
        assert!(!output.contains(name), "{output}");
    }
}
