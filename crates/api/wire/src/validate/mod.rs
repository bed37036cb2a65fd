//! Validates registrations and deregistrations, from both HTTP and the agent RPC.

use herald_store::catalog::{Deregistration, Registration};
use herald_types::{
    Address, Check, CheckType, Datacenter, NodeId, NodeName, Service, Status, Weights,
};

use super::convert::parse_non_empty;
use super::model::RegisterError;
use super::{
    DeregisterRequest, Encode as _, HealthCheck, HealthCheckDefinition, Node, NodeService,
    RegisterRequest,
};

impl RegisterRequest<'_> {
    /// Validates the request. Returns the datacenter, if one is named, and the registration.
    ///
    /// # Errors
    /// [`RegisterError`] if the node name or a required address is missing, or the node, service,
    /// datacenter or a check is invalid.
    pub fn validate(self) -> Result<(Option<Datacenter>, Registration), RegisterError> {
        if self.node.is_empty() {
            return Err(RegisterError::NoNode);
        }
        if self.address.is_empty() && !self.skip_node_update {
            return Err(RegisterError::NoAddress);
        }

        // Check the node ID here, because the conversion to a catalog node (`into_model`) silently
        // drops an invalid one.
        parse_non_empty::<NodeId>(&self.id)?;
        let node_row = Node {
            id: self.id,
            node: self.node,
            address: self.address,
            tagged_addresses: self.tagged_addresses,
            meta: self.node_meta,
            locality: self.locality,
            ..Node::default()
        };
        let node = node_row.into_model()?;

        let service = self.service.map(validate_service).transpose()?;
        // As in Consul, a request may set both `Check` and `Checks`.
        let check_rows = self.checks.into_iter().flatten().chain(self.check);
        let checks =
            check_rows.map(|row| validate_check(row, &node.name)).collect::<Result<_, _>>()?;

        let registration =
            Registration { skip_node_update: self.skip_node_update, service, checks, node };
        Ok((parse_datacenter(&self.datacenter)?, registration))
    }
}

impl DeregisterRequest<'_> {
    /// Validates the request. Returns the datacenter, if one is named, and the deregistration. A
    /// service ID takes precedence over a check ID.
    ///
    /// # Errors
    /// [`RegisterError`] if the node name is missing, or a name or ID is invalid.
    pub fn validate(self) -> Result<(Option<Datacenter>, Deregistration), RegisterError> {
        let node = parse_non_empty(&self.node)?.ok_or(RegisterError::NoNode)?;
        let deregistration = match (&*self.service_id, &*self.check_id) {
            ("", "") => Deregistration::Node(node),
            ("", id) => Deregistration::Check(node, id.parse()?),
            (id, _) => Deregistration::Service(node, id.parse()?),
        };
        Ok((parse_datacenter(&self.datacenter)?, deregistration))
    }
}

fn validate_service(row: NodeService<'_>) -> Result<Service, RegisterError> {
    // Check the ports here, because `into_model` turns an invalid one into 0.
    validate_port(row.port)?;
    if let Some(tagged_addresses) = &row.tagged_addresses {
        for (_, address) in &tagged_addresses.0 {
            validate_port(address.port)?;
        }
    }
    row.validate_ports()?;

    if row.service.is_empty() && !row.id.is_empty() {
        return Err(RegisterError::NoServiceName);
    }
    if Address::from_text(&row.address).is_unspecified() {
        return Err(RegisterError::ServiceAddress);
    }
    // Go clients send zeros for weights that were not set.
    if let Some(weights) = &row.weights
        && !weights.is_zero()
    {
        Weights::validated(weights.passing, weights.warning)?;
    }

    let service = row.into_model()?;
    service.name.reject_reserved()?;
    if service.name.is_servers() {
        return Err(RegisterError::ServersService(service.name.to_string()));
    }
    Ok(service)
}

fn validate_port(port: i64) -> Result<(), RegisterError> {
    if u16::try_from(port).is_err() {
        return Err(RegisterError::Port(port));
    }
    Ok(())
}

/// Validates a check of `node`, after filling in the defaults of its ID, status and type.
fn validate_check(mut row: HealthCheck<'_>, node: &NodeName) -> Result<Check, RegisterError> {
    if !row.node.is_empty() && !row.node.eq_ignore_ascii_case(node.as_str()) {
        return Err(RegisterError::CheckNode {
            check: row.node.into_owned(),
            node: node.to_string(),
        });
    }

    if row.id.is_empty() {
        row.id.clone_from(&row.name);
    }
    // As in Consul, a check is critical until it is known to pass.
    if row.status.is_empty() {
        row.status = Status::Critical.as_str().into();
    }
    if row.check_type.is_empty() {
        row.check_type = implied_type(&row.definition).as_str().into();
    }
    row.into_model()
}

/// Returns the type of a check that states none. If the definition fits several types, the first of
/// the candidates wins, which is Consul's precedence.
fn implied_type(definition: &HealthCheckDefinition<'_>) -> CheckType {
    let has_alias = !definition.alias_node.is_empty() || !definition.alias_service.is_empty();
    let has_program = definition.script_args.as_ref().is_some_and(|args| !args.is_empty());
    let candidates = [
        (CheckType::Grpc, !definition.grpc.is_empty()),
        (CheckType::Http, !definition.http.is_empty()),
        (CheckType::Ttl, definition.ttl > 0),
        (CheckType::Tcp, !definition.tcp.is_empty()),
        (CheckType::Udp, !definition.udp.is_empty()),
        (CheckType::Alias, has_alias),
        (CheckType::Docker, !definition.docker_container_id.is_empty()),
        (CheckType::Script, has_program),
        (CheckType::H2Ping, !definition.h2ping.is_empty()),
        (CheckType::OsService, !definition.os_service.is_empty()),
    ];
    for (check_type, is_defined) in candidates {
        if is_defined {
            return check_type;
        }
    }
    CheckType::Unknown
}

fn parse_datacenter(name: &str) -> Result<Option<Datacenter>, RegisterError> {
    parse_non_empty(name).map_err(|_| RegisterError::NoPathToDatacenter)
}

#[cfg(test)]
mod tests;
