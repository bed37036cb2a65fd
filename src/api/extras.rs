//! What services and checks say besides, where the HTTP API has a field for it.
//!
//! The catalog keeps it for agents as a [`Rest`]; `wire` knows how that is written.

use serde_json::Value;

use super::wire::{Decode as _, Locality, Map, Proxy, ServiceConnect, ServiceRest, json};
use crate::msgpack::{Reader, Writer};
use crate::types::Rest;

/// What a service says as a proxy of a mesh: names and values as the HTTP API has them, without
/// fields that say nothing.
pub type ProxyExtras = serde_json::Map<String, Value>;

/// What a service says besides. It is shown, and has no effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceExtras {
    /// Tags were given as an empty list.
    pub empty_tags: bool,
    /// Metadata were given as an empty object.
    pub empty_meta: bool,
    /// Its kind in a mesh; empty for a usual service.
    pub kind: String,
    /// Whether it is in a mesh by itself (`Connect.Native`).
    pub native: bool,
    /// Path of a Unix socket on which it listens.
    pub socket_path: String,
    /// Region and zone in which it runs.
    pub locality: Option<(String, String)>,
    /// What it says as a proxy.
    pub proxy: ProxyExtras,
}

/// What a proxy says cannot be kept: a field is of another kind, or nested too deeply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct ProxyError {
    field: &'static str,
    reason: String,
}

impl ServiceExtras {
    /// What is to be kept; `None` where nothing was said.
    ///
    /// # Errors
    /// [`ProxyError`].
    pub fn keep(&self) -> Result<Option<Rest>, ProxyError> {
        let mut octets = Vec::new();
        json::write(&self.proxy.clone().into(), &mut Writer::old(&mut octets));
        let proxy = Proxy::read(&mut Reader::new(&octets)).map_err(|error| ProxyError {
            field: error.field,
            reason: error.reason.to_string(),
        })?;
        let rest = ServiceRest {
            proxy,
            ..self.into()
        };
        Ok(rest.keep())
    }
}

impl From<&ServiceExtras> for ServiceRest<'_> {
    fn from(extras: &ServiceExtras) -> Self {
        let locality = extras.locality.as_ref();
        Self {
            connect: ServiceConnect {
                native: extras.native,
                ..ServiceConnect::default()
            },
            kind: extras.kind.clone().into(),
            locality: locality.map(|(region, zone)| Locality {
                region: region.clone().into(),
                zone: zone.clone().into(),
            }),
            meta: extras.empty_meta.then(|| Map(Vec::new())),
            socket_path: extras.socket_path.clone().into(),
            tags: extras.empty_tags.then(Vec::new),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::wire::{Encode as _, NodeService, RegisterRequest};
    use crate::store::catalog::Registration;
    use crate::types::{Address, Meta, Node, Service, Weights};

    fn registration(extras: &ServiceExtras) -> Registration {
        Registration {
            node: Node {
                id: None,
                name: "n1".parse().unwrap(),
                address: Address::from_text("10.0.0.1"),
                tagged_addresses: [].into(),
                meta: Meta::default(),
            },
            skip_node_update: false,
            service: Some(Service {
                id: "web".parse().unwrap(),
                name: "web".parse().unwrap(),
                tags: [].into(),
                address: Address::None,
                port: 80,
                meta: Meta::default(),
                weights: Weights::default(),
                enable_tag_override: false,
                tagged_addresses: None,
                rest: extras.keep().unwrap(),
            }),
            checks: Vec::new(),
        }
    }

    /// Else its agent would write it anew at every full sync.
    #[test]
    fn what_is_kept_is_the_same_after_its_way_to_a_server() {
        let proxy = json!({"Config": {"a": 0}, "Upstreams": [], "Mode": "", "LocalServicePort": 1,
            "TransparentProxy": {"DialedDirectly": false}});
        let extras = ServiceExtras {
            empty_meta: true,
            native: true,
            proxy: proxy.as_object().unwrap().clone(),
            ..ServiceExtras::default()
        };
        let sent = registration(&extras);
        let mut octets = Vec::new();
        RegisterRequest::new(&sent).write(&mut Writer::old(&mut octets));
        let request = RegisterRequest::read(&mut Reader::new(&octets)).unwrap();
        let (_, arrived) = request.into_draft().unwrap().validate().unwrap();
        assert_eq!(arrived.service, sent.service);
        let shown = json!(NodeService::plain(&sent.service.unwrap()));
        let said =
            json!({"Config": {"a": 0}, "LocalServicePort": 1, "MeshGateway": {}, "Expose": {}});
        assert_eq!(shown["Proxy"], said);
    }

    #[test]
    fn a_service_that_says_nothing_keeps_nothing() {
        let proxy = json!({"Config": null, "MeshGateway": {"Mode": ""}, "Mode": ""});
        let extras = ServiceExtras {
            proxy: proxy.as_object().unwrap().clone(),
            ..ServiceExtras::default()
        };
        assert_eq!(extras.keep(), Ok(None));
    }
}
