//! Decodes the rows of a server's response, one at a time, into a `Fragment`, which builds a
//! catalog that contains only those rows.

use herald_msgpack::Reader;
use herald_store::catalog::fragment::{CheckOwner, Fragment, RowIndexes};
use herald_types::{Index, NodeName};

use super::convert::tags;
use super::value::response_reader;
use super::{
    CheckServiceNode, Decode as _, DecodeError, Fields as _, HealthCheck, Node, NodeInfo,
    NodeService, QueryMeta,
};

/// The kind of rows in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseRows {
    /// `Catalog.ListNodes`.
    Nodes,
    /// `Catalog.NodeServices`: one node, or nil.
    NodeServices,
    /// `Health.NodeChecks`, `Health.ServiceChecks`, `Health.ChecksInState`.
    Checks,
    /// `Health.ServiceNodes`, `Internal.ServiceDump`.
    Health,
    /// `Internal.NodeDump`.
    Dump,
}

impl ResponseRows {
    /// Returns the response field that holds the rows.
    fn field(self) -> &'static str {
        match self {
            Self::Nodes | Self::Health => "Nodes",
            Self::NodeServices => "NodeServices",
            Self::Checks => "HealthChecks",
            Self::Dump => "Dump",
        }
    }

    fn read(self, reader: &mut Reader<'_>, fragment: &mut Fragment) -> Result<(), DecodeError> {
        // `NodeServices` holds a single map instead of a list.
        let is_list = self != Self::NodeServices;
        let count = if is_list { reader.array()? } else { 1 };
        for _ in 0..count {
            self.read_row(reader, fragment)?;
        }
        Ok(())
    }

    fn read_row(self, reader: &mut Reader<'_>, fragment: &mut Fragment) -> Result<(), DecodeError> {
        match self {
            Self::Nodes => put_node(Node::read(reader)?, fragment).map(drop),
            Self::NodeServices => read_node(reader, fragment),
            Self::Checks => put_check(HealthCheck::read(reader)?, fragment),
            Self::Health => put_health(CheckServiceNode::read(reader)?, fragment),
            Self::Dump => put_dump(NodeInfo::read(reader)?, fragment),
        }
    }
}

/// Decodes the `rows` of a response into a fragment, and returns the response's metadata. Rows with
/// invalid names are skipped.
///
/// # Errors
/// [`DecodeError`]; the fragment may then hold some of the rows.
pub fn read_response<'a>(
    bytes: &'a [u8],
    rows: ResponseRows,
    fragment: &mut Fragment,
) -> Result<QueryMeta<'a>, DecodeError> {
    let mut reader = response_reader(bytes);
    let mut meta = QueryMeta::default();
    for _ in 0..reader.map()? {
        let key = reader.bytes()?;
        if key == rows.field().as_bytes() {
            rows.read(&mut reader, fragment).map_err(|error| error.at(rows.field()))?;
        } else if !meta.decode_field(key, &mut reader)? {
            reader.skip()?;
        }
    }
    Ok(meta)
}

/// Decodes a node and its services by ID. The services may precede the node.
fn read_node(reader: &mut Reader<'_>, fragment: &mut Fragment) -> Result<(), DecodeError> {
    let mut node_row = None;
    let mut services_reader = None;
    for _ in 0..reader.map()? {
        match reader.bytes()? {
            b"Node" => node_row = Option::<Node<'_>>::read(reader)?,
            b"Services" => {
                // Remember the position, and decode the services once the node is known.
                services_reader = Some(reader.clone());
                reader.skip()?;
            }
            _ => reader.skip()?,
        }
    }

    let Some(node_row) = node_row else {
        return Ok(());
    };
    let Some(node) = put_node(node_row, fragment)? else {
        return Ok(());
    };
    let Some(mut services_reader) = services_reader else {
        return Ok(());
    };
    for _ in 0..services_reader.map()? {
        // Skip the key: the row repeats the service ID.
        services_reader.bytes()?;
        put_service(&node, NodeService::read(&mut services_reader)?, fragment)?;
    }
    Ok(())
}

/// Adds a node to `fragment` and returns its name, or `None` if the row is invalid and was skipped.
fn put_node(row: Node<'_>, fragment: &mut Fragment) -> Result<Option<NodeName>, DecodeError> {
    let indexes = row_indexes(row.create_index, row.modify_index);
    // Skip an invalid row rather than fail, so that it cannot hide all the others.
    let Ok(node) = row.into_model() else {
        return Ok(None);
    };
    let name = node.name.clone();
    fragment.put_node(node, indexes)?;
    Ok(Some(name))
}

fn put_service(
    node: &NodeName,
    row: NodeService<'_>,
    fragment: &mut Fragment,
) -> Result<(), DecodeError> {
    let indexes = row_indexes(row.create_index, row.modify_index);
    if let Ok(service) = row.into_model() {
        fragment.put_instance(node, service, indexes)?;
    }
    Ok(())
}

fn put_check(mut row: HealthCheck<'_>, fragment: &mut Fragment) -> Result<(), DecodeError> {
    let indexes = row_indexes(row.create_index, row.modify_index);
    let service_tags = tags(row.service_tags.take());
    // A node's check has no service name, and so no owner.
    let owner = row.service_name.parse().ok().map(|name| CheckOwner { name, tags: service_tags });
    if let Ok(node) = row.node.parse()
        && let Ok(check) = row.into_model()
    {
        fragment.put_check(&node, check, owner, indexes)?;
    }
    Ok(())
}

fn put_health(row: CheckServiceNode<'_>, fragment: &mut Fragment) -> Result<(), DecodeError> {
    let Some(node_row) = row.node else {
        return Ok(());
    };
    let Some(node) = put_node(node_row, fragment)? else {
        return Ok(());
    };

    if row.unreachable {
        fragment.mark_unreachable(&node);
    }
    if let Some(service) = row.service {
        if row.never_healthy
            && let Ok(id) = service.id.parse()
        {
            fragment.mark_never_healthy(&node, id);
        }
        put_service(&node, service, fragment)?;
    }
    for check in row.checks.into_iter().flatten() {
        put_check(check, fragment)?;
    }
    Ok(())
}

fn put_dump(row: NodeInfo<'_>, fragment: &mut Fragment) -> Result<(), DecodeError> {
    // A row of `Internal.NodeDump` does not have the node's create and modify indexes.
    let node_row = Node {
        id: row.id,
        node: row.node,
        address: row.address,
        tagged_addresses: row.tagged_addresses,
        meta: row.meta,
        locality: row.locality,
        ..Node::default()
    };
    let Some(node) = put_node(node_row, fragment)? else {
        return Ok(());
    };

    for service in row.services.into_iter().flatten() {
        put_service(&node, service, fragment)?;
    }
    for check in row.checks.into_iter().flatten() {
        put_check(check, fragment)?;
    }
    Ok(())
}

fn row_indexes(create: u64, modify: u64) -> RowIndexes {
    RowIndexes { create: Index(create), modify: Index(modify) }
}
