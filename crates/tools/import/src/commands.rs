//! Replays Consul's Raft log. A command is a type byte and one `MessagePack` value.
//!
//! The log also holds the commands that Consul refused, such as a check-and-set with an old index.
//! herald's tables have the same rules, so a rejection here is not an error.

use prost::Message as _;

use herald_acl::object::{AuthMethod, BindingRule, Digest, Object, Policy, Role, Token};
use herald_store::acl::{self, Kind};
use herald_store::catalog::{self, Deregistration, Registration};
use herald_store::{Operation, query, session};
use herald_types::{Index, Node};
use herald_wire::stored::autopilot::AutopilotConfig;
use herald_wire::stored::kv::KeyRecord;
use herald_wire::stored::query::PreparedQuery;
use herald_wire::stored::session::SessionRecord;
use herald_wire::stored::txn::TxnOperation;
use herald_wire::{Decode, DecodeError, DeregisterRequest, Text, record};

use crate::connect_ca;
use crate::converter::{CatalogRecord, Converter};
use crate::entry::{LogEntry, field, unlimited};
use crate::left_out::type_name;

/// The bit of a type byte which says that a server may ignore the command if it does not know it.
const MAY_IGNORE: u8 = 0x80;
/// Begins the extension of a checkpoint, with which Consul verifies a log in the format `wal` once a
/// minute. No [`PartHeader`] begins like this.
const CHECKPOINT_PREFIX: [u8; 8] = 0xafd1_f9d6_0392_a503_u64.to_le_bytes();

record! {
    /// A token in the API from before Consul 1.4.
    LegacyToken<'a> {
        "ID" secret: Text<'a>,
    }

    /// A member of the Raft configuration. A suffrage of 0 means that it votes.
    RaftServer {
        "Suffrage" suffrage: u8,
    }
}

/// The extension of an entry that holds one part of a large command.
#[derive(prost::Message)]
struct PartHeader {
    #[prost(uint64, tag = "1")]
    command: u64,
    #[prost(uint64, tag = "2")]
    position: u64,
    #[prost(uint64, tag = "3")]
    count: u64,
}

impl Converter {
    /// Applies the next entry of the log.
    pub(crate) fn replay(&mut self, entry: &LogEntry<'_>) -> Result<(), String> {
        if entry.entry_type == 5 {
            let servers: Vec<RaftServer> =
                field(&entry.data.0, "Servers").map_err(|it| it.to_string())?;
            self.voters = servers.iter().filter(|it| it.suffrage == 0).count();
        }
        if entry.entry_type != 0 || entry.extensions.0.starts_with(&CHECKPOINT_PREFIX) {
            return Ok(());
        }
        if entry.extensions.0.is_empty() {
            return self.replay_command(entry.index, &entry.data.0);
        }
        let header = PartHeader::decode(&*entry.extensions.0).map_err(|it| it.to_string())?;
        let key = (entry.term, header.command);
        let parts = self.parts.entry(key).or_default();
        parts.insert(header.position, entry.data.0.to_vec());
        if (parts.len() as u64) < header.count {
            return Ok(());
        }
        let parts = self.parts.remove(&key).unwrap_or_default();
        self.replay_command(entry.index, &parts.into_values().collect::<Vec<_>>().concat())
    }

    fn replay_command(&mut self, index: u64, data: &[u8]) -> Result<(), String> {
        let (&type_byte, body) = data.split_first().ok_or("the command is empty")?;
        let command_type = type_byte & !MAY_IGNORE;
        let operations = if command_type == connect_ca::COMMAND_TYPE {
            let replayed = self.connect_ca.replay(index, body);
            replayed.map(|()| Some(Vec::new()))
        } else {
            self.convert(command_type, body)
        };
        match operations
            .map_err(|error| format!("the command of type {command_type} is damaged: {error}"))?
        {
            Some(operations) => drop(self.import.apply(Index(index), operations)),
            // The command may have changed rows that herald takes over.
            None if type_name(command_type).is_none() && type_byte & MAY_IGNORE == 0 => {
                return Err(format!(
                    "commands of type {command_type} are unknown: restore a snapshot of this cluster instead"
                ));
            }
            None => self.left_out.add_type(command_type),
        }
        Ok(())
    }

