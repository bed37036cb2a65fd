//! The parts of Docker's API that herald reads. Podman serves the same API.
//!
//! Paths have no version, and every field is optional, so that any version of either engine works.

use std::collections::BTreeMap;

use serde_json::Value;

use herald_http_client::responses;
use herald_types::Status;

/// The signals from 1 on. Containers have Linux's numbers, also if the agent runs on another system.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP \
    TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";

responses! {
    /// A line of `GET /events`.
    Event { "Type" kind: String, "Action" action: String, "Actor" actor: Actor, }
    Actor { "ID" id: String, "Attributes" attributes: Attributes, }
    Attributes { "container" container: String, "signal" signal: String, }
    /// An item of `GET /containers/json`.
    Summary { "Id" id: String, "State" state: String, }
    /// The response to `GET /containers/ID/json`.
    Container {
        "Name" name: String,
        "State" state: State,
        "Config" config: ContainerConfig,
        "HostConfig" host: HostConfig,
        "NetworkSettings" network: NetworkSettings,
    }
    State { "Status" status: String, "StartedAt" started_at: String, "Health" health: Health, }
    Health { "Status" status: String, }
    ContainerConfig {
        "Image" image: String,
        "Labels" labels: BTreeMap<String, String>,
        "Env" variables: Vec<String>,
        "ExposedPorts" exposed_ports: BTreeMap<String, Value>,
        "StopSignal" stop_signal: Value,
        "StopTimeout" stop_timeout: i64,
    }
    HostConfig { "NetworkMode" network_mode: String, }
    NetworkSettings { "Ports" ports: BTreeMap<String, Option<Vec<Binding>>>, "Networks" networks: BTreeMap<String, Network>, }
    Binding { "HostIp" ip: String, "HostPort" port: String, }
    Network { "IPAddress" ipv4: String, "GlobalIPv6Address" ipv6: String, }
}

/// What a container's state means for its instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It has its addresses.
    Running,
    /// It is stopping or restarting, so its ports mean nothing.
    Changing,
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

    /// Returns its health, and the word that explains it.
    pub(crate) fn health(&self) -> (crate::health::Health, &str) {
        use crate::health::Health::{Down, Running};
        match (&*self.state.status, &*self.state.health.status) {
            ("running", "" | "none") => (Running(Status::Passing), "running"),
            ("running", "healthy") => (Running(Status::Passing), "healthy"),
            ("running", other) => (Running(Status::Critical), other),
            (other, _) => (Down, other),
        }
    }

    /// Returns whether `signal`, a number, asks the container to stop.
    pub(crate) fn stops_on(&self, signal: &str) -> bool {
        let own = match &self.config.stop_signal {
            Value::String(it) if !it.is_empty() => it.to_ascii_uppercase(),
            Value::Number(it) => it.to_string(),
            _ => "15".to_owned(),
        };
        let name = own.trim_start_matches("SIG");
        let real_time =
            || Some(34 + name.strip_prefix("RTMIN+")?.parse::<u8>().map(usize::from).ok()?);
        let number =
            SIGNALS.split(' ').position(|it| it == name).map(|it| it + 1).or_else(real_time);
        signal == "9" || signal == number.map_or(own, |it| it.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::container;
    use crate::registry::Health::{Down, Running};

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
        assert!(inspected.stops_on("15"));
        for (name, number) in [("SIGHUP", "1"), ("SIGTTIN", "21"), ("SIGSYS", "31"), ("2", "2")] {
            inspected.config.stop_signal = name.into();
            assert!(inspected.stops_on(number), "{name}");
            assert!(!inspected.stops_on("15"), "{name}");
        }
    }
}
