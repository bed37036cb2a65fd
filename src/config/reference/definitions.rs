//! Descriptions of the fields of service, check and watch definitions.
//!
//! Names and ranges come from the readers. The test fails on a field without a description, and on
//! a description without a field.

use itertools::Itertools as _;

use herald_base::document::page::table;
use herald_base::document::shape::Shape;

use super::{flatten, values};

/// The fields of a service, one per line.
pub(super) const SERVICE: &str = "\
name: Name under which clients look the service up. Required.
id: Id of this instance on its node. Default: the name.
tags: Tags by which DNS and HTTP select instances.
address: Address of the instance. Default: that of the node.
port: Port of the instance.
ports: Named ports, each with `name`, `port` and `default`. Without `port`, the default one or else the first becomes the port.
tagged_addresses: Further addresses by name, each with `address` and `port`.
meta: Metadata of the instance.
weights.passing: Weight in SRV records while all checks pass. Default: 1.
weights.warning: Weight in SRV records while a check warns. Default: 1.
enable_tag_override: Lets writes to the catalog change the tags; the agent does not put its own back.
check: Checks of the instance: one definition or a list.
checks: Further checks: one definition or a list.
locality: Has no effect in a file.
socket_path: Has no effect in a file.
token: Has no effect.";

/// The fields of a check, one per line.
pub(super) const CHECK: &str = "\
name: Name of the check. A check outside a service needs a name or an id.
id: Id of the check on its node. Default: the name; within a service `service:<id>`, numbered if there are several.
check_id: Another spelling of `id`.
service_id: Instance that the check belongs to. Without it, a check outside a service counts for the whole node.
notes: Free text for people.
status: Status until the first result: `passing`, `warning` or `critical`. Default: `critical`.
interval: Time between two runs; less than a second counts as a second.
timeout: Longest time for one run. Default: 10 s, and 30 s for a program.
success_before_passing: Good results in a row before the check passes. Default: the first one.
failures_before_warning: Bad results in a row before the check warns. Default: as many as for critical.
failures_before_critical: Bad results in a row before the check is critical. Default: the first one.
deregister_critical_service_after: Removes the instance once the check has been critical for this long. Default: never.
output_max_size: Most octets of output that are kept, if fewer than `check_output_max_size`.
ttl: Makes a TTL check, which turns critical unless it gets a report within this time.
http: Makes an HTTP check of this URL.
method: Method of an HTTP check. Default: `GET`.
header: Headers of an HTTP check.
body: Body of an HTTP check.
disable_redirects: Keeps an HTTP check from following redirects.
tcp: Makes a TCP check of `host:port`.
tcp_use_tls: Adds a TLS handshake to a TCP check.
udp: Makes a UDP check of `host:port`.
grpc: Makes a gRPC health check of `host:port` or `host:port/service`.
grpc_use_tls: Makes a gRPC check use TLS.
h2ping: Makes a check that sends an HTTP/2 ping to `host:port`.
h2ping_use_tls: Makes an HTTP/2 ping use TLS. Default: `true`.
tls_server_name: Name that the certificate must have. Default: the host of the target.
tls_skip_verify: Accepts any certificate.
args: Makes a script check of this program and its arguments. It needs `enable_local_script_checks` or `enable_script_checks`.
script_args: Another spelling of `args`.
docker_container_id: Runs `args` in this Docker container.
shell: Shell inside the container.
os_service: Makes a check of this service of the operating system.
alias_service: Makes an alias check, which is as healthy as this instance.
alias_node: Node of `alias_service`. Without that, the check is as healthy as this node.
token: Has no effect.";

/// The fields of a watch, one per line.
pub(super) const WATCH: &str = "\
type: What to watch: `key`, `keyprefix`, `services`, `service`, `nodes`, `checks` or `event`. Required.
key: Key to watch. The type `key` needs it.
prefix: Start of the keys to watch, or `/` for all. The type `keyprefix` needs it.
service: Service to watch. The type `service` needs it, and `checks` takes it.
tag: Keeps only the instances with all these tags. One string may stand for the list.
passingonly: Keeps only the instances whose checks all pass.
state: Keeps only the checks in this state: `passing`, `warning`, `critical` or `any`.
name: Keeps only the events of this name.
datacenter: Datacenter to ask. Default: the agent's own.
stale: Lets any server answer, not only the leader.
handler_type: Kind of the handler: `script` or `http`. Default: `script`.
args: Program to run, with its arguments.
handler: Command for a shell, in place of `args`.
timeout: Longest time for one run of the program. Default: 10 min.
http_handler_config.path: URL that gets the request.
http_handler_config.method: Method of the request. Default: `POST`.
http_handler_config.header: Further headers of the request.
http_handler_config.timeout: Longest time for the request. Default: 10 s.
http_handler_config.tls_skip_verify: Accepts any certificate.
token: Has no effect.";

/// Renders the field table for a list of definitions, in the order of `descriptions`.
pub(super) fn fields(list: &Shape, meanings: &str) -> String {
    let Shape::List(definition) = list else {
        panic!("{list:?} is no list of definitions");
    };
    let mut fields = flatten("", definition);
    let rows = meanings.lines().map(|line| {
        let (name, meaning) = line.split_once(": ").unwrap();
        let shape = fields.remove(name);
        let shape = shape.unwrap_or_else(|| panic!("no definition has the field {name}"));
        [format!("`{name}`"), meaning.to_owned(), values(&shape)]
    });
    let table = table(["field", "meaning", "value"], rows);
    if fields.is_empty() {
        return table;
    }
    let refused = fields.iter().map(|(name, shape)| {
        assert_eq!(*shape, Shape::Unsupported, "{name} has no meaning");
        format!("`{name}`")
    });
    let refused = refused.format(", ");
    format!("{table}\nThese fields are refused unless they ask for nothing: {refused}.")
}
