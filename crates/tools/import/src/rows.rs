//! Loads a snapshot: a header, and then records that each have a type byte and one `MessagePack`
//! value. A record follows those that it refers to, except that tokens and binding rules precede
//! their auth methods.

use herald_acl::object::{AuthMethod, BindingRule, Object, Policy, Role, Token};
use herald_msgpack::Reader;
use herald_store::{Operation, RowIndexes, acl, kv};
use herald_types::Index;
use herald_wire::stored::autopilot::AutopilotConfig;
use herald_wire::stored::kv::KeyRecord;
use herald_wire::stored::query::PreparedQuery;
use herald_wire::stored::session::SessionRecord;
use herald_wire::{Blob, Decode, DecodeError, Text, record, response_field};

use crate::auth_methods::AuthMethods;
use crate::converter::{CatalogRecord, Converter};
use crate::entry::unlimited;
use crate::message_type;

record! {
    /// The index at which one of Consul's tables last changed.
    TableIndex<'a> {
        "Key" table: Text<'a>,
        "Value" index: u64,
    }

    /// A part of a large command that was incomplete at the snapshot. The other parts follow in the
    /// log.
    Part<'a> {
        "OpNum" command: u64,
        "SequenceNum" position: u64,
        "Term" term: u64,
        "Data" data: Blob<'a>,
    }
}

/// Why a snapshot cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("it is not a snapshot of Consul or of herald")]
    Header,
    #[error("the byte at offset {offset} is not a type of record")]
    RecordType { offset: usize },
    #[error("the record of type {record_type} at offset {offset} is damaged: {cause}")]
    Damaged { record_type: u8, offset: usize, cause: DecodeError },
}

/// The one row that a catalog record of a snapshot is about.
struct CatalogRow<'a> {
    category: &'static str,
    name: Text<'a>,
    indexes: RowIndexes,
}

impl<'a> CatalogRow<'a> {
    /// Describes the record's service, or else its check, or else its node.
    fn of(record: &CatalogRecord<'a>) -> Self {
        let request = &record.request;
        if let Some(service) = &request.service {
            let indexes = RowIndexes {
                created: Index(service.create_index),
                modified: Index(service.modify_index),
            };
            return Self { category: "services", name: service.id.clone(), indexes };
        }
        if let Some(check) = &request.check {
            let indexes = RowIndexes {
                created: Index(check.create_index),
                modified: Index(check.modify_index),
            };
            return Self { category: "checks", name: check.id.clone(), indexes };
        }
        let indexes = RowIndexes {
            created: Index(request.create_index),
            modified: Index(request.modify_index),
        };
        Self { category: "nodes", name: request.node.clone(), indexes }
    }
}

/// The records that are loaded last: auth methods, and then the tokens and binding rules, which may
/// refer to them.
#[derive(Default)]
struct Deferred {
    methods: AuthMethods,
    tokens: Vec<Token>,
    rules: Vec<BindingRule>,
}

impl Deferred {
    /// Adds an auth method from the snapshot. It replaces a method of the same name from the log.
    fn add_method(&mut self, method: AuthMethod) {
        let name = method.name.to_ascii_lowercase();
        self.methods.insert(name, method);
    }
}

impl Converter {
    /// Loads the contents of `state.bin`. An error has the offset of the damaged record.
    pub(crate) fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        let mut reader = unlimited(bytes);
        if !reader.raw().is_ok_and(is_snapshot_header) {
            return Err(SnapshotError::Header);
        }

        let mut deferred =
            Deferred { methods: std::mem::take(&mut self.logged_methods), ..Deferred::default() };
        while let Ok(&[record_type]) = reader.take(1) {
            // This is the offset of the type byte, which has just been read.
            let offset = bytes.len() - reader.remaining().len() - 1;
            if record_type >= message_type::MAY_IGNORE {
                return Err(SnapshotError::RecordType { offset });
            }
            self.load_record(record_type, &mut reader, &mut deferred)
                .map_err(|cause| SnapshotError::Damaged { record_type, offset, cause })?;
        }

