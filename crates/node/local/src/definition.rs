//! Validated definitions of services and checks.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use herald_health::{CheckKind, CheckLimits};
use herald_types::{
    CheckId, NameError, Service, ServiceId, Status, TaggedAddress, TaggedAddresses, TokenSecret,
};

use super::error::RegisterError;

/// Check definitions by the ID that each check has or will get.
pub(super) type Checks = BTreeMap<CheckId, CheckDefinition>;

/// A service with its checks, as registered at the agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceDefinition {
    /// The service.
    pub service: Service,
    /// The service's checks. A check without an ID gets one from its position in this list. The
    /// `service_id` of these checks is ignored.
    pub checks: Vec<CheckDefinition>,
    /// The ACL token with which the service and its checks are synced to the catalog.
    pub token: Option<TokenSecret>,
}

/// A check as registered at the agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckDefinition {
    /// The check ID. A check nested in a service defaults to `service:<id>`, or to
    /// `service:<id>:1`, `:2` … if the registration has several checks. A standalone check defaults
    /// to its name.
    ///
    /// Registration moves the ID out of this field and leaves `None`. The exception is a check that
    /// got a different ID because another service's check took the requested one. For such a check,
    /// this field holds the requested ID.
    pub id: Option<CheckId>,
    /// A human-readable name. For a service check it defaults to `Service '<name>' check`.
    pub name: Box<str>,
    /// Free-form notes by the operator.
    pub notes: Box<str>,
    /// The initial status; `None` means critical. An existing check with this ID keeps its current
    /// status.
    pub status: Option<Status>,
    /// The service it belongs to; `None` for a check of the node.
    pub service_id: Option<ServiceId>,
    /// How the check is run.
    pub kind: CheckKind,
    /// Time in critical state after which the service is removed from this agent.
    pub deregister_critical_service_after: Option<Duration>,
    /// Consecutive successes before the check turns passing. Default 0.
    pub success_before_passing: u32,
    /// Consecutive failures before the check turns warning. Default 0.
    pub failures_before_warning: u32,
    /// Consecutive failures before the check turns critical. Default 0.
    pub failures_before_critical: u32,
    /// Maximum bytes of output to store, if lower than the agent's limit.
    pub max_output_bytes: Option<usize>,
    /// The ACL token with which the check is synced to the catalog, if not that of its service.
    pub token: Option<TokenSecret>,
}

impl CheckDefinition {
    /// Creates a check of the given kind, with defaults for everything else.
    pub fn new(kind: CheckKind) -> Self {
        Self {
            id: None,
            name: Box::default(),
            notes: Box::default(),
            status: None,
            service_id: None,
            kind,
            deregister_critical_service_after: None,
            success_before_passing: 0,
            failures_before_warning: 0,
            failures_before_critical: 0,
            max_output_bytes: None,
            token: None,
        }
    }

    /// Takes the ID out of a standalone check. The ID defaults to the check's name.
    pub(super) fn take_id(&mut self) -> Result<CheckId, RegisterError> {
        match self.id.take() {
            Some(id) => Ok(id),
            None if self.name.is_empty() => Err(RegisterError::CheckName),
            None => Ok(self.name.parse()?),
        }
    }

    /// Returns the parameters of the check's state machine. `max_output_bytes` is the agent's
    /// output limit, which the check may lower.
    pub(super) fn limits(&self, max_output_bytes: usize) -> CheckLimits {
        // A node check has no service to deregister.
        let reap_after =
            if self.service_id.is_some() { self.deregister_critical_service_after } else { None };
        let check_max_bytes = self.max_output_bytes.unwrap_or(usize::MAX);
        CheckLimits {
            ttl: self.kind.ttl(),
            reap_after,
            max_output_bytes: check_max_bytes.min(max_output_bytes),
            interval: self.kind.interval(),
            success_before_passing: self.success_before_passing,
            failures_before_warning: self.failures_before_warning,
            failures_before_critical: self.failures_before_critical,
        }
    }
}

impl ServiceDefinition {
    /// Returns the ID of each check: its own, or else Consul's default, which clients rely on.
    ///
    /// # Errors
    /// A default ID is too long.
    pub fn check_ids(&self) -> Result<Vec<CheckId>, NameError> {
        let service = &self.service.id;
        let mut ids = Vec::with_capacity(self.checks.len());
        for (number, check) in (1..).zip(&self.checks) {
            let id = match &check.id {
                Some(id) => id.clone(),
                None if self.checks.len() > 1 => format!("service:{service}:{number}").parse()?,
                None => format!("service:{service}").parse()?,
            };
            ids.push(id);
        }
        Ok(ids)
    }
}

