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

use crate::converter::{CatalogRecord, Converter};
use crate::entry::{COMMAND_ENTRY, CONFIGURATION_ENTRY, LogEntry, VOTER, field, unlimited};
use crate::left_out::type_name;
use crate::message_type;

/// The first bytes of the `extensions` field in a checkpoint. A checkpoint is an entry that Consul
/// writes once a minute to verify a log in the format `wal`. The parts of a large command also use
/// `extensions`, but no [`PartHeader`] begins with these bytes.
const CHECKPOINT_PREFIX: [u8; 8] = 0xafd1_f9d6_0392_a503_u64.to_le_bytes();

record! {
    /// A token in the API from before Consul 1.4.
    LegacyToken<'a> {
        "ID" secret: Text<'a>,
    }

    /// A member of the Raft configuration.
    RaftServer {
        "Suffrage" suffrage: u8,
    }
}

/// Why an entry of the log cannot be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EntryError {
    #[error(transparent)]
    Configuration(DecodeError),
    #[error(transparent)]
    PartHeader(prost::DecodeError),
    #[error("the command is empty")]
    Empty,
    #[error("the command of type {command_type} is damaged: {cause}")]
    Damaged { command_type: u8, cause: DecodeError },
    #[error("commands of type {0} are unknown: restore a snapshot of this cluster instead")]
    UnknownType(u8),
}

/// The `extensions` field of an entry that holds one part of a large command. Consul splits such a
/// command over several entries.
#[derive(prost::Message)]
struct PartHeader {
    /// The number that all parts of the command share.
    #[prost(uint64, tag = "1")]
    command: u64,
    /// The position of this part, from 0.
    #[prost(uint64, tag = "2")]
    position: u64,
    /// The total number of parts.
    #[prost(uint64, tag = "3")]
    count: u64,
}

impl Converter {
    /// Applies the next entry of the log.
    pub(crate) fn replay(&mut self, entry: &LogEntry<'_>) -> Result<(), EntryError> {
        if entry.entry_type == CONFIGURATION_ENTRY {
            let servers: Vec<RaftServer> =
                field(&entry.data.0, "Servers").map_err(EntryError::Configuration)?;
            self.voters = servers.iter().filter(|server| server.suffrage == VOTER).count();
        }

        let is_checkpoint = entry.extensions.0.starts_with(&CHECKPOINT_PREFIX);
        if entry.entry_type != COMMAND_ENTRY || is_checkpoint {
            return Ok(());
        }
        if entry.extensions.0.is_empty() {
            self.replay_command(entry.index, &entry.data.0)
        } else {
            self.replay_part(entry)
        }
    }

    /// Stores one part of a large command, and applies the command once it has all its parts.
    fn replay_part(&mut self, entry: &LogEntry<'_>) -> Result<(), EntryError> {
        let header = PartHeader::decode(&*entry.extensions.0).map_err(EntryError::PartHeader)?;
        let key = (entry.term, header.command);
        let received = self.parts.entry(key).or_default();
        received.insert(header.position, entry.data.0.to_vec());
        if (received.len() as u64) < header.count {
            return Ok(());
        }

        let parts = self.parts.remove(&key).unwrap_or_default();
        let command: Vec<u8> = parts.into_values().flatten().collect();
        self.replay_command(entry.index, &command)
    }

    fn replay_command(&mut self, index: u64, data: &[u8]) -> Result<(), EntryError> {
        let (&type_byte, body) = data.split_first().ok_or(EntryError::Empty)?;
        let command_type = type_byte & !message_type::MAY_IGNORE;
        let may_ignore = type_byte & message_type::MAY_IGNORE != 0;

        let converted = self
            .convert(index, command_type, body)
            .map_err(|cause| EntryError::Damaged { command_type, cause })?;
        if let Some(operations) = converted {
            // A rejection is no error: Consul has refused the command too.
            drop(self.import.apply(Index(index), operations));
            return Ok(());
        }

        // herald has no table for this type. Skipping the command is safe if the type is known or
        // marked as ignorable. Any other command may have changed rows that herald takes over.
        if type_name(command_type).is_none() && !may_ignore {
            return Err(EntryError::UnknownType(command_type));
        }
        self.left_out.add_type(command_type);
        Ok(())
    }

    /// Returns the operations of the command at `index`, which may be none at all. Returns `None`
    /// if herald has no table for the command's type.
    fn convert(
        &mut self,
        index: u64,
        command_type: u8,
        body: &[u8],
    ) -> Result<Option<Vec<Operation>>, DecodeError> {
        // Here `None` means that the command has no effect, and becomes an empty list below.
        let operation = match command_type {
            message_type::REGISTER => return self.register_command(body).map(Some),
            message_type::DEREGISTER => deregister_command(body)?,
            message_type::KEY => self.key_command(body)?,
            message_type::SESSION => self.session_command(body)?,
            message_type::QUERY => self.query_command(body)?,
            message_type::TRANSACTION => self.transaction(field(body, "Ops")?),
            message_type::AUTOPILOT => self.autopilot_command(body)?,
            // The CA is collected apart from the tables, and added to them at the end.
            message_type::CA => {
                self.connect_ca.replay(index, body)?;
                None
            }
            // These are dropped without being counted, as in a snapshot.
            message_type::TOMBSTONE | message_type::ROUND_TRIPS | message_type::CA_LEAF => None,
            _ => return self.convert_acl(command_type, body),
        };
        Ok(Some(Vec::from_iter(operation)))
    }

