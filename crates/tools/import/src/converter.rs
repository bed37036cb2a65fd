//! Converts Consul's records to operations on herald's tables. Snapshots and commands have the same
//! records, which are those of the agent RPC.
//!
//! A record is taken as it is, without the limits on new writes: Consul has accepted it, and
//! someone depends on it. Only what herald cannot represent is left out. A conversion that leaves
//! its record out returns `None`.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::Duration;

use herald_acl::object::{AuthMethod, Object, Token};
use herald_document::quote_truncated;
use herald_store::acl::{self, Kind, Mode};
use herald_store::catalog::Registration;
use herald_store::cluster::{self, Autopilot};
use herald_store::{Import, Operation, State, session};
use herald_types::{Check, Index, SERVERS_SERVICE, Service, Status};
use herald_wire::stored::autopilot::AutopilotConfig;
use herald_wire::stored::query::{self, PreparedQuery};
use herald_wire::stored::session::SessionRecord;
use herald_wire::{HealthCheck, Node, NodeService, RegisterRequest, Text, record};

use crate::auth_methods::AuthMethods;
use crate::connect_ca::ConnectCa;
use crate::entry::LogPosition;
use crate::left_out::LeftOut;

record! {
    /// A node, with at most one service and any number of checks.
    CatalogRecord<'a> {
        "PeerName" peer: Text<'a>,
        flatten { request: RegisterRequest<'a> }
    }
}

/// Consul's state, converted.
#[derive(Debug)]
pub struct Imported {
    /// The state, for `Api::import`.
    pub state: State,
    /// What the state lacks.
    pub left_out: LeftOut,
    /// Where Consul's log ends.
    pub position: LogPosition,
    /// The number of servers that had a vote at that point, or 0 for an archive.
    pub voters: usize,
}

impl Imported {
    /// Counts what the state has, in words.
    pub fn kept(&self) -> String {
        let state = &self.state;
        format!(
            "{} nodes, {} instances, {} keys, {} sessions, {} prepared queries and {} tokens",
            state.catalog.node_count(),
            state.catalog.instance_count(),
            state.kv.entries.count(),
            state.sessions.count(),
            state.queries.count(),
            state.acl.all(Kind::Token).count(),
        )
    }
}

impl Display for Imported {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} at index {}", self.kept(), self.position.index)?;
        if !self.left_out.is_empty() {
            write!(formatter, "; left out: {}", self.left_out)?;
        }
        Ok(())
    }
}

/// A conversion in progress.
#[derive(Debug, Default)]
pub(crate) struct Converter {
    pub(crate) import: Import,
    pub(crate) left_out: LeftOut,
    pub(crate) voters: usize,
    /// The auth methods in the log, for a snapshot that lacks them.
    pub(crate) logged_methods: AuthMethods,
    pub(crate) connect_ca: ConnectCa,
    /// Consul splits a large command into parts, one for each log entry. These are the parts of the
    /// commands that are not complete yet: by term and command number, then by position.
    pub(crate) parts: BTreeMap<(u64, u64), BTreeMap<u64, Vec<u8>>>,
}

impl Converter {
    pub(crate) fn finish(mut self, position: LogPosition) -> Imported {
        // An invalid auth method is reported but kept, with its binding rules and tokens. The
        // operator can then repair it with one update.
        let table = &self.import.state().acl;
        for row in table.all(Kind::AuthMethod) {
            let mut method = AuthMethod::from_row(table, row);
            if let Err(reason) = method.prepare(None, table) {
                self.left_out.reject("logins through auth methods", &method.name, reason);
            }
        }

        self.import_connect_ca(Index(position.index));
        Imported {
            state: self.import.finish(Index(position.index)),
            left_out: self.left_out,
            position,
            voters: self.voters,
        }
    }

