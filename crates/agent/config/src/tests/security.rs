//! Tests of the settings of a closed cluster and of `auto_encrypt`.

use serde_json::{Value, json};

use herald_pki::{ClusterCa, Role, Store};
use herald_trust::{Files, Keys, Member};

use super::*;

/// Creates the files of a closed cluster's first server.
fn cluster() -> (TempDirectory, Store) {
    let directory = TempDirectory::new();
    let store = closed_cluster_store(&directory.0);
    let keys = Keys::new(ClusterCa::create().unwrap(), "dc1", None);
    let member =
        Member::found(read(r#"{"node_name": "s1"}"#).unwrap().application(), keys).unwrap();
    Files(store.clone()).save(&member).unwrap();
    for role in [Role::Client, Role::Server] {
        store.write(&secret_file(&store, role), member.new_join_secret(role).reveal()).unwrap();
    }
    (directory, store)
}

fn secret_file(store: &Store, role: Role) -> std::path::PathBuf {
    Files(store.clone()).secret_file(role)
}

fn read_json(settings: &Value) -> Result<Config, LoadError> {
    read(&settings.to_string())
}

#[test]
fn conflicting_settings_are_rejected_and_create_no_file() {
    let (_server, store) = cluster();
    let secret = |role| format!("@{}", secret_file(&store, role).display());
    let empty = TempDirectory::new();
    let ca = store.ca_file();
    for (mut settings, expected) in [
        (json!({"secure": true, "data_dir": null}), "needs data_dir"),
        (json!({"secure": true, "ca_file": ca}), "conflicts with ca_file"),
        (json!({"secure": true}), "run `herald init -server`"),
        (json!({"secure": true, "server": false}), "pass -secret @FILE"),
        (json!({"join_secret": secret(Role::Client)}), "a server needs the file server.secret"),
        (
            json!({"join_secret": secret(Role::Server), "server": false}),
            "needs the file client.secret",
        ),
        (json!({"join_secret": "hunter2"}), "not a complete join secret"),
        (json!({"auto_encrypt": {"tls": true}, "ca_file": ca}), "is for client agents"),
        (json!({"auto_encrypt": {"tls": true}, "server": false}), "needs ca_file"),
        (json!({"auto_encrypt": {"allow_tls": true}}), "is for servers that have"),
        (json!({"auto_encrypt": {"dns_san": [{}]}}), "auto_encrypt.dns_san"),
    ] {
        settings.as_object_mut().unwrap().entry("data_dir").or_insert(json!(empty.0));
        let error = read_json(&settings).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{settings}: {error}");
    }

    // A valid configuration creates no file either.
    read_json(&json!({"join_secret": secret(Role::Server), "data_dir": empty.0})).unwrap();
    assert_eq!(fs::read_dir(&empty.0).unwrap().count(), 0);
}

#[test]
fn member_stays_closed_without_settings_unless_a_ca_is_configured() {
    let (server, store) = cluster();
    let tls = read_json(&json!({"data_dir": server.0})).unwrap().tls.rpc();
    assert!(tls.is_issued && tls.verify_incoming && tls.verify_server_hostname);
    let config = read_json(&json!({"data_dir": server.0, "ca_file": store.ca_file()})).unwrap();
    assert!(matches!(config.security.source, CertificateSource::Configured));
}

#[test]
fn member_rejects_cas_for_rpc_that_lack_the_one_of_its_cluster() {
    let (server, own) = cluster();
    let (_elsewhere, other) = cluster();
    let with_ca = |section: &str, file: &std::path::Path| {
        read_json(&json!({"data_dir": server.0, "tls": {section: {"ca_file": file}}}))
    };

    let error = with_ca("defaults", &other.ca_file()).unwrap_err().to_string();
    assert!(
        error.contains("tls.defaults.ca_file") && error.contains("cut this agent off"),
        "{error}"
    );
    with_ca("https", &other.ca_file()).unwrap();

    let both = server.0.join("both.pem");
    fs::write(&both, [other, own].map(|store| fs::read(store.ca_file()).unwrap()).concat())
        .unwrap();
    with_ca("defaults", &both).unwrap();
}

#[test]
fn secret_on_the_command_line_gets_a_warning_and_is_never_shown() {
    let (_server, store) = cluster();
    let empty = TempDirectory::new();
    let secret = fs::read_to_string(secret_file(&store, Role::Server)).unwrap();
    let text = |text: &str| SettingValue::Text(text.trim().to_owned());
    let data_dir = flag("data-dir", "data_dir", text(empty.0.to_str().unwrap()));

    let config = load(&[], vec![flag("secret", "join_secret", text(&secret)), data_dir]).unwrap();

    assert!(config.warnings[0].contains("use -secret @file"));
    let shown = format!("{} {:?}", config.to_debug_json(), config.warnings);
    // The first three fields are not secret: the format, the role and the datacenter.
    assert!(secret.split('.').skip(3).all(|field| !shown.contains(field)));
}

/// Returns the settings of a client agent that gets its certificates for RPC and HTTPS from a
/// server.
fn auto_encrypt_client(store: &Store, data_dir: &TempDirectory) -> Value {
    json!({
        "server": false, "data_dir": data_dir.0, "ca_file": store.ca_file(),
        "auto_encrypt": {"tls": true}, "ports": {"https": 8501},
    })
}

#[test]
fn missing_ca_file_is_an_error_with_auto_encrypt() {
    let (_server, store) = cluster();
    let empty = TempDirectory::new();
    let missing = json!(empty.0.join("missing.pem"));
    let mut for_https = auto_encrypt_client(&store, &empty);
    for_https["tls"]["https"]["ca_file"] = missing.clone();
    let mut for_rpc = auto_encrypt_client(&store, &empty);
    for_rpc["ca_file"] = missing;
    for settings in [for_https, for_rpc] {
        let error = read_json(&settings).unwrap_err().to_string();
        assert!(error.contains("missing.pem"), "{settings}: {error}");
    }
}

#[test]
fn https_port_needs_no_cert_file_with_auto_encrypt() {
    let (_server, store) = cluster();
    let empty = TempDirectory::new();
    let config = read_json(&auto_encrypt_client(&store, &empty)).unwrap();
    assert!(config.http.tls.is_some() && !config.http.listen_tls.is_empty());
    let warnings = config.warnings.join("\n");
    assert!(!warnings.contains("ports.https"), "{warnings}");
}

#[test]
fn file_of_the_secret_may_be_missing_only_once_the_agent_has_joined() {
    let (member, _) = cluster();
    let empty = TempDirectory::new();
    let secret = format!("@{}", empty.0.join("deleted.secret").display());

    let config = read_json(&json!({"data_dir": member.0, "join_secret": secret})).unwrap();
    assert!(matches!(config.security.source, CertificateSource::ClosedCluster(_)));

    for is_server in [true, false] {
        let settings = json!({"data_dir": empty.0, "join_secret": secret, "server": is_server});
        let error = read_json(&settings).unwrap_err().to_string();
        assert!(error.contains("deleted.secret does not exist"), "{error}");
    }
}
