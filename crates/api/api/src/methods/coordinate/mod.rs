//! `Coordinate.*` methods: the network coordinates of nodes.

mod batch;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Serialize, Serializer};
use tokio::sync::Notify;

pub(super) use self::batch::start;
use crate::method::{Lookup, Read, Row, Write};
use crate::server::Server;
use crate::wire::{
    DatacenterRequest, Decode, DecodeError, Encode, NodeRequest, QueryOptions, Text, encode,
    parse_non_empty, record,
};
use crate::{MethodError, Permission, Permissions, ProposeError, Resource, Viewer};
use herald_document::Fields;
use herald_gossip::pool::Pool;
use herald_msgpack::{Reader, Writer};
use herald_store::coordinate::{Coordinates, NodeCoordinate};
use herald_store::{Scope, State};
use herald_types::{
    Coordinate, CoordinateError, Datacenter, Member, MemberStatus, NameError, NodeName,
    RequestContext,
};

/// Lists the known coordinates, ordered by node name.
#[derive(Debug)]
pub struct ListNodes;

impl Read for ListNodes {
    const METHOD: &'static str = "Coordinate.ListNodes";
    const FIELD: &'static str = "Coordinates";
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = LocationRecord;

    fn new(request: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        reject_filter(&request.options)?;
        Ok(Self)
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Node.read_all()]
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        // A scope is a part of the state whose changes wake a blocking query. The empty prefix
        // covers the coordinates of all nodes.
        vec![Coordinates::prefix_scope("")]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        state.catalog.node_count()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let rows = state.coordinates.list("");
        rows.map(|(_, row)| to_record(&row.value))
    }
}

/// Lists the coordinate of one node, if it is known. The field is `None` if the requested node name
/// is invalid.
#[derive(Debug)]
pub struct GetNode(Option<NodeName>);

impl Read for GetNode {
    const METHOD: &'static str = "Coordinate.Node";
    const FIELD: &'static str = "Coordinates";
    type Request<'a> = NodeRequest<'a>;
    type Row<'a> = LocationRecord;

    fn new(request: &NodeRequest<'_>) -> Result<Self, MethodError> {
        reject_filter(&request.options)?;
        Ok(Self(request.node.parse().ok()))
    }

    fn required_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Node.read(self.0.as_ref().map_or("", |name| name.as_str()))]
    }

    fn scopes_if_hidden(&self, permissions: &Permissions) -> Option<Vec<Scope>> {
        let is_visible = permissions.may_observe(Resource::Node, self.0.as_ref()?.as_str());
        (!is_visible).then(|| vec![Coordinates::prefix_scope("").into()])
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        let scope = self.0.as_ref().map(Coordinates::scope_of);
        vec![scope.unwrap_or_else(|| Coordinates::prefix_scope(""))]
    }

    fn estimated_rows(&self, _: &State) -> usize {
        1
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        let name = self.0.as_ref();
        let row = name.and_then(|name| state.coordinates.for_node(name));
        row.map(|row| to_record(&row.value)).into_iter()
    }
}

impl Row for LocationRecord {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        permissions.allows(Resource::Node.read(&self.node))
    }
}

/// Sets a node's coordinate. It becomes visible within about five seconds, if the node exists by
/// then.
#[derive(Debug)]
pub struct Update(pub NodeCoordinate);

impl Write for Update {
    const METHOD: &'static str = "Coordinate.Update";
    const CHANGES_STATE: bool = false;
    type Request<'a> = CoordinateUpdate<'a>;
    type Reply = ();

    fn new(request: CoordinateUpdate<'_>) -> Result<Self, MethodError> {
        let (_, node_coordinate) = request.validate().map_err(MethodError::invalid)?;
        Ok(Self(node_coordinate))
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&CoordinateUpdate {
            coordinate: Some((&self.0.coordinate).into()),
            node: self.0.node.as_str().into(),
            ..CoordinateUpdate::default()
        })
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Node.write(self.0.node.as_str())]
    }

    async fn run(self, server: &Server, _: &RequestContext) -> Result<(), MethodError> {
        // Only queue the update: a background task commits it with the next batch.
        Ok(pending(server).enqueue(self.0)?)
    }
}

