//! The definition in the row of a check.

use std::time::Duration;

use herald_types::CheckDefinition;

use crate::convert::non_empty;
use crate::{Map, Text, record};

record! {
    /// A check's definition, if the catalog was given one. Durations are in nanoseconds.
    HealthCheckDefinition<'a> {
        "Interval" interval: i64 => duration,
        "Timeout" timeout: i64 => duration,
        "DeregisterCriticalServiceAfter" deregister_critical_service_after: i64 => duration,
        "HTTP" http: Text<'a> => omit_zero,
        "Header" header: Option<Map<'a, Vec<Text<'a>>>> => omit_empty,
        "Method" method: Text<'a> => omit_zero,
        "TLSSkipVerify" tls_skip_verify: bool => omit_zero,
        "TCP" tcp: Text<'a> => omit_zero,
        "AliasNode" alias_node: Text<'a> => omit_zero,
        "AliasService" alias_service: Text<'a> => omit_zero,
        "Body" body: Text<'a> => omit_zero,
        "DockerContainerID" docker_container_id: Text<'a> => omit_zero,
        "GRPC" grpc: Text<'a> => omit_zero,
        "GRPCUseTLS" grpc_use_tls: bool => omit_zero,
        "OutputMaxSize" output_max_size: u64 => omit_zero,
        "ScriptArgs" script_args: Option<Vec<Text<'a>>> => omit_zero,
        "Shell" shell: Text<'a> => omit_zero,
        "TTL" ttl: i64 => omit_zero,
        "DisableRedirects" disable_redirects: bool [rpc_omit_zero] => omit_zero,
        "H2PING" h2ping: Text<'a> [rpc_omit_zero] => omit_zero,
        "H2PingUseTLS" h2ping_use_tls: bool [rpc_omit_zero] => omit_zero,
        "OSService" os_service: Text<'a> [rpc_omit_zero] => omit_zero,
        "SessionName" session_name: Text<'a> [rpc_omit_zero] => omit_zero,
        "TCPUseTLS" tcp_use_tls: bool [rpc_omit_zero] => omit_zero,
        "TLSServerName" tls_server_name: Text<'a> [rpc_omit_zero] => omit_zero,
        "UDP" udp: Text<'a> [rpc_omit_zero] => omit_zero,
    }
}

impl<'a> HealthCheckDefinition<'a> {
    /// Clears the fields that [`CheckDefinition`] stores. What remains are the passthrough fields,
    /// which herald does not use and stores only to return them.
    pub(crate) fn into_passthrough(self) -> Self {
        Self {
            deregister_critical_service_after: 0,
            // An empty header map is kept as a passthrough field, because `CheckDefinition` cannot
            // tell it from nil.
            header: self.header.filter(|header| header.0.is_empty()),
            http: Text::default(),
            interval: 0,
            method: Text::default(),
            tcp: Text::default(),
            tls_skip_verify: false,
            timeout: 0,
            ..self
        }
    }

    /// Fills in the fields that the catalog's [`CheckDefinition`] stores.
    pub(crate) fn with_model(self, definition: Option<&'a CheckDefinition>) -> Self {
        let Some(definition) = definition else {
            return self;
        };
        let header = definition.header.iter().map(|(name, values)| {
            let values = values.iter().map(|value| (&**value).into());
            ((&**name).into(), values.collect())
        });
        let deregister_after = definition.deregister_critical_service_after;
        Self {
            deregister_critical_service_after: nanoseconds(deregister_after),
            http: (&*definition.http).into(),
            header: non_empty(header.collect()).map(Map).or(self.header),
            interval: nanoseconds(definition.interval),
            method: (&*definition.method).into(),
            tcp: (&*definition.tcp).into(),
            tls_skip_verify: definition.tls_skip_verify,
            timeout: nanoseconds(definition.timeout),
            ..self
        }
    }
}

/// Converts a duration to Go's nanoseconds; `None` becomes zero.
pub fn nanoseconds(time: Option<Duration>) -> i64 {
    time.map_or(0, |time| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))
}
