//! Writes every field of Consul's objects through every endpoint that can write the field. A field
//! reads back as it was written, or else the request is refused or a warning is logged. An object
//! that herald returns can be sent to herald again, and survives a restore.
//!
//! Each line of a table has the path of a field, the expected outcome, and a value. The value is
//! JSON, or the name of a type for [`generate`]. The outcomes are:
//!
//! - `stored`: the field reads back as it was written.
//! - `reported`: the request is refused, or a warning names the field.
//! - `derived`: herald determines the value itself, so the value in a request has no effect.
//!
//! Source: the types of Consul 1.22 and of its Go library 1.34. `tests/acl` covers the objects of ACLs.

use std::net::{Ipv4Addr, SocketAddr};

use serde_json::{Value, json};

use crate::cli::agent::AgentProcess;
use crate::cli::program;
use crate::kv::{create_session, send, transact};
use crate::support::http::{Connection, Reply};

const NODE: &str = r#"
    ID stored uuid
    Address stored text
    Datacenter stored "dc1"
    TaggedAddresses stored map
    Meta stored map
    Locality.Region stored text
    Locality.Zone stored text
    Partition reported text
    PeerName reported text
    CreateIndex derived number
    ModifyIndex derived number"#;

const SERVICE: &str = r#"
    Kind stored text
    Tags stored list
    Address stored "db.example.com"
    TaggedAddresses.grpc stored {"Address": "grpc://10.1.5.1:9000", "Port": 9000}
    TaggedAddresses.wan stored {"Address": "192.0.2.1", "Port": 80}
    Meta stored map
    Port stored number
    Ports stored [{"Name": "http", "Port": 81, "Default": true}]
    SocketPath stored text
    Weights stored {"Passing": 3, "Warning": 0}
    EnableTagOverride stored true
    Locality.Region stored text
    Locality.Zone stored text
    Proxy.AccessLogs.Enabled stored true
    Proxy.Config stored map
    Proxy.DestinationServiceID stored text
    Proxy.DestinationServiceName stored text
    Proxy.EnvoyExtensions stored [{"Name": "lua", "Required": true}]
    Proxy.Expose.Checks stored true
    Proxy.Expose.Paths stored [{"Path": "/health", "ListenerPort": 21500}]
    Proxy.LocalServiceAddress stored text
    Proxy.LocalServicePort stored number
    Proxy.LocalServiceSocketPath stored text
    Proxy.MeshGateway.Mode stored text
    Proxy.Mode stored text
    Proxy.MutualTLSMode stored text
    Proxy.TransparentProxy.DialedDirectly stored true
    Proxy.TransparentProxy.OutboundListenerPort stored number
    Proxy.Upstreams stored [{"DestinationName": "db", "LocalBindPort": 9191}]
    Connect.Native stored true
    Connect.SidecarService reported {}
    Connect.PeerMeta reported {"Protocol": "tcp"}
    AI reported map
    Namespace reported text
    Partition reported text
    PeerName reported text
    ContentHash derived text
    Datacenter derived "dc1"
    CreateIndex derived number
    ModifyIndex derived number"#;

const CHECK: &str = r#"
    Name stored text
    Status stored "warning"
    Notes stored text
    Output stored text
    ServiceID stored "owner"
    Type stored "ttl"
    Type stored "session"
    Type stored text
    Interval stored duration
    Timeout stored duration
    ExposedPort stored number
    Definition.AliasNode stored text
    Definition.AliasService stored text
    Definition.Body stored text
    Definition.DeregisterCriticalServiceAfter stored duration
    Definition.DisableRedirects stored true
    Definition.DockerContainerID stored text
    Definition.GRPC stored text
    Definition.GRPCUseTLS stored true
    Definition.H2PING stored text
    Definition.H2PingUseTLS stored true
    Definition.HTTP stored text
    Definition.Header.Accept stored list
    Definition.Interval stored duration
    Definition.Method stored text
    Definition.OSService stored text
    Definition.OutputMaxSize stored number
    Definition.ScriptArgs stored list
    Definition.SessionName stored text
    Definition.Shell stored text
    Definition.TCP stored text
    Definition.TCPUseTLS stored true
    Definition.TLSServerName stored text
    Definition.TLSSkipVerify stored true
    Definition.TTL stored number
    Definition.Timeout stored duration
    Definition.UDP stored text
    Namespace reported text
    Partition reported text
    PeerName reported text
    ServiceName derived text
    ServiceTags derived list
    CreateIndex derived number
    ModifyIndex derived number"#;