/// Maximum number of nodes with a pending coordinate.
const MAX_PENDING_NODES: usize = 16_384;

/// Maximum number of coordinates per command, which bounds the command's size in the Raft log.
const MAX_BATCH_LEN: usize = 512;

/// Coordinates waiting to be written. Only the latest one is stored for each node.
#[derive(Debug, Default)]
struct PendingCoordinates {
    newest: Mutex<BTreeMap<NodeName, Coordinate>>,
    /// Wakes the task that writes the batches.
    non_empty: Notify,
}

impl PendingCoordinates {
    /// Queues a node's coordinate, replacing any pending one.
    ///
    /// # Errors
    /// Fails if too many nodes are pending; nothing is queued.
    fn enqueue(&self, node_coordinate: NodeCoordinate) -> Result<(), ProposeError> {
        let NodeCoordinate { node, coordinate } = node_coordinate;
        let mut newest = self.newest.lock();
        // Replacing a pending coordinate takes no more memory, so only new nodes are rejected.
        if newest.len() >= MAX_PENDING_NODES && !newest.contains_key(&node) {
            let limit = MAX_PENDING_NODES;
            return Err(ProposeError::Busy { limit });
        }
        newest.insert(node, coordinate);
        self.non_empty.notify_one();
        Ok(())
    }

    /// Removes and returns up to [`MAX_BATCH_LEN`] coordinates, ordered by node name.
    fn take_batch(&self) -> Vec<NodeCoordinate> {
        let mut newest = self.newest.lock();
        let mut batch = Vec::new();
        while batch.len() < MAX_BATCH_LEN
            && let Some((node, coordinate)) = newest.pop_first()
        {
            batch.push(NodeCoordinate { node, coordinate });
        }
        batch
    }

    /// Requeues coordinates that could not be written, unless a newer one is pending.
    fn requeue(&self, batch: Vec<NodeCoordinate>) {
        let mut newest = self.newest.lock();
        for NodeCoordinate { node, coordinate } in batch {
            newest.entry(node).or_insert(coordinate);
        }
    }

    fn len(&self) -> usize {
        self.newest.lock().len()
    }
}

/// Returns the pending coordinates of `server`.
fn pending(server: &Server) -> Arc<PendingCoordinates> {
    server.unreplicated_state::<PendingCoordinates>()
}

/// Lists the servers that have a WAN coordinate, in datacenter order and then by name.
#[derive(Debug)]
pub struct ListDatacenters;

impl Lookup for ListDatacenters {
    const METHOD: &'static str = "Coordinate.ListDatacenters";
    const ROUTED_BY_DATACENTER: bool = false;
    type Reply = Vec<DatacenterRecord>;

    fn respond(server: &Server) -> Self::Reply {
        let members = server.wan().map(Pool::members).unwrap_or_default();
        by_datacenter(&server.datacenters(), &members, |name| server.wan()?.coordinate_of(name))
    }
}

/// Rejects a filter, because ignoring it would look as if every row matched.
fn reject_filter(options: &QueryOptions<'_>) -> Result<(), MethodError> {
    if options.filter.is_empty() {
        return Ok(());
    }
    let reason = "a filter is not supported by this read";
    Err(MethodError::invalid(reason))
}

