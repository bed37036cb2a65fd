//! The encoding of the catalog's snapshot entries: nodes, services, instances and checks, each with
//! its Raft indexes. Existing fields must never change or move: see the invariants of the module
//! `stored`.
//!
//! A value written with `required` is always present. One written with `field` is optional, and
//! decodes as its default if the record has ended. The string passed to `record` is the error text
//! for unknown bytes after the last field.

use std::sync::Arc;

use herald_types::{Index, NodeName};

use super::build::InstanceRow;
use crate::catalog::instance::{CheckEntry, Instance};
use crate::catalog::state::{NodeEntry, ServiceEntry, TableIndexes};
use crate::stored::{Decoder, Encoder, Record, Stored, StoredError, record};

/// A table that is stored inside the catalog's sections, with one field in the snapshot header and
/// one in each node's entry.
pub(crate) trait NodeExtension {
    fn encode_header(&self, fields: &mut Record<'_>);

    fn decode_header(&mut self, fields: &mut Decoder<'_>) -> Result<(), StoredError>;

    fn encode_row(&self, node: &NodeName, fields: &mut Record<'_>);

    fn decode_row(&mut self, node: &NodeName, fields: &mut Decoder<'_>) -> Result<(), StoredError>;
}

/// Header of a snapshot: the last applied Raft index, and the Raft index at which each table last
/// changed.
#[derive(Debug)]
pub(crate) struct SnapshotHeader {
    pub(super) applied: Index,
    pub(super) tables: TableIndexes,
}

impl SnapshotHeader {
    pub(super) fn encode(&self, extension: &impl NodeExtension, fields: &mut Record<'_>) {
        let tables = &self.tables;
        fields.required(&self.applied);
        fields.required(&tables.nodes);
        fields.required(&tables.services);
        fields.required(&tables.checks);
        fields.required(&tables.node_extinction);
        fields.required(&tables.service_extinction);
        extension.encode_header(fields);
        // This field was added later, so it comes last and is optional.
        fields.field(&tables.instance_changes);
    }

    pub(super) fn decode(
        from: &mut Decoder<'_>,
        extension: &mut impl NodeExtension,
    ) -> Result<Self, StoredError> {
        from.record("bytes after the last index of a table", |fields| {
            let applied = fields.required()?;
            let mut tables = TableIndexes {
                nodes: fields.required()?,
                services: fields.required()?,
                checks: fields.required()?,
                node_extinction: fields.required()?,
                service_extinction: fields.required()?,
                // This is stored after the extension's field, and is read below.
                instance_changes: 0,
            };
            extension.decode_header(fields)?;
            tables.instance_changes = fields.field()?;
            Ok(Self { applied, tables })
        })
    }
}

/// The number of entries of each kind in a snapshot.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct EntryCounts {
    pub(super) services: u64,
    pub(super) nodes: u64,
    pub(super) instances: u64,
    pub(super) checks: u64,
    /// Entries of all tables other than the catalog.
    pub(crate) generic: u64,
}

record!(EntryCounts, "bytes after the last number of entries" {
    services: required,
    nodes: required,
    instances: required,
    checks: required,
    generic: field,
});

pub(super) fn encode_service(service: &ServiceEntry, fields: &mut Record<'_>) {
    fields.required(&service.name);
    fields.required(&service.instances_index);
    fields.required(&service.checks_index);
    fields.required(&service.health_index);
}

pub(super) fn decode_service(from: &mut Decoder<'_>) -> Result<ServiceEntry, StoredError> {
    from.record("bytes after the last index of a service", |fields| {
        let name = fields.required()?;
        let instances_index = fields.required()?;
        let empty_slot = Arc::default();
        let mut entry = ServiceEntry::new(name, empty_slot, instances_index);
        entry.checks_index = fields.required()?;
        entry.health_index = fields.required()?;
        Ok(entry)
    })
}

/// An entry of the nodes section. Each starts with a type tag.
#[derive(Debug)]
pub(super) enum NodePart {
    Node(NodeEntry),
    Instance(InstanceRow),
    Check(CheckEntry),
}

// The type tags of `NodePart`.
const NODE: u16 = 1;
const INSTANCE: u16 = 2;
const CHECK: u16 = 3;

pub(super) fn encode_node(
    entry: &NodeEntry,
    extension: &impl NodeExtension,
    fields: &mut Record<'_>,
) {
    fields.required(&NODE);
    fields.required(&*entry.node);
    fields.required(&entry.create_index);
    fields.required(&entry.modify_index);
    fields.required(&entry.services_index);
    fields.required(&entry.checks_index);
    extension.encode_row(&entry.node.name, fields);
    fields.field(&entry.unreachable);
}

pub(super) fn encode_instance(instance: &Instance, fields: &mut Record<'_>) {
    fields.required(&INSTANCE);
    fields.required(&*instance.service);
    fields.required(&instance.create_index);
    fields.required(&instance.modify_index);
    fields.field(&instance.never_healthy);
}

pub(super) fn encode_check(entry: &CheckEntry, fields: &mut Record<'_>) {
    fields.required(&CHECK);
    fields.required(&entry.check);
    fields.required(&entry.create_index);
    fields.required(&entry.modify_index);
    fields.field(&entry.since);
}

impl NodePart {
    pub(super) fn decode(
        from: &mut Decoder<'_>,
        extension: &mut impl NodeExtension,
    ) -> Result<Self, StoredError> {
        from.record("bytes after the last field of an entry", |fields| {
            Ok(match u16::decode(fields)? {
                NODE => Self::Node(decode_node(fields, extension)?),
                INSTANCE => Self::Instance(InstanceRow {
                    service: fields.required()?,
                    create_index: fields.required()?,
                    modify_index: fields.required()?,
                    never_healthy: fields.field()?,
                }),
                CHECK => Self::Check(CheckEntry {
                    check: fields.required()?,
                    create_index: fields.required()?,
                    modify_index: fields.required()?,
                    since: fields.field()?,
                }),
                number => return Err(StoredError::newer("kind of entry on a node", number)),
            })
        })
    }
}

fn decode_node(
    fields: &mut Decoder<'_>,
    extension: &mut impl NodeExtension,
) -> Result<NodeEntry, StoredError> {
    let node = fields.required()?;
    let create_index = fields.required()?;
    let empty_slot = Arc::default();
    let mut entry = NodeEntry::new(node, empty_slot, create_index);
    entry.modify_index = fields.required()?;
    entry.services_index = fields.required()?;
    entry.checks_index = fields.required()?;
    extension.decode_row(&entry.node.name, fields)?;
    entry.unreachable = fields.field()?;
    Ok(entry)
}