const SESSION: &str = r#"
    Name stored text
    LockDelay stored number
    Behavior stored "delete"
    TTL stored "30m"
    Checks stored ["alive"]
    NodeChecks stored []
    NodeChecks stored ["alive"]
    ServiceChecks stored []
    ServiceChecks stored [{"ID": "alive", "Namespace": ""}]
    ServiceChecks reported [{"ID": "alive", "Namespace": "other"}]
    Namespace reported text
    Partition reported text
    ID derived uuid
    CreateIndex derived number
    ModifyIndex derived number"#;

const QUERY: &str = r#"
    ID reported uuid
    Session stored session
    Token stored text
    Template stored {"Type": "name_prefix_match", "Regexp": "^a(.*)$", "RemoveEmptyTags": true}
    DNS.TTL stored duration
    Service.Service stored text
    Service.Connect stored true
    Service.Failover.Datacenters stored ["dc2"]
    Service.Failover.NearestN stored 2
    Service.Failover.Targets stored [{"Peer": "", "Datacenter": "dc2"}]
    Service.Failover.Targets reported [{"Datacenter": "dc2", "Partition": "other"}]
    Service.IgnoreCheckIDs stored list
    Service.Near stored text
    Service.NodeMeta stored map
    Service.OnlyPassing stored true
    Service.Peer stored text
    Service.ServiceMeta stored map
    Service.Tags stored list
    Service.SamenessGroup reported text
    Service.Namespace reported text
    Service.Partition reported text
    CreateIndex derived number
    ModifyIndex derived number"#;

const KEY: &str = r#"
    Value stored "AP8K"
    Flags stored 18446744073709551615"#;

/// An endpoint, with the type of object that is written through it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Endpoint {
    CatalogNode,
    TxnNode,
    CatalogService,
    TxnService,
    AgentService,
    CatalogCheck,
    TxnCheck,
    Session,
    Query,
    TxnKey,
}

const TABLES: [(Endpoint, &str); 10] = [
    (Endpoint::CatalogNode, NODE),
    (Endpoint::TxnNode, NODE),
    (Endpoint::CatalogService, SERVICE),
    (Endpoint::TxnService, SERVICE),
    (Endpoint::AgentService, SERVICE),
    (Endpoint::CatalogCheck, CHECK),
    (Endpoint::TxnCheck, CHECK),
    (Endpoint::Session, SESSION),
    (Endpoint::Query, QUERY),
    (Endpoint::TxnKey, KEY),
];

impl Endpoint {
    /// Returns the smallest valid object. Services, checks and sessions are on the node `host`.
    fn minimal_object(self, name: &str) -> Value {
        match self {
            Self::CatalogNode | Self::TxnNode => json!({"Node": name, "Address": "10.0.0.1"}),
            Self::CatalogService | Self::TxnService => json!({"Service": name}),
            Self::AgentService => json!({"Name": name}),
            Self::CatalogCheck | Self::TxnCheck => json!({"Node": "host", "CheckID": name}),
            Self::Session => json!({"Node": "host", "NodeChecks": []}),
            Self::Query => json!({"Name": name, "Service": {"Service": "web"}}),
            Self::TxnKey => json!({"Key": name}),
        }
    }