    /// Returns the value in `result`. For an error, counts the object `name` as left out in
    /// `category` and returns `None`.
    pub(crate) fn ok_or_leave_out<T>(
        &mut self,
        category: &str,
        name: &str,
        result: Result<T, impl Display>,
    ) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(reason) => {
                self.left_out.reject(category, name, reason);
                None
            }
        }
    }

    /// Converts a catalog record. An invalid service or check is left out, but not its node.
    pub(crate) fn registration(&mut self, record: CatalogRecord<'_>) -> Option<Registration> {
        if !record.peer.is_empty() {
            self.left_out.add("catalog entries of peered clusters");
            return None;
        }

        let request = record.request;
        let node_row = Node {
            id: request.id,
            node: request.node.clone(),
            address: request.address,
            tagged_addresses: request.tagged_addresses,
            meta: request.node_meta,
            locality: request.locality,
            ..Node::default()
        };
        let node = self.ok_or_leave_out("nodes", &request.node, node_row.into_model())?;
        let service = request.service.and_then(|row| self.service(row));
        let check_rows = request.checks.into_iter().flatten().chain(request.check);
        let checks = check_rows.filter_map(|row| self.check(row)).collect();
        Some(Registration { node, skip_node_update: request.skip_node_update, service, checks })
    }

    fn service(&mut self, row: NodeService<'_>) -> Option<Service> {
        // These are Consul's servers, which are gone. The leader registers herald's.
        if row.service == SERVERS_SERVICE && row.id == SERVERS_SERVICE {
            return None;
        }
        let name = row.service.clone();
        let service = self.ok_or_leave_out("services", &name, row.into_model())?;
        self.ok_or_leave_out("services", &name, service.name.reject_reserved())?;
        Some(service)
    }

    fn check(&mut self, mut row: HealthCheck<'_>) -> Option<Check> {
        // Consul stores any word as a status. Turn an unknown status into critical, because leaving
        // the check out would make its service healthy.
        row.status = Status::as_str(row.status()).into();
        let id = row.id.clone();
        self.ok_or_leave_out("checks", &id, row.into_model())
    }

    pub(crate) fn session(&mut self, record: &SessionRecord<'_>) -> Option<Operation> {
        let mut session = self.ok_or_leave_out("sessions", &record.name, record.validate())?;
        session.id = self.ok_or_leave_out("sessions", &record.name, record.id.parse())?;
        Some(session::Operation::Create(session.into()).into())
    }

    pub(crate) fn query(&mut self, record: PreparedQuery<'_>) -> Option<Operation> {
        let name = record.name.clone();
        let query = self.ok_or_leave_out("prepared queries", &name, query::validate(record))?;
        let exists = self.import.state().queries.find(&query.id).is_some();
        let operation = if exists {
            herald_store::query::Operation::Update(query)
        } else {
            // The limit on the number of queries does not apply to those that Consul has accepted.
            herald_store::query::Operation::Create(query, u64::MAX)
        };
        Some(Operation::Query(operation))
    }

    pub(crate) fn autopilot(&self, record: &AutopilotConfig) -> Operation {
        // A negative duration becomes zero.
        let duration = |nanos: i64| Duration::from_nanos(nanos.try_into().unwrap_or(0));
        let settings = Autopilot {
            stabilization_time: duration(record.stabilization_time),
            cleanup_dead_servers: record.cleanup_dead_servers,
            min_quorum: record.min_quorum,
            last_contact_threshold: duration(record.last_contact_threshold),
            max_trailing_logs: record.max_trailing_logs,
            redundancy_zone_tag: record.redundancy_zone_tag.clone(),
            disable_upgrade_migration: record.disable_upgrade_migration,
            upgrade_version_tag: record.upgrade_version_tag.clone(),
        };
        // The operation is a check-and-set. With the current index, it always succeeds.
        cluster::Operation::SetAutopilot(settings, self.autopilot_index()).into()
    }

    /// Returns the index at which the settings of autopilot were last changed, or 0.
    pub(crate) fn autopilot_index(&self) -> Index {
        self.import.state().cluster.autopilot().map_or(Index::ZERO, |row| row.modify_index)
    }

    pub(crate) fn token(&mut self, mut token: Token) -> Option<Operation> {
        // Without its rules the token would lose permissions, or a `deny`.
        if !token.legacy_rules.is_empty() {
            let reason = "link it to a policy instead of Rules";
            self.left_out.reject("legacy ACL tokens", &token.accessor, reason);
            return None;
        }

        // The TTL belongs only in requests. A stored token has its expiry instead.
        token.ttl = 0;
        let mut operation = token.to_operation(Mode::Overwrite);
        // Keep a token whose auth method was left out. The store rejects an object that refers to a
        // missing method, so clear the store's reference. The token's body still names the method.
        if let acl::Operation::Put(_, object, _) = &mut operation
            && self.import.state().acl.find(Kind::AuthMethod, &object.auth_method).is_none()
        {
            object.auth_method = "".into();
        }
        Some(operation.into())
    }

    pub(crate) fn auth_method(&mut self, method: AuthMethod) -> Option<Operation> {
        if method.method_type != "jwt" {
            self.left_out.reject("auth methods", &method.name, "only the type jwt is supported");
            return None;
        }
        self.acl_object(method)
    }

    /// Converts a policy, a role, a binding rule or a supported auth method.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "all conversions of ACL objects have one signature"
    )]
    pub(crate) fn acl_object<T: Object>(&mut self, object: T) -> Option<Operation> {
        // Of these objects, only a binding rule refers to an auth method.
        let method = object.keys().auth_method;
        if !method.is_empty() && self.import.state().acl.find(Kind::AuthMethod, &method).is_none() {
            let reason = format!("its auth method {} is missing", quote_truncated(&method));
            self.left_out.reject("binding rules", object.id(), reason);
            return None;
        }
        Some(object.to_operation(Mode::Overwrite).into())
    }

    /// Adds the CA to the state, if Consul has one. `index` is the last one that Consul has used.
    pub(crate) fn import_connect_ca(&mut self, index: Index) {
        let Some(authority) = self.connect_ca.convert() else {
            return;
        };
        if authority.roots.iter().all(|root| root.key.is_empty()) {
            self.left_out.add("mesh CA keys in an external provider");
        }
        // The operation is a check-and-set, and index 0 says that no CA is stored yet.
        let operation = cluster::Operation::SetAgentCa(Box::new(authority), Index::ZERO);
        let applied = self.import.apply(index, vec![operation.into()]);
        self.ok_or_leave_out("mesh CA", "roots", applied);
    }
}
