//! The parts of Docker's API that herald reads. Podman serves the same API.
//!
//! Paths have no version, and every field is optional, so that any version of either engine works.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use herald_http_client::response::or_default;
use herald_types::Status;

use crate::health::Health;

/// The names of the signals from 1 on. Containers use Linux's numbers, even if the agent runs on
/// another system.
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG",
    "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];
/// The number of the first real-time signal.
const SIGRTMIN: usize = 34;
// Signal numbers as text, which is how events report them.
const SIGKILL: &str = "9";
const SIGTERM: &str = "15";

/// A line of `GET /events`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Event {
    /// The kind of object that the event is about, such as `container` or `network`.
    #[serde(rename = "Type", deserialize_with = "or_default")]
    pub(crate) kind: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) action: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) actor: Actor,
}

/// The object that an event is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Actor {
    #[serde(rename = "ID", deserialize_with = "or_default")]
    pub(crate) id: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) attributes: Attributes,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Attributes {
    /// In a network event, the ID of the container that has joined or left the network.
    #[serde(deserialize_with = "or_default")]
    pub(crate) container: String,
    /// In a `kill` event, the number of the signal.
    #[serde(deserialize_with = "or_default")]
    pub(crate) signal: String,
}

/// An item of `GET /containers/json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Summary {
    #[serde(deserialize_with = "or_default")]
    pub(crate) id: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) state: String,
}

/// The response to `GET /containers/ID/json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Container {
    #[serde(deserialize_with = "or_default")]
    pub(crate) name: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) state: State,
    #[serde(deserialize_with = "or_default")]
    pub(crate) config: ContainerConfig,
    #[serde(rename = "HostConfig", deserialize_with = "or_default")]
    pub(crate) host: HostConfig,
    #[serde(rename = "NetworkSettings", deserialize_with = "or_default")]
    pub(crate) network: NetworkSettings,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct State {
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) started_at: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) health: HealthCheck,
}

/// The state of the container's own `HEALTHCHECK`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct HealthCheck {
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ContainerConfig {
    #[serde(deserialize_with = "or_default")]
    pub(crate) image: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(rename = "Env", deserialize_with = "or_default")]
    pub(crate) variables: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) exposed_ports: BTreeMap<String, Value>,
    /// A name such as `SIGQUIT`, or a number. Null or empty means SIGTERM.
    pub(crate) stop_signal: Value,
    /// In seconds.
    #[serde(deserialize_with = "or_default")]
    pub(crate) stop_timeout: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct HostConfig {
    #[serde(deserialize_with = "or_default")]
    pub(crate) network_mode: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct NetworkSettings {
    /// By keys such as `80/tcp`. `None` for a port that is not published.
    #[serde(deserialize_with = "or_default")]
    pub(crate) ports: BTreeMap<String, Option<Vec<Binding>>>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) networks: BTreeMap<String, Network>,
}

/// Where a port is published on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Binding {
    #[serde(rename = "HostIp", deserialize_with = "or_default")]
    pub(crate) ip: String,
    #[serde(rename = "HostPort", deserialize_with = "or_default")]
    pub(crate) port: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Network {
    #[serde(rename = "IPAddress", deserialize_with = "or_default")]
    pub(crate) ipv4: String,
    #[serde(rename = "GlobalIPv6Address", deserialize_with = "or_default")]
    pub(crate) ipv6: String,
}

/// What a container's state means for its instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The container runs or is paused, and has its addresses.
    Running,
    /// The container is stopping or restarting, so its ports mean nothing.
    Changing,
    /// The container has exited, was never started, or is gone.
    Ended,
}

impl Phase {
    pub(crate) fn of(status: &str) -> Self {
        match status {
            "running" | "paused" => Self::Running,
            "restarting" | "stopping" => Self::Changing,
            _ => Self::Ended,
        }
    }
}