    async fn write(self, address: SocketAddr, mut object: Value) -> Reply {
        let on_host = |field: &str| json!({"Node": "host", "SkipNodeUpdate": true, field: object});
        let set = |field: &str| json!([{field: {"Verb": "set", field: object}}]);
        let (line, body) = match self {
            Self::CatalogNode => {
                // A catalog registration calls the node's `Meta` field `NodeMeta`.
                let meta = object.as_object_mut().unwrap().remove("Meta");
                object["NodeMeta"] = meta.unwrap_or_default();
                ("PUT catalog/register".to_owned(), object)
            }
            Self::CatalogService => ("PUT catalog/register".to_owned(), on_host("Service")),
            Self::CatalogCheck => ("PUT catalog/register".to_owned(), on_host("Check")),
            Self::TxnNode => ("PUT txn".to_owned(), set("Node")),
            Self::TxnCheck => ("PUT txn".to_owned(), set("Check")),
            Self::TxnService => {
                let operation = json!({"Verb": "set", "Node": "host", "Service": object});
                ("PUT txn".to_owned(), json!([{"Service": operation}]))
            }
            Self::AgentService => ("PUT agent/service/register".to_owned(), object),
            Self::Session => ("PUT session/create".to_owned(), object),
            // A query with an ID updates the existing query, and one without creates a query.
            Self::Query => match object["ID"].as_str() {
                Some(id) => (format!("PUT query/{id}"), object.clone()),
                None => ("POST query".to_owned(), object),
            },
            Self::TxnKey => {
                let operation = json!({
                    "Verb": "set", "Key": object["Key"], "Value": object["Value"], "Flags": object["Flags"],
                });
                return transact(address, &[json!({"KV": operation})]).await;
            }
        };
        send(address, &line, &body.to_string()).await
    }

    async fn read(self, address: SocketAddr, id: &str) -> Value {
        let get = async |path: String| send(address, &format!("GET {path}"), "").await.json();
        let object = match self {
            Self::CatalogNode | Self::TxnNode => {
                get(format!("catalog/node/{id}")).await["Node"].take()
            }
            Self::CatalogService | Self::TxnService => {
                get(format!("health/service/{id}")).await[0]["Service"].take()
            }
            Self::AgentService => get(format!("agent/service/{id}")).await,
            Self::CatalogCheck | Self::TxnCheck => {
                get(format!("health/node/host?filter=CheckID%20%3D%3D%20{id}")).await[0].take()
            }
            Self::Session => get(format!("session/info/{id}")).await[0].take(),
            Self::Query => get(format!("query/{id}")).await[0].take(),
            Self::TxnKey => get(format!("kv/{id}")).await[0].take(),
        };
        assert!(object.is_object(), "{self:?} {id} is missing");
        object
    }

    /// Removes what differs between two writes of the same object.
    fn content(self, mut object: Value) -> Value {
        let fields = object.as_object_mut().unwrap();
        fields.remove("CreateIndex");
        fields.remove("ModifyIndex");
        // Each write creates another session.
        if self == Self::Session {
            fields.remove("ID");
        }
        object
    }
}

/// Returns the value that `description`, the last column of a table, stands for. `number` is the
/// number of the test case, and makes generated values differ between cases.
fn generate(description: &str, number: usize, session: &str) -> Value {
    let text = format!("Ab \"<é>\\{number}");
    match description {
        "text" => json!(text),
        "number" => json!(1_000 + number),
        "duration" => json!(format!("{}s", 1 + number % 59)),
        "list" => json!([text, "b", "a"]),
        "map" => json!({"b": text, "A": "x"}),
        "uuid" => json!(format!("00000000-0000-4000-8000-{number:012}")),
        "session" => json!(session),
        literal => serde_json::from_str(literal).unwrap(),
    }
}

/// Returns the field at `path`, whose keys are separated by dots.
fn get_field<'a>(object: &'a Value, path: &str) -> &'a Value {
    let mut field = object;
    for key in path.split('.') {
        field = &field[key];
    }
    field
}

/// Sets the field at `path`, and creates the objects that enclose it.
fn set_field(object: &mut Value, path: &str, value: Value) {
    let mut field = object;
    for key in path.split('.') {
        field = &mut field[key];
    }
    *field = value;
}