    /// Returns the operations of a command, or `None` if herald has no table for its type.
    fn convert(
        &mut self,
        command_type: u8,
        body: &[u8],
    ) -> Result<Option<Vec<Operation>>, DecodeError> {
        let verb = || field::<Text<'_>>(body, "Op");
        let operation = match command_type {
            0 => {
                let record = CatalogRecord::read(&mut unlimited(body))?;
                let request = &record.request;
                // Consul has refused the whole command.
                let mut checks = request.checks.iter().flatten().chain(&request.check);
                if checks.any(|it| !it.node.eq_ignore_ascii_case(&request.node)) {
                    return Ok(Some(Vec::new()));
                }
                let registration = self.registration(record);
                return Ok(Some(registration.map(|it| self.register(it)).unwrap_or_default()));
            }
            1 if !field::<Text<'_>>(body, "PeerName")?.is_empty() => None,
            1 => {
                let target = DeregisterRequest::read(&mut unlimited(body))?.validate().ok();
                target.map(|(_, it)| catalog::Operation::Deregister(it).into())
            }
            2 => {
                let record: KeyRecord<'_> = field(body, "DirEnt")?;
                let operation = verb()?.parse().ok().map(|verb| record.to_operation(verb));
                operation.and_then(|it| self.keep("keys", &record.key, it)).map(Operation::Key)
            }
            3 if verb()? == "create" => self.session(&field(body, "Session")?),
            3 => {
                let id = field::<SessionRecord<'_>>(body, "Session")?.id.parse().ok();
                id.map(|id| session::Operation::Invalidate(id).into())
            }
            // As in a snapshot: deleted keys, and round-trip estimates. 21 only gives a certificate an index.
            5 | 6 | 21 => None,
            7 if verb()? == "delete" => {
                let id = field::<PreparedQuery<'_>>(body, "Query")?.id.to_ascii_lowercase();
                Some(query::Operation::Delete(id.into()).into())
            }
            7 => self.query(field(body, "Query")?),
            8 => self.transaction(field(body, "Ops")?),
            9 => {
                let record: AutopilotConfig = field(body, "Config")?;
                let is_stale =
                    field(body, "CAS")? && record.modify_index != self.autopilot_index().0;
                (!is_stale).then(|| self.autopilot(&record))
            }
            _ => return self.convert_acl(command_type, body),
        };
        Ok(Some(Vec::from_iter(operation)))
    }

