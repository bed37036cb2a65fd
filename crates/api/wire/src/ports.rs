//! The named ports of a service, as in Consul since 1.22.
//!
//! The catalog stores them with the passthrough fields, so that an instance without any needs no
//! memory for them. The service's `Port` is that of the default entry.

use herald_document::quote_truncated;

use super::NodeService;

/// Maximum number of named ports of one instance.
const MAX_PORTS: usize = 256;
/// Maximum length of a port's name.
const MAX_NAME_BYTES: usize = 255;

/// The named ports of a registration are invalid. Nothing was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PortsError {
    /// The list is too long.
    #[error("Invalid Ports: {0} entries, at most {MAX_PORTS} are allowed")]
    TooMany(usize),
    /// A name is blank or too long.
    #[error("Invalid Ports: Name {} must have 1 to {MAX_NAME_BYTES} bytes and not be blank", quote_truncated(.0))]
    Name(String),
    /// Two names are equal, ignoring ASCII case.
    #[error("Invalid Ports: Name {} has to be unique, ignoring case", quote_truncated(.0))]
    Duplicate(String),
    /// A number is out of range.
    #[error("Invalid Ports: Port {0} must be between 1 and 65535")]
    Number(i64),
    /// No entry is the default, or several are.
    #[error("Invalid Ports: exactly one must be marked as Default, but {0} are")]
    Defaults(usize),
    /// The service's `Port` contradicts its default entry.
    #[error("Invalid Ports: Port is {port}, but the default of Ports is {default}: omit Port")]
    Conflict {
        /// The service's `Port`.
        port: i64,
        /// The number of the default entry.
        default: i64,
    },
}

impl NodeService<'_> {
    /// Returns `Port` or, if that is not set, the number of the default entry of `Ports`.
    pub(super) fn default_port(&self) -> i64 {
        match self.ports.iter().find(|named| named.is_default) {
            Some(default) if self.port == 0 => default.port,
            _ => self.port,
        }
    }

    /// Validates `Ports`. Unlike in Consul, `Port` may repeat the default entry, because reads
    /// return both.
    ///
    /// # Errors
    /// [`PortsError`] for the first rule that is broken.
    pub fn validate_ports(&self) -> Result<(), PortsError> {
        if self.ports.is_empty() {
            return Ok(());
        }
        if self.ports.len() > MAX_PORTS {
            return Err(PortsError::TooMany(self.ports.len()));
        }

        for (position, named) in self.ports.iter().enumerate() {
            if named.name.trim().is_empty() || named.name.len() > MAX_NAME_BYTES {
                return Err(PortsError::Name(named.name.to_string()));
            }
            if !(1..=i64::from(u16::MAX)).contains(&named.port) {
                return Err(PortsError::Number(named.port));
            }
            // DNS could not tell names apart that differ only in case.
            let mut earlier = self.ports.iter().take(position);
            if earlier.any(|other| other.name.eq_ignore_ascii_case(&named.name)) {
                return Err(PortsError::Duplicate(named.name.to_string()));
            }
        }

        let defaults: Vec<_> = self.ports.iter().filter(|named| named.is_default).collect();
        let [default] = defaults.as_slice() else {
            return Err(PortsError::Defaults(defaults.len()));
        };
        if self.port != 0 && self.port != default.port {
            return Err(PortsError::Conflict { port: self.port, default: default.port });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::ServicePort;
    use crate::{decode, encode};

    /// Builds a service with this `Port`. Each of `ports` is a name, a number, and whether it is the
    /// default.
    fn service(port: i64, ports: &[(&str, i64, bool)]) -> NodeService<'static> {
        let ports = ports.iter().map(|&(name, port, is_default)| ServicePort {
            name: name.to_owned().into(),
            port,
            is_default,
        });
        NodeService {
            service: "api".into(),
            port,
            ports: ports.collect(),
            ..NodeService::default()
        }
    }

    #[test]
    fn returned_service_has_the_default_port_and_can_be_registered_again() {
        // A `Port` of 0 is unset.
        let sent = service(0, &[("grpc", 9090, false), ("http", 8080, true)]);
        assert_eq!(sent.validate_ports(), Ok(()));
        let stored = sent.clone().into_model().unwrap();

        let bytes = encode(&NodeService::from_model(&stored));
        let returned: NodeService<'_> = decode(&bytes).unwrap();

        assert_eq!(returned.port, 8080);
        assert_eq!(returned.ports, sent.ports);
        assert_eq!(returned.validate_ports(), Ok(()));
        assert_eq!(returned.into_model().unwrap(), stored);
    }

    #[test]
    fn invalid_ports_are_rejected() {
        let error = |ports: &[(&str, i64, bool)]| service(0, ports).validate_ports().unwrap_err();
        let http = ("http", 80, true);
        assert_eq!(error(&[(" ", 80, true)]), PortsError::Name(" ".into()));
        assert_eq!(error(&[("http", 0, true)]), PortsError::Number(0));
        assert_eq!(error(&[("http", 65_536, true)]), PortsError::Number(65_536));
        assert_eq!(error(&[http, ("HTTP", 81, false)]), PortsError::Duplicate("HTTP".into()));
        assert_eq!(error(&[("http", 80, false)]), PortsError::Defaults(0));
        assert_eq!(error(&[http, ("grpc", 81, true)]), PortsError::Defaults(2));
        // One more than `MAX_PORTS`.
        assert_eq!(error(&[http].repeat(257)), PortsError::TooMany(257));
        let conflict = PortsError::Conflict { port: 81, default: 80 };
        assert_eq!(service(81, &[http]).validate_ports(), Err(conflict));
    }
}