/// Assigns IDs, names and the service to the checks of `definition`. If IDs repeat, the last check
/// wins.
pub(super) fn assign_check_ids(
    definition: ServiceDefinition,
) -> Result<(Service, Checks), NameError> {
    let ids = definition.check_ids()?;
    let ServiceDefinition { service, checks, .. } = definition;

    let mut checks_by_id = BTreeMap::new();
    for (id, mut check) in ids.into_iter().zip(checks) {
        check.id = None;
        if check.name.is_empty() {
            check.name = format!("Service '{}' check", service.name).into();
        }
        check.service_id = Some(service.id.clone());
        // IDs compare case-insensitively. Remove the entry first, or the map would keep the earlier
        // spelling of the ID.
        checks_by_id.remove(&id);
        checks_by_id.insert(id, check);
    }
    Ok((service, checks_by_id))
}

/// Adds the tagged addresses that the service's own IP address implies: `lan_ipv4` and `wan_ipv4`,
/// or their IPv6 equivalents, with its port. Explicit tagged addresses are retained.
pub(super) fn add_tagged_addresses(service: &mut Service) {
    let labels = match service.address.ip() {
        None => return,
        Some(IpAddr::V4(_)) => ["lan_ipv4", "wan_ipv4"],
        Some(IpAddr::V6(_)) => ["lan_ipv6", "wan_ipv6"],
    };
    let tagged: &mut TaggedAddresses = service.tagged_addresses.get_or_insert_default();
    for label in labels {
        tagged.entry(label.into()).or_insert_with(|| TaggedAddress {
            address: service.address.clone(),
            port: service.port,
        });
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use herald_types::{Address, Meta, Weights};

    /// Returns a service with the given name and ID, and defaults otherwise.
    pub(crate) fn service(name: &str, id: &str) -> Service {
        Service {
            id: id.parse().unwrap(),
            name: name.parse().unwrap(),
            tags: [].into(),
            address: Address::None,
            port: 80,
            meta: Meta::default(),
            weights: Weights::default(),
            enable_tag_override: false,
            tagged_addresses: None,
            passthrough: None,
        }
    }

    /// Returns a TTL check with the given ID and TTL. An empty `id` leaves the check without an ID.
    pub(crate) fn ttl(id: &str, seconds: u64) -> CheckDefinition {
        CheckDefinition {
            id: (!id.is_empty()).then(|| id.parse().unwrap()),
            ..CheckDefinition::new(CheckKind::Ttl(Duration::from_secs(seconds)))
        }
    }

    /// Returns the assigned ID and the TTL in seconds of each check.
    fn ids(checks: &[CheckDefinition]) -> Vec<(String, u64)> {
        let definition = ServiceDefinition {
            service: service("web", "w1"),
            checks: checks.to_vec(),
            token: None,
        };
        let (_, checks) = assign_check_ids(definition).unwrap();
        checks
            .iter()
            .map(|(id, check)| {
                assert_eq!(*check.name, *"Service 'web' check");
                (id.to_string(), check.kind.ttl().unwrap().as_secs())
            })
            .collect()
    }

    #[test]
    fn default_check_ids_derive_from_the_service_id_and_are_numbered_if_there_are_several() {
        // The TTLs only serve to tell the checks apart.
        assert_eq!(ids(&[ttl("", 1)]), [("service:w1".into(), 1)]);
        assert_eq!(
            ids(&[ttl("", 1), ttl("own", 2), ttl("", 3)]),
            [("own".into(), 2), ("service:w1:1".into(), 1), ("service:w1:3".into(), 3)]
        );
    }

    #[test]
    fn last_check_with_duplicate_id_wins() {
        assert_eq!(ids(&[ttl("a", 1), ttl("a", 2)]), [("a".into(), 2)]);
    }

    #[test]
    fn ip_address_is_tagged_by_family() {
        let tagged = |address: &str| {
            let mut service = service("web", "w1");
            service.address = Address::from_text(address);
            add_tagged_addresses(&mut service);
            let tagged = service.tagged_addresses.unwrap_or_default();
            tagged
                .iter()
                .map(|(label, entry)| format!("{label}={}:{}", entry.address, entry.port))
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(tagged("10.0.0.1"), "lan_ipv4=10.0.0.1:80 wan_ipv4=10.0.0.1:80");
        assert_eq!(tagged("2001:db8::1"), "lan_ipv6=2001:db8::1:80 wan_ipv6=2001:db8::1:80");
        // An IPv4-mapped address counts as IPv4, but keeps its notation.
        assert_eq!(
            tagged("::ffff:10.0.0.1"),
            "lan_ipv4=::ffff:10.0.0.1:80 wan_ipv4=::ffff:10.0.0.1:80"
        );
        assert_eq!(tagged(""), "");
        assert_eq!(tagged("db.example"), "");
    }

    #[test]
    fn explicit_tagged_addresses_are_retained() {
        let mut service = service("web", "w1");
        service.address = Address::from_text("10.0.0.1");
        let wan_address = TaggedAddress { address: Address::from_text("192.0.2.1"), port: 8080 };
        let explicit = TaggedAddresses::from([("wan_ipv4".into(), wan_address.clone())]);
        service.tagged_addresses = Some(Box::new(explicit));

        add_tagged_addresses(&mut service);

        let tagged = service.tagged_addresses.unwrap();
        assert_eq!(tagged.get("wan_ipv4"), Some(&wan_address));
        assert_eq!(tagged.len(), 2);
    }
}