    fn convert_acl(
        &mut self,
        command_type: u8,
        body: &[u8],
    ) -> Result<Option<Vec<Operation>>, DecodeError> {
        let delete = |kind: Kind, name| {
            let ids = field::<Vec<String>>(body, name)?.into_iter();
            let operations =
                ids.map(|id| acl::Operation::Delete(kind, id.to_ascii_lowercase().into()).into());
            Ok::<_, DecodeError>(operations.collect())
        };
        Ok(Some(match command_type {
            4 => self.legacy_token(&field::<Text<'_>>(body, "Op")?, &field(body, "ACL")?),
            11 => {
                let reset = acl::Operation::Bootstrap(Some(Index(field(body, "ResetIndex")?)));
                [Some(reset.into()), self.token(field(body, "Token")?)]
                    .into_iter()
                    .flatten()
                    .collect()
            }
            17 => self.put_all::<Token>(field(body, "Tokens")?, Self::token),
            18 => delete(Kind::Token, "TokenIDs")?,
            19 => self.put_all::<Policy>(field(body, "Policies")?, Self::acl_object),
            20 => delete(Kind::Policy, "PolicyIDs")?,
            23 => self.put_all::<Role>(field(body, "Roles")?, Self::acl_object),
            24 => delete(Kind::Role, "RoleIDs")?,
            25 => self.put_all::<BindingRule>(field(body, "BindingRules")?, Self::acl_object),
            26 => delete(Kind::BindingRule, "BindingRuleIDs")?,
            27 => self.put_all::<AuthMethod>(field(body, "AuthMethods")?, Self::auth_method),
            28 => {
                let names: Vec<String> = field(body, "AuthMethodNames")?;
                [delete(Kind::AuthMethod, "AuthMethodNames")?, self.delete_logins(&names)].concat()
            }
            _ => return Ok(None),
        }))
    }

    /// Applies a write through the API from before Consul 1.4. Consul converts such a token later, so it
    /// may have been taken over, and must not outlive its revocation or a change to its rules.
    fn legacy_token(&mut self, verb: &str, token: &LegacyToken<'_>) -> Vec<Operation> {
        if verb != "delete" {
            self.left_out.add("writes of legacy ACL tokens");
        }
        let table = &self.import.state().acl;
        let operation =
            match table.find_by_name(Kind::Token, &Digest::of(&token.secret).to_string()) {
                _ if verb == "bootstrap-now" => Some(acl::Operation::Bootstrap(None)),
                row => row.map(|it| {
                    acl::Operation::Delete(
                        Kind::Token,
                        Token::from_row(table, it).accessor.to_ascii_lowercase().into(),
                    )
                }),
            };
        operation.map(Operation::from).into_iter().collect()
    }

    fn put_all<T: Object>(
        &mut self,
        objects: Vec<T>,
        convert: fn(&mut Self, T) -> Option<Operation>,
    ) -> Vec<Operation> {
        objects.into_iter().filter_map(|it| convert(self, it)).collect()
    }

    /// Deletes the tokens of these auth methods. The table does that only for methods that it has.
    fn delete_logins(&self, methods: &[String]) -> Vec<Operation> {
        let table = &self.import.state().acl;
        let tokens = table.all(Kind::Token).map(|row| Token::from_row(table, row));
        let logins = tokens
            .filter(|it| methods.iter().any(|name| name.eq_ignore_ascii_case(&it.auth_method)));
        logins
            .map(|it| {
                acl::Operation::Delete(Kind::Token, it.accessor.to_ascii_lowercase().into()).into()
            })
            .collect()
    }

    /// Returns the operations that have the effect that a registration had in Consul.
    fn register(&self, registration: Registration) -> Vec<Operation> {
        let (catalog, node) = (&self.import.state().catalog, &registration.node);
        let (holder, mut operations) = (catalog.node(&node.name), Vec::new());
        if !(registration.skip_node_update && holder.is_some()) {
            // herald would carry the services and checks over to the new name.
            let renamed = node
                .id
                .and_then(|id| catalog.node_by_id(id))
                .filter(|it| it.node.name != node.name);
            let removal = renamed.map(|it| Deregistration::Node(it.node.name.clone()));
            operations.extend(removal.map(catalog::Operation::Deregister));
            // Consul reserves a name only for a node that has an agent. Clearing the ID frees it.
            let is_external =
                holder.is_some_and(|it| !it.node_checks().any(|it| it.check.is_serf_health()));
            if is_external && catalog.is_name_taken(&node.name, node.id) {
                let node = Node { id: None, ..node.clone() };
                operations.push(
                    Registration {
                        node,
                        skip_node_update: false,
                        service: None,
                        checks: Vec::new(),
                    }
                    .into(),
                );
            }
        }
        operations.push(registration.into());
        operations.into_iter().map(Operation::Catalog).collect()
    }

    fn transaction(&mut self, operations: Vec<TxnOperation<'_>>) -> Option<Operation> {
        // Secondary datacenters replicate intentions in transactions. Those steps decode as empty.
        let known = operations.into_iter().filter(|it| *it != TxnOperation::default());
        let steps = known.map(TxnOperation::validate).collect();
        self.keep("transactions", "", steps).map(Operation::Transaction)
    }
}