impl Container {
    pub(crate) fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    /// Returns the container's health, and the word that explains it in the check's output.
    pub(crate) fn health(&self) -> (Health, &str) {
        if self.state.status != "running" {
            return (Health::Down, self.state.status.as_str());
        }
        match self.state.health.status.as_str() {
            // The container has no health check.
            "" | "none" => (Health::Running(Status::Passing), "running"),
            "healthy" => (Health::Running(Status::Passing), "healthy"),
            other => (Health::Running(Status::Critical), other),
        }
    }

    /// Returns whether `signal`, a number, asks the container to stop.
    pub(crate) fn stops_on(&self, signal: &str) -> bool {
        signal == SIGKILL || signal == self.stop_signal()
    }

    /// Returns the number of the container's stop signal, which may be configured by name.
    fn stop_signal(&self) -> String {
        let configured = match &self.config.stop_signal {
            Value::String(text) if !text.is_empty() => text.to_ascii_uppercase(),
            Value::Number(number) => return number.to_string(),
            _ => return SIGTERM.to_owned(),
        };
        match signal_number(configured.trim_start_matches("SIG")) {
            Some(number) => number.to_string(),
            // The text may already be a number.
            None => configured,
        }
    }
}

/// Returns the number of a signal, given a name such as `TERM` or `RTMIN+3`.
fn signal_number(name: &str) -> Option<usize> {
    if let Some(position) = SIGNALS.iter().position(|known| *known == name) {
        return Some(position + 1);
    }
    let offset: u8 = name.strip_prefix("RTMIN+")?.parse().ok()?;
    Some(SIGRTMIN + usize::from(offset))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::container;
    use crate::health::Health::{Down, Running};

    #[test]
    fn missing_and_null_fields_read_as_their_defaults() {
        for text in [
            "{}",
            r#"{"Name": null, "State": null, "Config": null, "HostConfig": null}"#,
            r#"{"State": {"Status": null, "StartedAt": null, "Health": null}}"#,
            r#"{"Config": {"Labels": null, "Env": null, "StopSignal": null, "StopTimeout": null}}"#,
            r#"{"NetworkSettings": {"Ports": null, "Networks": null}}"#,
        ] {
            let parsed: Container = serde_json::from_str(text).unwrap();
            assert_eq!(parsed, Container::default(), "{text}");
        }
    }

    #[test]
    fn every_state_of_docker_and_podman_has_its_phase() {
        for status in ["running", "paused"] {
            assert_eq!(Phase::of(status), Phase::Running, "{status}");
        }
        for status in ["restarting", "stopping"] {
            assert_eq!(Phase::of(status), Phase::Changing, "{status}");
        }
        for status in ["created", "removing", "exited", "dead", "stopped", ""] {
            assert_eq!(Phase::of(status), Phase::Ended, "{status}");
        }
    }

    #[test]
    fn container_passes_while_it_runs_and_its_health_check_is_absent_or_healthy() {
        // Columns: the container's status, that of its health check, and the expected health and
        // word.
        for (status, own_health, expected, word) in [
            ("running", "", Running(Status::Passing), "running"),
            ("running", "none", Running(Status::Passing), "running"),
            ("running", "healthy", Running(Status::Passing), "healthy"),
            ("running", "starting", Running(Status::Critical), "starting"),
            ("running", "unhealthy", Running(Status::Critical), "unhealthy"),
            ("paused", "healthy", Down, "paused"),
        ] {
            let mut inspected = container(status);
            own_health.clone_into(&mut inspected.state.health.status);
            assert_eq!(inspected.health(), (expected, word));
        }
    }

    #[test]
    fn own_stop_signal_replaces_sigterm_unless_it_is_empty() {
        let mut inspected = container("running");
        inspected.config.stop_signal = "".into();
        assert!(inspected.stops_on(SIGTERM));

        for (name, number) in [("SIGHUP", "1"), ("SIGTTIN", "21"), ("SIGSYS", "31"), ("2", "2")] {
            inspected.config.stop_signal = name.into();
            assert!(inspected.stops_on(number), "{name}");
            assert!(!inspected.stops_on(SIGTERM), "{name}");
        }
    }
}