/// Groups the coordinates of the WAN pool's `members` by datacenter, with one record for each
/// `known` datacenter.
fn by_datacenter(
    known: &[Datacenter],
    members: &[Member],
    coordinate_of: impl Fn(&str) -> Option<Coordinate>,
) -> Vec<DatacenterRecord> {
    let mut servers_by_datacenter: BTreeMap<&str, Vec<LocationRecord>> = BTreeMap::new();
    let is_present =
        |member: &&Member| !matches!(member.status, MemberStatus::None | MemberStatus::Left);
    for member in members.iter().filter(is_present) {
        let Some(datacenter) = member.tags.get("dc") else {
            continue;
        };
        let servers = servers_by_datacenter.entry(datacenter).or_default();
        if let Some(coordinate) = coordinate_of(&member.name) {
            let node = node_name_in_wan_pool(member, datacenter);
            servers.push(LocationRecord::new(node, &coordinate));
        }
    }

    // Follow the order of the known datacenters, which is by distance.
    let mut records = Vec::new();
    for datacenter in known {
        let mut servers = servers_by_datacenter.remove(datacenter.as_str()).unwrap_or_default();
        servers.sort_by(|left, right| left.node.cmp(&right.node));
        records.push(DatacenterRecord {
            datacenter: datacenter.to_string(),
            area: "wan".to_owned(),
            servers,
        });
    }
    records
}

/// Returns a server's node name, without the `.datacenter` suffix that it has in the WAN pool.
fn node_name_in_wan_pool<'a>(member: &'a Member, datacenter: &str) -> &'a str {
    let name = member.name.as_str();
    let node = name.strip_suffix(datacenter);
    node.and_then(|node| node.strip_suffix('.')).unwrap_or(name)
}

fn to_record(node_coordinate: &NodeCoordinate) -> LocationRecord {
    LocationRecord::new(node_coordinate.node.as_str(), &node_coordinate.coordinate)
}

/// The Euclidean components of a coordinate. The input may have any length, but only the first
/// `Coordinate::DIMENSIONS` components are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Vector {
    components: [f64; Coordinate::DIMENSIONS],
    /// The number of components in the input.
    count: usize,
}

impl Vector {
    /// Returns the components. If there were too many, returns an empty slice, so that validation
    /// still rejects the vector for its length.
    pub fn as_slice(&self) -> &[f64] {
        self.components.get(..self.count).unwrap_or_default()
    }
}

impl<'de> serde::Deserialize<'de> for Vector {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let components: Vec<f64> = serde::Deserialize::deserialize(input)?;
        Ok(components.into_iter().collect())
    }
}

impl FromIterator<f64> for Vector {
    fn from_iter<I: IntoIterator<Item = f64>>(components: I) -> Self {
        let mut vector = Self::default();
        for number in components {
            if let Some(slot) = vector.components.get_mut(vector.count) {
                *slot = number;
            }
            // Count the excess too, so that validation rejects the vector instead of truncating it.
            vector.count += 1;
        }
        vector
    }
}

impl Decode<'_> for Vector {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        (0..reader.array()?).map(|_| f64::read(reader)).collect()
    }
}

impl Serialize for Vector {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(self.as_slice())
    }
}

#[cfg(any(test, feature = "test-support"))]
impl crate::wire::schema::Schema for Vector {
    fn schema(named: &mut crate::wire::schema::NamedSchemas) -> serde_json::Value {
        Vec::<f64>::schema(named)
    }
}

impl Encode for Vector {
    fn write(&self, writer: &mut Writer<'_>) {
        let components = self.as_slice();
        writer.array(components.len());
        for number in components {
            writer.float(*number);
        }
    }
}

record! {
    /// A coordinate, in seconds.
    CoordinateRecord: Deserialize {
        "Vec" vector: Vector,
        "Error" error: f64,
        "Adjustment" adjustment: f64,
        "Height" height: f64,
    }

    /// A node's coordinate. herald has no network segments, so the segment is always empty.
    LocationRecord: Deserialize {
        "Node" node: String,
        "Segment" segment: String,
        "Coord" coordinate: CoordinateRecord,
    }