    /// Like `convert`, for the commands of access control.
    fn convert_acl(
        &mut self,
        command_type: u8,
        body: &[u8],
    ) -> Result<Option<Vec<Operation>>, DecodeError> {
        let operations = match command_type {
            message_type::LEGACY_TOKEN => self.legacy_token_command(body)?,
            message_type::ACL_BOOTSTRAP => self.bootstrap_command(body)?,
            message_type::TOKEN => self.put_all::<Token>(field(body, "Tokens")?, Self::token),
            message_type::POLICY => {
                self.put_all::<Policy>(field(body, "Policies")?, Self::acl_object)
            }
            message_type::ROLE => self.put_all::<Role>(field(body, "Roles")?, Self::acl_object),
            message_type::BINDING_RULE => {
                self.put_all::<BindingRule>(field(body, "BindingRules")?, Self::acl_object)
            }
            message_type::AUTH_METHOD => {
                self.put_all::<AuthMethod>(field(body, "AuthMethods")?, Self::auth_method)
            }
            message_type::DELETE_TOKEN => delete_all(Kind::Token, field(body, "TokenIDs")?),
            message_type::DELETE_POLICY => delete_all(Kind::Policy, field(body, "PolicyIDs")?),
            message_type::DELETE_ROLE => delete_all(Kind::Role, field(body, "RoleIDs")?),
            message_type::DELETE_BINDING_RULE => {
                delete_all(Kind::BindingRule, field(body, "BindingRuleIDs")?)
            }
            message_type::DELETE_AUTH_METHOD => {
                self.delete_auth_methods(field(body, "AuthMethodNames")?)
            }
            _ => return Ok(None),
        };
        Ok(Some(operations))
    }

    /// Returns the operations that have the effect that a registration had in Consul.
    fn register_command(&mut self, body: &[u8]) -> Result<Vec<Operation>, DecodeError> {
        let record = CatalogRecord::read(&mut unlimited(body))?;
        let request = &record.request;
        // If a check names another node, Consul has refused the whole command.
        let mut checks = request.checks.iter().flatten().chain(&request.check);
        if checks.any(|check| !check.node.eq_ignore_ascii_case(&request.node)) {
            return Ok(Vec::new());
        }
        let Some(registration) = self.registration(record) else {
            return Ok(Vec::new());
        };

        let node_exists = self.import.state().catalog.node(&registration.node.name).is_some();
        let mut operations = if registration.skip_node_update && node_exists {
            Vec::new()
        } else {
            self.prepare_node_write(&registration.node)
        };
        operations.push(registration.into());
        Ok(operations.into_iter().map(Operation::Catalog).collect())
    }

    /// Returns the operations that must precede a write of `node`, where herald's rules for names
    /// and IDs differ from Consul's.
    fn prepare_node_write(&self, node: &Node) -> Vec<catalog::Operation> {
        let catalog = &self.import.state().catalog;
        let mut operations = Vec::new();

        // In Consul, a renamed node loses its services and checks. herald would carry them over, so
        // remove the old node first.
        if let Some(id) = node.id
            && let Some(old) = catalog.node_by_id(id)
            && old.node.name != node.name
        {
            let removal = Deregistration::Node(old.node.name.clone());
            operations.push(catalog::Operation::Deregister(removal));
        }

        // Consul reserves a name only for a node that has an agent, which the node's serf health
        // check shows. Without that check, herald might still refuse the name to another ID. So
        // first overwrite the name's holder with a node that has no ID, which frees the name.
        if let Some(holder) = catalog.node(&node.name)
            && !holder.node_checks().any(|row| row.check.is_serf_health())
            && catalog.is_name_taken(&node.name, node.id)
        {
            let without_id = Registration {
                node: Node { id: None, ..node.clone() },
                skip_node_update: false,
                service: None,
                checks: Vec::new(),
            };
            operations.push(without_id.into());
        }
        operations
    }

    fn key_command(&mut self, body: &[u8]) -> Result<Option<Operation>, DecodeError> {
        let record: KeyRecord<'_> = field(body, "DirEnt")?;
        let Ok(verb) = read_verb(body)?.parse() else {
            return Ok(None);
        };
        let operation = self.ok_or_leave_out("keys", &record.key, record.to_operation(verb));
        Ok(operation.map(Operation::Key))
    }

    fn session_command(&mut self, body: &[u8]) -> Result<Option<Operation>, DecodeError> {
        let verb = read_verb(body)?;
        let record: SessionRecord<'_> = field(body, "Session")?;
        if verb == "create" {
            return Ok(self.session(&record));
        }
        let Ok(id) = record.id.parse() else {
            return Ok(None);
        };
        Ok(Some(session::Operation::Invalidate(id).into()))
    }

