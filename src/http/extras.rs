//! What registrations say of a service that herald keeps only to give it back: of a mesh, of a socket,
//! of where it runs.

use serde_json::{Map, Value};

use crate::api::{ProxyExtras, ServiceExtras};
use crate::types::Rest;

use super::fields::{FieldError, Fields};

/// Takes these fields out of a service.
///
/// # Errors
/// A field has another kind of value.
pub(crate) fn read(fields: &mut Fields) -> Result<ServiceExtras, FieldError> {
    let native = |fields: &mut Fields| {
        // A service of its own, which herald does not add.
        fields.skip("SidecarService");
        fields.skip("PeerMeta");
        fields.boolean("Native")
    };
    let locality = |fields: &mut Fields| {
        let region = fields.text("Region")?.unwrap_or_default();
        Ok((region, fields.text("Zone")?.unwrap_or_default()))
    };
    let native = fields.object("Connect", native)?.flatten();
    Ok(ServiceExtras {
        kind: fields.text("Kind")?.unwrap_or_default(),
        native: native.unwrap_or_default(),
        socket_path: fields.text("SocketPath")?.unwrap_or_default(),
        locality: fields.object("Locality", locality)?,
        proxy: fields.object("Proxy", read_proxy)?.unwrap_or_default(),
        ..ServiceExtras::default()
    })
}

/// What is to be kept of them.
///
/// # Errors
/// What the service says as a proxy cannot be kept.
pub(crate) fn keep(extras: &ServiceExtras, fields: &Fields) -> Result<Option<Rest>, FieldError> {
    let kept = extras.keep();
    kept.map_err(|error| fields.error("Proxy", error.to_string()))
}

fn read_proxy(fields: &mut Fields) -> Result<ProxyExtras, FieldError> {
    let mut said = ProxyExtras::new();
    for name in [
        "DestinationServiceID",
        "DestinationServiceName",
        "LocalServiceAddress",
        "LocalServiceSocketPath",
        "Mode",
        "MutualTLSMode",
    ] {
        put(&mut said, name, fields.text(name)?);
    }
    let port = "LocalServicePort";
    put(&mut said, port, fields.port(port)?);
    for name in ["AccessLogs", "Config", "EnvoyExtensions", "Upstreams"] {
        put(&mut said, name, fields.any(name));
    }
    let expose = fields.object("Expose", |fields| {
        let mut expose = Map::new();
        put(&mut expose, "Checks", fields.boolean("Checks")?);
        put(&mut expose, "Paths", fields.any("Paths"));
        Ok(expose)
    })?;
    put(&mut said, "Expose", expose);
    let gateway = fields.object("MeshGateway", |fields| {
        let mut gateway = Map::new();
        put(&mut gateway, "Mode", fields.text("Mode")?);
        Ok(gateway)
    })?;
    put(&mut said, "MeshGateway", gateway);
    let transparent = fields.object("TransparentProxy", |fields| {
        let mut transparent = Map::new();
        for name in ["DialedDirectly", "OutboundListenerPort"] {
            put(&mut transparent, name, fields.any(name));
        }
        Ok(transparent)
    })?;
    put(&mut said, "TransparentProxy", transparent);
    Ok(said)
}

fn put(said: &mut Map<String, Value>, name: &str, value: Option<impl Into<Value>>) {
    if let Some(value) = value {
        said.insert(name.to_owned(), value.into());
    }
}
