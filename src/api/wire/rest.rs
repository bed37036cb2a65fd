//! What the catalog keeps of services and checks for their agents alone: see [`Rest`].
//!
//! **Invariant**: names are only added. What one release has kept, later ones give back.

use super::{
    HealthCheck, HealthCheckDefinition, Locality, Map, NodeService, Proxy, ServiceConnect, Text,
    decode, encode, record,
};
use crate::types::Rest;

record! {
    /// What is kept of a service. Tags and metadata stand here only where an agent has said that
    /// there are none: an empty list is not equal to none at all.
    ServiceRest<'a> {
        "Connect" connect: ServiceConnect<'a> [later],
        "Kind" kind: Text<'a> [later],
        "Locality" locality: Option<Locality<'a>> [later],
        "Meta" meta: Option<Map<'a, Text<'a>>> [later],
        "Proxy" proxy: Proxy<'a> [later],
        "SocketPath" socket_path: Text<'a> [later],
        "Tags" tags: Option<Vec<Text<'a>>> [later],
    }
}

record! {
    /// What is kept of a check.
    CheckRest<'a> {
        "Definition" definition: HealthCheckDefinition<'a> [later],
        "ExposedPort" exposed_port: i64 [later],
        "Interval" interval: Text<'a> [later],
        "Timeout" timeout: Text<'a> [later],
    }
}

impl<'a> ServiceRest<'a> {
    /// Of what an agent has sent.
    pub(super) fn sent(service: &NodeService<'a>) -> Self {
        // Tags that others may change are given back as a list in any case.
        let tags = service.tags.as_ref();
        let tags = tags.filter(|tags| tags.is_empty() && !service.enable_tag_override);
        let meta = service.meta.as_ref().filter(|meta| meta.0.is_empty());
        Self {
            connect: service.connect.clone(),
            kind: service.kind.clone(),
            locality: service.locality.clone(),
            meta: meta.cloned(),
            proxy: service.proxy.clone(),
            socket_path: service.socket_path.clone(),
            tags: tags.cloned(),
        }
    }

    /// What was kept.
    pub(crate) fn kept(rest: Option<&'a Rest>) -> Self {
        // Nobody else writes these octets; were they damaged, an agent would write its service anew.
        let read = |rest: &'a Rest| decode(rest.octets());
        rest.map(read).and_then(Result::ok).unwrap_or_default()
    }

    /// What is to be kept.
    pub(crate) fn keep(&self) -> Option<Rest> {
        if *self == Self::default() {
            return None;
        }
        Rest::new(encode(self))
    }
}

impl<'a> CheckRest<'a> {
    /// Of what an agent has sent.
    pub(super) fn sent(check: &HealthCheck<'a>) -> Self {
        Self {
            definition: check.definition.clone().unmodelled(),
            exposed_port: check.exposed_port,
            interval: check.interval.clone(),
            timeout: check.timeout.clone(),
        }
    }

    /// What was kept.
    pub(crate) fn kept(rest: Option<&'a Rest>) -> Self {
        let read = |rest: &'a Rest| decode(rest.octets());
        rest.map(read).and_then(Result::ok).unwrap_or_default()
    }

    /// What is to be kept.
    pub(super) fn keep(&self) -> Option<Rest> {
        if *self == Self::default() {
            return None;
        }
        Rest::new(encode(self))
    }
}
