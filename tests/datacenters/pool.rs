//! The WAN pool: which servers may join it, forced removal, and keyring operations.

use hyper::Method;

use super::*;
use crate::support::proxy::TestCa;

/// The gossip key that the servers start with.
const INITIAL_KEY: &str = "cg8StVXbQJ0gPvMd9o7yrg==";
/// The gossip key that the tests install.
const NEW_KEY: &str = "AAECAwQFBgcICQoLDA0ODw==";
const KEYRING: &str = "/v1/operator/keyring";

#[tokio::test]
async fn duplicate_datacenter_name_is_rejected_and_a_dead_datacenter_can_be_removed() {
    // `datacenter(2, 1, ..)` starts dc2 with one server, named s21. The flag makes the third
    // cluster call itself dc1 too.
    let (dc1, mut dc2, duplicate) = tokio::join!(
        datacenter(1, 1, &[]),
        datacenter(2, 1, &[]),
        datacenter(3, 1, &["-datacenter=dc1"])
    );
    let server = &dc1.servers[0];
    let path = format!("/v1/agent/join/{}?wan=1", duplicate.servers[0].ip);
    let error = server.put(&path, &Value::Null).await.unwrap_err().to_string();
    assert!(error.contains("also uses the datacenter name 'dc1': 's31.dc1' at"), "{error}");

    join(&[&dc1, &dc2]).await;
    // `put_web(server, 2, ..)` registers `web` on the node `vm2`, at 10.2.0.1.
    put_web(&dc2.servers[0], 2, "passing", Value::Null).await;
    assert_eq!(query_summary(server, "web.service.dc2.consul A").await, "NOERROR 10.2.0.1");

    dc2.servers[0].kill();
    server.put("/v1/agent/force-leave/s21.dc2?wan=1&prune=1", &Value::Null).await.unwrap();
    wait_until(async || server.get("/v1/catalog/datacenters").await.unwrap() == json!(["dc1"]))
        .await;
    wait_until(async || query_summary(server, "web.service.dc2.consul A").await == "NXDOMAIN")
        .await;
    // This metric counts the server's cached copies of data from remote datacenters. None may be
    // left.
    wait_until(async || server.metric("herald_views_remote").await == Some(0)).await;
}

/// Signs a certificate for the servers of `dc{number}`, and returns the HCL settings that use it.
fn tls_settings(authority: &TestCa, number: u8) -> String {
    let name = format!("server.dc{number}.consul");
    authority.sign(&name);
    // A JSON string is also a valid HCL string.
    let certificate = json!(authority.path(&format!("{name}.pem")));
    let key = json!(authority.path(&format!("{name}.key")));
    let ca = json!(authority.path("ca.pem"));
    format!(
        "cert_file = {certificate} key_file = {key} ca_file = {ca} verify_incoming = true \
         verify_server_hostname = true"
    )
}

/// Starts two datacenters with encrypted gossip, and with certificates if there is an `authority`.
async fn encrypted(authority: Option<&TestCa>) -> [TestCluster; 2] {
    let start = async |number: u8| {
        let tls = match authority {
            Some(authority) => tls_settings(authority, number),
            None => String::new(),
        };
        let flags = format!("-hcl=encrypt = {INITIAL_KEY:?} {tls}");
        datacenter(number, 1, &[&flags]).await
    };
    let clusters: [_; 2] = tokio::join!(start(1), start(2)).into();
    join(&clusters.each_ref()).await;
    clusters
}

/// Lists the keyring of each pool as `POOL: NUMBER_OF_KEYS`, or as `POOL: ERROR`.
async fn pools(server: &Server) -> Vec<String> {
    let pools = server.get(KEYRING).await.unwrap();
    let line = |pool: &Value| {
        let name = if pool["WAN"] == true { "WAN" } else { pool["Datacenter"].as_str().unwrap() };
        let key_count = pool["Keys"].as_object().unwrap().len();
        match pool["Error"].as_str() {
            Some(error) => format!("{name}: {error}"),
            None => format!("{name}: {key_count}"),
        }
    };
    pools.as_array().unwrap().iter().map(line).collect()
}

#[tokio::test]
async fn keys_reach_a_remote_datacenter_over_verified_tls() {
    let authority = TestCa::new();
    let [dc1, dc2] = encrypted(Some(&authority)).await;
    let server = &dc1.servers[0];

    server.http().send_json(Method::POST, KEYRING, &json!({"Key": NEW_KEY})).await.unwrap();

    assert_eq!(pools(server).await, ["WAN: 2", "dc1: 2", "dc2: 2"]);
    assert_eq!(pools(&dc2.servers[0]).await, ["WAN: 2", "dc2: 2", "dc1: 2"]);
}

#[tokio::test]
async fn keyring_operations_skip_remote_datacenters_if_there_is_no_tls() {
    let [dc1, dc2] = encrypted(None).await;
    let installed =
        dc1.servers[0].http().send_json(Method::POST, KEYRING, &json!({"Key": NEW_KEY})).await;

    let text = installed.unwrap_err().to_string();
    assert!(
        text.contains("dc2 (LAN) error: not queried")
            && text.contains("was applied in: WAN, dc1 (LAN)"),
        "{text}"
    );

    let listed = pools(&dc2.servers[0]).await;
    // dc2's server has the new key in the WAN pool, which it shares with dc1, but not on its LAN.
    assert_eq!(listed[..2], ["WAN: 2", "dc2: 1"]);
    assert!(
        listed[2].starts_with("dc1: not queried, because keys are sent only over TLS"),
        "{listed:?}"
    );
}
