//! Loads a snapshot: a header, and then records that each have a type byte and one `MessagePack`
//! value. A record follows those that it refers to, except that tokens and binding rules precede
//! their auth methods.

use herald_acl::object::{AuthMethod, BindingRule, Object, Policy, Role, Token};
use herald_msgpack::Reader;
use herald_store::{Operation, acl, kv};
use herald_types::Index;
use herald_wire::stored::autopilot::AutopilotConfig;
use herald_wire::stored::kv::KeyRecord;
use herald_wire::stored::query::PreparedQuery;
use herald_wire::stored::session::SessionRecord;
use herald_wire::{Blob, Decode, DecodeError, Text, record, response_field};

use crate::auth_methods::AuthMethods;
use crate::converter::{CatalogRecord, Converter};
use crate::entry::unlimited;

record! {
    /// The index at which one of Consul's tables last changed.
    TableIndex<'a> {
        "Key" table: Text<'a>,
        "Value" index: u64,
    }

    /// A part of a large command, of which the rest follows in the log.
    Part<'a> {
        "OpNum" command: u64,
        "SequenceNum" position: u64,
        "Term" term: u64,
        "Data" data: Blob<'a>,
    }
}

/// The records that are loaded last, because they may refer to an auth method, and those methods.
#[derive(Default)]
struct Deferred {
    methods: AuthMethods,
    tokens: Vec<Token>,
    rules: Vec<BindingRule>,
}

impl Deferred {
    /// Adds a method of the snapshot, in place of what the log says about it.
    fn add_method(&mut self, method: AuthMethod) {
        let name = method.name.to_ascii_lowercase();
        self.methods.insert(name, method);
    }
}

impl Converter {
    /// Loads the contents of `state.bin`. An error has the offset of the damaged record.
    pub(crate) fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), String> {
        let mut reader = unlimited(bytes);
        let header = reader.raw().ok().and_then(|it| response_field(it, "LastIndex").ok());
        if header.is_none_or(|mut it| it.nil()) {
            return Err("it is not a snapshot of Consul or of herald".to_owned());
        }
        let mut deferred =
            Deferred { methods: std::mem::take(&mut self.logged_methods), ..Deferred::default() };
        while let Ok(&[record_type]) = reader.take(1) {
            let offset = bytes.len() - reader.remaining().len() - 1;
            if record_type > 127 {
                return Err(format!("the byte at offset {offset} is not a type of record"));
            }
            let loaded = self.load_record(record_type, &mut reader, &mut deferred);
            loaded.map_err(|error| {
                format!("the record of type {record_type} at offset {offset} is damaged: {error}")
            })?;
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
            0 => self.load_catalog(Decode::read(reader)?),
            2 => self.load_key(&Decode::read(reader)?),
            3 => {
                let record = SessionRecord::read(reader)?;
                let operation = self.session(&record);
                self.load(
                    "sessions",
                    &record.name,
                    (record.create_index, record.modify_index),
                    operation,
                );
            }
            // Deleted keys only raise indexes, as the import does anyway. Agents send their
            // round-trip estimates again within a minute.
            // The settings of the Connect CA (15) are for its providers, which herald lacks.
            5 | 6 | 15 => reader.skip()?,
            7 => {
                let record = PreparedQuery::read(reader)?;
                let (name, indexes) =
                    (record.name.clone(), (record.create_index, record.modify_index));
                let operation = self.query(record);
                self.load("prepared queries", &name, indexes, operation);
            }
            9 => {
                let record = AutopilotConfig::read(reader)?;
                let operation = Some(self.autopilot(&record));
                self.load(
                    "settings",
                    "autopilot",
                    (record.create_index, record.modify_index),
                    operation,
                );
            }
            13 => self.connect_ca.roots.push(Decode::read(reader)?),
            14 => self.connect_ca.providers.push(Decode::read(reader)?),
            16 => {
                let TableIndex { table, index } = Decode::read(reader)?;
                // Without this, anyone could bootstrap a second management token.
                let operation = (table == "acl-token-bootstrap")
                    .then_some(acl::Operation::Bootstrap(None).into());
                self.load("settings", &table, (index, index), operation);
            }
            17 => deferred.tokens.push(Decode::read(reader)?),
            19 => self.load_object(Policy::read(reader)?, Self::acl_object),
            23 => self.load_object(Role::read(reader)?, Self::acl_object),
            25 => deferred.rules.push(Decode::read(reader)?),
            27 => deferred.add_method(Decode::read(reader)?),
            29 => self.load_parts(&mut response_field(reader.raw()?, "ChunkMap")?)?,
            _ => {
                reader.skip()?;
                self.left_out.add_type(record_type);
            }
        }
        Ok(())
    }

    fn load(
        &mut self,
        what: &str,
        name: &str,
        (created, modified): (u64, u64),
        operation: Option<Operation>,
    ) {
        if let Some(operation) = operation {
            let loaded = self.import.load((Index(created), Index(modified)), operation);
            self.keep(what, name, loaded);
        }
    }

    fn load_catalog(&mut self, record: CatalogRecord<'_>) {
        let request = &record.request;
        let (what, name, indexes) = match (&request.service, &request.check) {
            (Some(it), _) => ("services", it.id.clone(), (it.create_index, it.modify_index)),
            (_, Some(it)) => ("checks", it.id.clone(), (it.create_index, it.modify_index)),
            _ => ("nodes", request.node.clone(), (request.create_index, request.modify_index)),
        };
        let registration = self.registration(record).map(|mut it| {
            // Each record repeats its node, which must keep its own indexes.
            it.skip_node_update = true;
            // Early releases let two nodes share an ID. Here, the second would rename the first.
            let owner = it.node.id.and_then(|id| self.import.state().catalog.node_by_id(id));
            if owner.is_some_and(|owner| owner.node.name != it.node.name) {
                it.node.id = None;
            }
            Operation::Catalog(it.into())
        });
        self.load(what, &name, indexes, registration);
    }

    fn load_key(&mut self, record: &KeyRecord<'_>) {
        if let Some(operation) = self.keep("keys", &record.key, record.to_operation(kv::Verb::Set))
        {
            let entry = kv::Entry {
                create_index: Index(record.create_index),
                value: operation.value,
                flags: record.flags,
                lock_index: record.lock_index,
                session: record.session.parse().ok(),
            };
            self.import.load_key(&record.key, entry, Index(record.modify_index));
        }
    }

    fn load_object<T: Object>(
        &mut self,
        mut object: T,
        convert: fn(&mut Self, T) -> Option<Operation>,
    ) {
        let (created, modified, _) = object.versions();
        let (indexes, id) = ((*created, *modified), object.id().to_owned());
        let operation = convert(self, object);
        self.load("ACL objects", &id, indexes, operation);
    }

    /// Reads a map from the number of a command to its parts, which are nil until they arrive.
    fn load_parts(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        for _ in 0..reader.map()? {
            reader.skip()?;
            for part in Vec::<Option<Part<'_>>>::read(reader)?.into_iter().flatten() {
                let parts = self.parts.entry((part.term, part.command)).or_default();
                parts.insert(part.position, part.data.0.into_owned());
            }
        }
        Ok(())
    }
}