    /// A datacenter with its servers.
    DatacenterRecord: Deserialize {
        "Datacenter" datacenter: String,
        "AreaID" area: String,
        "Coordinates" servers: Vec<LocationRecord>,
    }

    /// A request to set a node's coordinate.
    CoordinateUpdate<'a> {
        "Coord" coordinate: Option<CoordinateRecord>,
        "Datacenter" datacenter: Text<'a>,
        "Node" node: Text<'a>,
        "Segment" segment: Text<'a>,
        "Token" token: Text<'a>,
    }
}

impl From<&Coordinate> for CoordinateRecord {
    fn from(coordinate: &Coordinate) -> Self {
        Self {
            adjustment: coordinate.adjustment,
            error: coordinate.error,
            height: coordinate.height,
            vector: coordinate.vector.into_iter().collect(),
        }
    }
}

impl LocationRecord {
    /// Creates the record for the named node.
    pub(crate) fn new(node: &str, coordinate: &Coordinate) -> Self {
        Self { coordinate: coordinate.into(), node: node.into(), segment: String::new() }
    }
}

/// Maximum number of characters of a segment name quoted in an error.
const MAX_SEGMENT_CHARS: usize = 64;

/// An invalid coordinate update. No state changed; a retry fails again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CoordinateUpdateError {
    /// The node name is missing.
    #[error("Must provide node")]
    NoNode,
    /// The node name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A network segment was given, but herald has none.
    #[error("field Segment: {segment:?}, but there are no network segments")]
    Segment {
        /// The start of the segment name.
        segment: String,
    },
    /// The coordinate is missing.
    #[error("field Coord is missing")]
    NoCoordinate,
    /// The coordinate's values are invalid.
    #[error(transparent)]
    Coordinate(#[from] CoordinateError),
    /// The datacenter name is invalid.
    #[error("No path to datacenter")]
    NoPathToDatacenter,
}

impl CoordinateUpdate<'_> {
    /// Parses the body of `/v1/coordinate/update`.
    pub fn from_fields(fields: &mut Fields<'_>) -> Self {
        crate::wire::discard_common_fields(fields);
        Self {
            datacenter: fields.get("Datacenter"),
            node: fields.get("Node"),
            segment: fields.get("Segment"),
            coordinate: fields.object("Coord", |fields| CoordinateRecord {
                vector: fields.get::<Vec<_>>("Vec").into_iter().collect(),
                error: fields.get("Error"),
                adjustment: fields.get("Adjustment"),
                height: fields.get("Height"),
            }),
            ..Self::default()
        }
    }

    /// Validates the update. Returns the datacenter, if one is named, and the node's coordinate.
    ///
    /// # Errors
    /// [`CoordinateUpdateError`] if the datacenter is invalid, the node or coordinate is missing or
    /// invalid, or a segment is named.
    pub fn validate(self) -> Result<(Option<Datacenter>, NodeCoordinate), CoordinateUpdateError> {
        let datacenter = parse_non_empty(&self.datacenter)
            .map_err(|_| CoordinateUpdateError::NoPathToDatacenter)?;
        let node = parse_non_empty(&self.node)?.ok_or(CoordinateUpdateError::NoNode)?;
        if !self.segment.is_empty() {
            let segment = self.segment.chars().take(MAX_SEGMENT_CHARS).collect();
            return Err(CoordinateUpdateError::Segment { segment });
        }
        let raw = self.coordinate.ok_or(CoordinateUpdateError::NoCoordinate)?;
        let coordinate =
            Coordinate::new(raw.vector.as_slice(), raw.error, raw.adjustment, raw.height)?;
        Ok((datacenter, NodeCoordinate { node, coordinate }))
    }
}

#[cfg(test)]
record! {
    /// Node coordinates.
    LocationsReply<'a> {
        "Coordinates" locations: Option<Vec<LocationRecord>>,
        flatten { meta: crate::wire::QueryMeta<'a> }
    }
}

#[cfg(test)]
mod tests;