        for method in deferred.methods.into_values() {
            self.load_object(method, Self::auth_method);
        }
        for token in deferred.tokens {
            self.load_object(token, Self::token);
        }
        for rule in deferred.rules {
            self.load_object(rule, Self::acl_object);
        }
        Ok(())
    }

    fn load_record(
        &mut self,
        record_type: u8,
        reader: &mut Reader<'_>,
        deferred: &mut Deferred,
    ) -> Result<(), DecodeError> {
        match record_type {
            message_type::REGISTER => self.load_catalog(Decode::read(reader)?),
            message_type::KEY => self.load_key(&Decode::read(reader)?),
            message_type::SESSION => self.load_session(&Decode::read(reader)?),
            message_type::QUERY => self.load_query(Decode::read(reader)?),
            message_type::AUTOPILOT => self.load_autopilot(&Decode::read(reader)?),
            message_type::CA => self.connect_ca.roots.push(Decode::read(reader)?),
            message_type::CA_PROVIDER => self.connect_ca.providers.push(Decode::read(reader)?),
            message_type::TABLE_INDEX => self.load_table_index(&Decode::read(reader)?),
            message_type::POLICY => self.load_object(Policy::read(reader)?, Self::acl_object),
            message_type::ROLE => self.load_object(Role::read(reader)?, Self::acl_object),
            message_type::TOKEN => deferred.tokens.push(Decode::read(reader)?),
            message_type::BINDING_RULE => deferred.rules.push(Decode::read(reader)?),
            message_type::AUTH_METHOD => deferred.add_method(Decode::read(reader)?),
            message_type::PARTS => {
                let mut parts = response_field(reader.raw()?, "ChunkMap")?;
                self.load_parts(&mut parts)?;
            }
            // These are dropped without being counted. A tombstone only raises indexes, as the
            // import does anyway. Agents send their round-trip estimates again within a minute. The
            // settings of the Connect CA are for its providers, which herald lacks.
            message_type::TOMBSTONE | message_type::ROUND_TRIPS | message_type::CA_SETTINGS => {
                reader.skip()?;
            }
            _ => {
                reader.skip()?;
                self.left_out.add_type(record_type);
            }
        }
        Ok(())
    }

    /// Adds the row that `operation` creates. If the store rejects it, the object `name` counts as
    /// left out in `category`.
    fn load(&mut self, category: &str, name: &str, indexes: RowIndexes, operation: Operation) {
        let loaded = self.import.load(indexes, operation);
        self.ok_or_leave_out(category, name, loaded);
    }

    fn load_catalog(&mut self, record: CatalogRecord<'_>) {
        let CatalogRow { category, name, indexes } = CatalogRow::of(&record);
        let Some(mut registration) = self.registration(record) else {
            return;
        };
        // The record of a service or check repeats its node. Do not write the node again, or it
        // would get that record's indexes.
        registration.skip_node_update = true;
        // Early releases of Consul let two nodes share an ID. In herald, the second node would
        // rename the first, so the second loses its ID.
        if let Some(id) = registration.node.id
            && let Some(owner) = self.import.state().catalog.node_by_id(id)
            && owner.node.name != registration.node.name
        {
            registration.node.id = None;
        }
        self.load(category, &name, indexes, Operation::Catalog(registration.into()));
    }

    fn load_key(&mut self, record: &KeyRecord<'_>) {
        let converted = record.to_operation(kv::Verb::Set);
        let Some(operation) = self.ok_or_leave_out("keys", &record.key, converted) else {
            return;
        };
        let entry = kv::Entry {
            create_index: Index(record.create_index),
            value: operation.value,
            flags: record.flags,
            lock_index: record.lock_index,
            session: record.session.parse().ok(),
        };
        self.import.load_key(&record.key, entry, Index(record.modify_index));
    }

    fn load_session(&mut self, record: &SessionRecord<'_>) {
        let indexes = RowIndexes {
            created: Index(record.create_index),
            modified: Index(record.modify_index),
        };
        if let Some(operation) = self.session(record) {
            self.load("sessions", &record.name, indexes, operation);
        }
    }

    fn load_query(&mut self, record: PreparedQuery<'_>) {
        let name = record.name.clone();
        let indexes = RowIndexes {
            created: Index(record.create_index),
            modified: Index(record.modify_index),
        };
        if let Some(operation) = self.query(record) {
            self.load("prepared queries", &name, indexes, operation);
        }
    }

    fn load_autopilot(&mut self, record: &AutopilotConfig) {
        let indexes = RowIndexes {
            created: Index(record.create_index),
            modified: Index(record.modify_index),
        };
        let operation = self.autopilot(record);
        self.load("settings", "autopilot", indexes, operation);
    }

    /// Loads the index of the ACL bootstrap, and ignores those of all other tables.
    fn load_table_index(&mut self, record: &TableIndex<'_>) {
        // Without this, anyone could bootstrap a second management token.
        if record.table == "acl-token-bootstrap" {
            let indexes =
                RowIndexes { created: Index(record.index), modified: Index(record.index) };
            self.load("settings", &record.table, indexes, acl::Operation::Bootstrap(None).into());
        }
    }

    fn load_object<T: Object>(
        &mut self,
        mut object: T,
        to_operation: fn(&mut Self, T) -> Option<Operation>,
    ) {
        let versions = object.versions();
        let indexes = RowIndexes {
            created: Index(*versions.create_index),
            modified: Index(*versions.modify_index),
        };
        let id = object.id().to_owned();
        if let Some(operation) = to_operation(self, object) {
            self.load("ACL objects", &id, indexes, operation);
        }
    }

    /// Reads a map from the number of a large command to the list of its parts. A part that had not
    /// arrived at the snapshot is nil.
    fn load_parts(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        for _ in 0..reader.map()? {
            // Each part repeats the number of its command, so the key is not needed.
            reader.skip()?;
            let slots = Vec::<Option<Part<'_>>>::read(reader)?;
            for part in slots.into_iter().flatten() {
                let parts = self.parts.entry((part.term, part.command)).or_default();
                parts.insert(part.position, part.data.0.into_owned());
            }
        }
        Ok(())
    }
}

/// Returns whether an encoded value is the header of a snapshot, which has a `LastIndex`.
fn is_snapshot_header(value: &[u8]) -> bool {
    response_field(value, "LastIndex").is_ok_and(|mut last_index| !last_index.nil())
}