    fn query_command(&mut self, body: &[u8]) -> Result<Option<Operation>, DecodeError> {
        let verb = read_verb(body)?;
        let record: PreparedQuery<'_> = field(body, "Query")?;
        if verb == "delete" {
            let id = record.id.to_ascii_lowercase();
            return Ok(Some(query::Operation::Delete(id.into()).into()));
        }
        Ok(self.query(record))
    }

    fn transaction(&mut self, operations: Vec<TxnOperation<'_>>) -> Option<Operation> {
        // Secondary datacenters replicate intentions in transactions. herald has no intentions, so
        // such a step decodes as the default value and is skipped.
        let known = operations.into_iter().filter(|step| *step != TxnOperation::default());
        let steps = known.map(TxnOperation::validate).collect();
        self.ok_or_leave_out("transactions", "", steps).map(Operation::Transaction)
    }

    fn autopilot_command(&self, body: &[u8]) -> Result<Option<Operation>, DecodeError> {
        let record: AutopilotConfig = field(body, "Config")?;
        let is_check_and_set: bool = field(body, "CAS")?;
        if is_check_and_set && record.modify_index != self.autopilot_index().0 {
            return Ok(None);
        }
        Ok(Some(self.autopilot(&record)))
    }

    /// Converts a write through the API from before Consul 1.4, by deleting the token with that
    /// secret.
    ///
    /// Consul migrates a legacy token to the current format later, so the state so far may have the
    /// token. That copy must not outlive a revocation or a change to its rules. herald cannot store
    /// legacy rules, so a change deletes the token too.
    fn legacy_token_command(&mut self, body: &[u8]) -> Result<Vec<Operation>, DecodeError> {
        let verb = read_verb(body)?;
        let legacy: LegacyToken<'_> = field(body, "ACL")?;
        if verb != "delete" {
            self.left_out.add("writes of legacy ACL tokens");
        }
        if verb == "bootstrap-now" {
            return Ok(vec![acl::Operation::Bootstrap(None).into()]);
        }

        let table = &self.import.state().acl;
        let digest = Digest::of(&legacy.secret).to_string();
        let Some(row) = table.find_by_name(Kind::Token, &digest) else {
            return Ok(Vec::new());
        };
        let token = Token::from_row(table, row);
        Ok(vec![delete_object(Kind::Token, &token.accessor)])
    }

    fn bootstrap_command(&mut self, body: &[u8]) -> Result<Vec<Operation>, DecodeError> {
        let reset_index = Index(field(body, "ResetIndex")?);
        let token: Token = field(body, "Token")?;
        let mut operations: Vec<Operation> =
            vec![acl::Operation::Bootstrap(Some(reset_index)).into()];
        operations.extend(self.token(token));
        Ok(operations)
    }

    /// Returns the operations that write `objects`, without those that `to_operation` leaves out.
    fn put_all<T: Object>(
        &mut self,
        objects: Vec<T>,
        to_operation: fn(&mut Self, T) -> Option<Operation>,
    ) -> Vec<Operation> {
        objects.into_iter().filter_map(|object| to_operation(self, object)).collect()
    }

    /// Returns the operations that delete auth methods and their tokens.
    fn delete_auth_methods(&self, names: Vec<String>) -> Vec<Operation> {
        // Deleting a stored method also deletes its tokens. But the import leaves out methods of
        // unsupported types and keeps their tokens, so find the tokens here.
        let table = &self.import.state().acl;
        let mut token_deletions = Vec::new();
        for row in table.all(Kind::Token) {
            let token = Token::from_row(table, row);
            if names.iter().any(|name| name.eq_ignore_ascii_case(&token.auth_method)) {
                token_deletions.push(delete_object(Kind::Token, &token.accessor));
            }
        }

        let mut operations = delete_all(Kind::AuthMethod, names);
        operations.extend(token_deletions);
        operations
    }
}

fn deregister_command(body: &[u8]) -> Result<Option<Operation>, DecodeError> {
    // The catalog entries of peered clusters were left out.
    let peer: Text<'_> = field(body, "PeerName")?;
    if !peer.is_empty() {
        return Ok(None);
    }
    let request = DeregisterRequest::read(&mut unlimited(body))?;
    let Ok((_, target)) = request.validate() else {
        return Ok(None);
    };
    Ok(Some(catalog::Operation::Deregister(target).into()))
}

/// Decodes the field that says what a command does, such as `create` or `delete`.
fn read_verb(body: &[u8]) -> Result<Text<'_>, DecodeError> {
    field(body, "Op")
}

fn delete_all(kind: Kind, ids: Vec<String>) -> Vec<Operation> {
    ids.into_iter().map(|id| delete_object(kind, &id)).collect()
}

fn delete_object(kind: Kind, id: &str) -> Operation {
    acl::Operation::Delete(kind, id.to_ascii_lowercase().into()).into()
}
