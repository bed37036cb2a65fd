//! Descriptions of the fields of service, check and watch definitions.
//!
//! The names and ranges of the fields come from the code that reads the definitions. The test that
//! generates `docs/configuration.md` fails if a field has no description here, or if a description
//! names no field.

use itertools::Itertools as _;

use herald_document::page::table;
use herald_document::shape::Shape;

use super::{flatten, values};

/// The fields of a service, one per line.
pub(super) const SERVICE: &str = "\
name: Name by which clients look up the service. Required.
id: ID of this instance on its node. Default: the name.
tags: Tags, by which DNS and HTTP queries can select instances.
address: Address of the instance. Default: the node's address.
port: Port of the instance.
ports: Named ports, each with `name`, `port` and `default`. The names must be unique, and exactly one entry must be the `default`. It is the instance's `port`. See [named ports](dns.md#named-ports).
tagged_addresses: Additional addresses by name, each with `address` and `port`.
meta: Metadata of the instance.
weights.passing: Weight in SRV records while all checks pass. Default: 1.
weights.warning: Weight in SRV records while a check is in the warning state. Default: 1.
enable_tag_override: Stops the agent from reverting tags that are changed directly in the catalog.
check: Checks of the instance: one definition or a list.
checks: Additional checks: one definition or a list.
locality.region: Region of the instance, for [zone-aware answers](routing.md#zones). Default: that of the node.
locality.zone: Its zone.
socket_path: Path of the Unix socket of the instance. It is only stored and returned.
token: ACL token to use instead of the agent's own.";

/// The fields of a check, one per line.
pub(super) const CHECK: &str = "\
name: Name of the check. A check outside a service needs a name or an ID.
id: ID of the check on its node. Default: the name. Inside a service, the default is \
`service:<service ID>`, followed by `:1`, `:2` and so on if the service has several checks.
check_id: Alias of `id`.
service_id: Instance that the check belongs to. Without it, a check outside a service applies to the whole node.
notes: Free-form, human-readable notes.
status: Status until the first result: `passing`, `warning` or `critical`. Default: `critical`.
interval: Time between runs; values below one second are raised to one second.
timeout: Timeout for one run. Default: 10 s, and 30 s for a script check.
success_before_passing: Consecutive successes before the check becomes passing. Default: the first success.
failures_before_warning: Consecutive failures before the check becomes warning. Default: the same as `failures_before_critical`.
failures_before_critical: Consecutive failures before the check becomes critical. Default: the first failure.
deregister_critical_service_after: Deregisters the instance once the check has been critical for this long. Default: never.
output_max_size: Maximum bytes of output to store, if lower than `check_output_max_size`.
ttl: Defines a TTL check, which becomes critical unless it is updated within this time.
http: Defines an HTTP check of this URL.
method: Method of an HTTP check. Default: `GET`.
header: Headers of an HTTP check.
body: Body of an HTTP check.
disable_redirects: Prevents an HTTP check from following redirects.
tcp: Defines a TCP check of `host:port`.
tcp_use_tls: Adds a TLS handshake to a TCP check.
udp: Defines a UDP check of `host:port`.
grpc: Defines a gRPC health check of `host:port` or `host:port/service`.
grpc_use_tls: Makes a gRPC check use TLS.
h2ping: Defines a check that sends an HTTP/2 ping to `host:port`.
h2ping_use_tls: Makes an HTTP/2 ping use TLS. Default: `true`.
tls_server_name: Server name to verify the certificate against. Default: the target's host.
tls_skip_verify: Accepts any certificate.
args: Defines a script check that runs this program and its arguments. Requires `enable_local_script_checks` or `enable_script_checks`.
script_args: Alias of `args`.
docker_container_id: Runs `args` in this Docker container.
shell: Shell inside the container.
os_service: Defines a check of this operating system service.
alias_service: Defines an alias check, which mirrors the health of the instance with this ID.
alias_node: Node of `alias_service`. Without `alias_service`, the check mirrors that node's health.
token: ACL token to use instead of the agent's own.";

/// The fields of a watch, one per line.
pub(super) const WATCH: &str = "\
type: What to watch: `key`, `keyprefix`, `services`, `service`, `nodes`, `checks` or `event`. Required.
key: Key to watch. Required for type `key`.
prefix: Key prefix to watch, or `/` for all keys. Required for type `keyprefix`.
service: Service to watch. Required for type `service`, and optional for `checks`.
tag: Selects only instances with all these tags. A single string is also accepted.
passingonly: Selects only instances whose checks are all passing.
state: Selects only checks in this state: `passing`, `warning`, `critical` or `any`.
name: Selects only events with this name.
filter: A filter expression, for the types `services`, `service`, `nodes` and `checks`.
datacenter: Datacenter to query. Default: the agent's own.
stale: Lets any server respond, not only the leader.
handler_type: Handler type: `script` or `http`. Default: `script`.
args: Program to run, with its arguments.
handler: Shell command to run, instead of `args`.
timeout: Timeout for one run of the program. Default: 10 min.
http_handler_config.path: URL to send the request to.
http_handler_config.method: Method of the request. Default: `POST`.
http_handler_config.header: Additional headers of the request.
http_handler_config.timeout: Timeout for the request. Default: 10 s.
http_handler_config.tls_skip_verify: Accepts any certificate.
token: ACL token to use instead of the agent's own.";

/// Renders the table of fields for one kind of definition. `list` is the shape of the setting that
/// holds a list of such definitions. `descriptions` is one of the constants above, and determines
/// the order of the rows.
pub(super) fn fields(list: &Shape, descriptions: &str) -> String {
    let Shape::List(definition) = list else {
        panic!("{list:?} is not a list of definitions");
    };
    let mut fields = flatten("", definition);
    let mut rows = Vec::new();
    for line in descriptions.lines() {
        let (name, description) = line.split_once(": ").unwrap();
        let Some(shape) = fields.remove(name) else {
            panic!("no definition has the field {name}");
        };
        rows.push([format!("`{name}`"), description.to_owned(), values(&shape)]);
    }
    let table = table(["field", "meaning", "value"], rows);
    if fields.is_empty() {
        return table;
    }

    // Any field left without a description must be an unsupported one.
    for (name, shape) in &fields {
        assert_eq!(*shape, Shape::Unsupported, "{name} has no description");
    }
    let unsupported = fields.keys().map(|name| format!("`{name}`")).join(", ");
    format!(
        "{table}\nThese fields belong to unsupported Consul features and are accepted only if empty or disabled: {unsupported}."
    )
}
