//! The nested objects in the row of a service.

use crate::{Raw, RawStruct, Text, record};

record! {
    /// A tagged address of a service.
    ServiceAddress<'a> {
        "Address" address: Text<'a>,
        "Port" port: i64,
    }

    /// The cloud region and zone in which an instance runs.
    Locality<'a> {
        "Region" region: Text<'a>,
        "Zone" zone: Text<'a>,
    }

    /// An instance's weights in DNS answers, by health status.
    Weights {
        "Passing" passing: i64,
        "Warning" warning: i64,
    }

    /// Whether a service joins the mesh natively.
    ServiceConnect<'a> {
        "Native" native: bool => omit_zero,
        "SidecarService" sidecar_service: Raw<'a> => hidden,
        "PeerMeta" peer_meta: RawStruct<'a> [rpc_omit_zero] => hidden,
    }

    /// The configuration of a mesh proxy, passed through unchanged.
    Proxy<'a> {
        "Config" config: Raw<'a>,
        "DestinationServiceID" destination_service_id: Text<'a>,
        "DestinationServiceName" destination_service_name: Text<'a>,
        "Expose" expose: Expose<'a>,
        "LocalServiceAddress" local_service_address: Text<'a>,
        "LocalServicePort" local_service_port: i64,
        "MeshGateway" mesh_gateway: MeshGateway<'a>,
        "Upstreams" upstreams: Raw<'a>,
        "AccessLogs" access_logs: RawStruct<'a> [rpc_omit_zero],
        "EnvoyExtensions" envoy_extensions: Raw<'a> [rpc_omit_zero],
        "LocalServiceSocketPath" local_service_socket_path: Text<'a> [rpc_omit_zero],
        "Mode" mode: Text<'a> [rpc_omit_zero],
        "MutualTLSMode" mutual_tls_mode: Text<'a> [rpc_omit_zero],
        "TransparentProxy" transparent: RawStruct<'a> [rpc_omit_zero],
    }

    /// The paths that a proxy exposes.
    Expose<'a> {
        "Checks" checks: bool,
        "Paths" paths: Raw<'a>,
    }

    /// How a proxy reaches other datacenters.
    MeshGateway<'a> {
        "Mode" mode: Text<'a>,
    }

    /// A named port of a service.
    ServicePort<'a> {
        "Name" name: Text<'a>,
        "Port" port: i64,
        "Default" is_default: bool,
    }
}

impl From<herald_types::Weights> for Weights {
    fn from(weights: herald_types::Weights) -> Self {
        Self { passing: weights.passing.into(), warning: weights.warning.into() }
    }
}