/// Returns the ID that a write has generated, if any.
fn generated_id(reply: &Reply) -> Option<String> {
    let body: Value = serde_json::from_slice(&reply.body).ok()?;
    Some(body["ID"].as_str()?.to_owned())
}

/// An object as it was read before the restore.
struct Written {
    endpoint: Endpoint,
    id: String,
    content: Value,
}

/// An agent, and the objects that have been written to it.
struct Fixture {
    agent: AgentProcess,
    address: SocketAddr,
    session: String,
    case_count: usize,
    written: Vec<Written>,
}

impl Fixture {
    async fn start() -> Self {
        let agent = AgentProcess::start(program(), &["-dev", "-log-level=warn"]).await;
        let http_port = agent.ports().0;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, http_port));

        // The tables refer to the node `host`, the service `owner` and the check `alive`.
        let host = json!({
            "Node": "host", "Address": "10.0.0.1", "Service": {"Service": "owner"},
            "Check": {"CheckID": "alive", "Status": "passing"},
        });
        let reply = send(address, "PUT catalog/register", &host.to_string()).await;
        assert_eq!(reply.status, 200, "{}", reply.text());

        Self {
            agent,
            address,
            session: create_session(address, json!({"Node": "host", "NodeChecks": []})).await,
            case_count: 0,
            written: Vec::new(),
        }
    }

    /// Tests one line of a table.
    async fn check_field(&mut self, endpoint: Endpoint, line: &str) {
        let (path, rest) = line.split_once(' ').unwrap();
        let (outcome, description) = rest.split_once(' ').unwrap();

        self.case_count += 1;
        let name = format!("object{}", self.case_count);
        let value = generate(description, self.case_count, &self.session);
        let mut object = endpoint.minimal_object(&name);
        set_field(&mut object, path, value.clone());

        let reply = endpoint.write(self.address, object).await;
        // A field that need not be stored may be refused.
        if reply.status == 400 && outcome != "stored" {
            return;
        }
        assert_eq!(reply.status, 200, "{endpoint:?} {line}: {}", reply.text());

        // Sessions and prepared queries get their IDs from herald. Other objects are read by name.
        let id = generated_id(&reply).unwrap_or(name);
        let returned = endpoint.read(self.address, &id).await;
        match outcome {
            "stored" => assert_eq!(*get_field(&returned, path), value, "{endpoint:?} {line}"),
            "reported" => {
                self.agent.wait_for_line(&["WARN", path, "was ignored"]).await;
            }
            _ => assert_eq!(outcome, "derived"),
        }

        // The returned object can be written again, and then reads back the same.
        let reply = endpoint.write(self.address, returned.clone()).await;
        assert_eq!(reply.status, 200, "{endpoint:?} {returned}: {}", reply.text());
        let id = generated_id(&reply).unwrap_or(id);
        let content = endpoint.content(endpoint.read(self.address, &id).await);
        assert_eq!(content, endpoint.content(returned), "{endpoint:?} {line}");
        self.written.push(Written { endpoint, id, content });
    }

    async fn save_and_restore(&self) {
        let archive = send(self.address, "GET snapshot", "").await.body;

        let length = archive.len();
        let head = format!(
            "PUT /v1/snapshot HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n"
        );
        let mut connection = Connection::open(self.address).await;
        connection.send(&[head.into_bytes(), archive].concat()).await;
        let reply = connection.reply().await.unwrap();
        assert_eq!(reply.status, 200, "{}", reply.text());
    }
}

#[tokio::test]
async fn every_field_reads_back_or_is_reported() {
    let mut fixture = Fixture::start().await;
    for (endpoint, table) in TABLES {
        for line in table.trim().lines() {
            fixture.check_field(endpoint, line.trim()).await;
        }
    }

    fixture.save_and_restore().await;

    for Written { endpoint, id, content } in &fixture.written {
        let restored = endpoint.read(fixture.address, id).await;
        assert_eq!(endpoint.content(restored), *content, "{endpoint:?} after the restore");
    }
    fixture.agent.child.kill().await.unwrap();
}
