//! `Coordinate`: where nodes are in the network.

mod draft;

use std::collections::BTreeMap;

pub(crate) use self::draft::{CoordinateDraft, LocationDraft, LocationError};
use crate::api::method::{Lookup, Read, Row, Write};
use crate::api::server::Server;
use crate::api::wire::{
    CoordinateUpdate, DatacenterRecord, DatacenterRequest, LocationRecord, NodeRequest,
    QueryOptions, encode,
};
use crate::api::{Grants, MethodError, Resource, Right};
use crate::gossip::pool::Pool;
use crate::store::Scope;
use crate::store::State;
use crate::store::coordinate::Coordinates;
use crate::store::coordinate::Location;
use crate::types::{Coordinate, Datacenter, Member, MemberStatus, NodeName, RequestContext};

/// Lists the known coordinates by the name of their node.
#[derive(Debug)]
pub(crate) struct ListNodes;

impl Read for ListNodes {
    const METHOD: &'static str = "Coordinate.ListNodes";
    const FIELD: &'static str = "Coordinates";
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = LocationRecord;

    fn new(request: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        refuse_filter(&request.options)?;
        Ok(Self)
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![Coordinates::below("")]
    }

    fn size(&self, state: &State) -> usize {
        state.catalog.node_count()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        state
            .coordinates
            .list("")
            .map(|(_, row)| record(&row.value))
    }
}

/// Lists the coordinate of one node, if it is known.
#[derive(Debug)]
pub(crate) struct OfNode(Option<NodeName>);

impl Read for OfNode {
    const METHOD: &'static str = "Coordinate.Node";
    const FIELD: &'static str = "Coordinates";
    type Request<'a> = NodeRequest<'a>;
    type Row<'a> = LocationRecord;

    fn new(request: &NodeRequest<'_>) -> Result<Self, MethodError> {
        refuse_filter(&request.options)?;
        Ok(Self(request.node.parse().ok()))
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![
            self.0
                .as_ref()
                .map_or(Coordinates::below(""), Coordinates::scope_of),
        ]
    }

    fn size(&self, _: &State) -> usize {
        1
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        self.0
            .iter()
            .filter_map(|name| state.coordinates.of(name))
            .map(|row| record(&row.value))
    }
}

impl Row for LocationRecord {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        grants.allow(Resource::NODE.read(&self.node))
    }
}

/// Sets the coordinate of a node. It shows within five seconds or so, if there is such a node then.
#[derive(Debug)]
pub(crate) struct Update(pub(crate) Location);

impl Write for Update {
    const METHOD: &'static str = "Coordinate.Update";
    type Request<'a> = CoordinateUpdate<'a>;
    type Reply = ();

    fn new(request: CoordinateUpdate<'_>) -> Result<Self, MethodError> {
        let (_, location) = draft(request).validate().map_err(MethodError::invalid)?;
        Ok(Self(location))
    }

    fn request(&self) -> Vec<u8> {
        encode(&CoordinateUpdate {
            coordinate: Some((&self.0.coordinate).into()),
            node: self.0.node.as_str().into(),
            ..CoordinateUpdate::default()
        })
    }

    fn rights<'a>(&'a self, _: &'a State) -> Vec<Right<'a>> {
        vec![Resource::NODE.write(self.0.node.as_str())]
    }

    async fn run(self, server: &Server, _: &RequestContext) -> Result<(), MethodError> {
        Ok(server.pending.put(self.0)?)
    }
}

/// Lists the servers of each datacenter whose coordinates the WAN pool knows, by name.
#[derive(Debug)]
pub(crate) struct ListDatacenters;

impl Lookup for ListDatacenters {
    const METHOD: &'static str = "Coordinate.ListDatacenters";
    type Reply = Vec<DatacenterRecord>;

    fn answer(server: &Server) -> Self::Reply {
        let members = server.wan().map(Pool::members).unwrap_or_default();
        by_datacenter(&server.datacenters(), &members, |name| {
            server.wan()?.coordinate_of(name)
        })
    }
}

/// Refuses a filter: one that is ignored would look as if everything matched.
fn refuse_filter(options: &QueryOptions<'_>) -> Result<(), MethodError> {
    if options.filter.is_empty() {
        return Ok(());
    }
    Err(MethodError::invalid(
        "a filter is not supported by this read",
    ))
}

fn draft(request: CoordinateUpdate<'_>) -> LocationDraft {
    let numbers = request.coordinate.map(|numbers| CoordinateDraft {
        vector: numbers.vector.as_slice().to_vec(),
        error: numbers.error,
        adjustment: numbers.adjustment,
        height: numbers.height,
    });
    LocationDraft {
        datacenter: request.datacenter.into_owned(),
        node: request.node.into_owned(),
        segment: request.segment.into_owned(),
        coordinate: numbers,
    }
}

fn by_datacenter(
    known: &[Datacenter],
    members: &[Member],
    coordinate_of: impl Fn(&str) -> Option<Coordinate>,
) -> Vec<DatacenterRecord> {
    let known = known.iter().map(|name| (name.as_str(), Vec::new()));
    let mut found: BTreeMap<&str, Vec<LocationRecord>> = known.collect();
    let is_there =
        |member: &&Member| !matches!(member.status, MemberStatus::None | MemberStatus::Left);
    for member in members.iter().filter(is_there) {
        let Some(datacenter) = member.tags.get("dc") else {
            continue;
        };
        let servers = found.entry(datacenter).or_default();
        if let Some(coordinate) = coordinate_of(&member.name) {
            servers.push(LocationRecord::new(
                short_name(member, datacenter),
                &coordinate,
            ));
        }
    }
    let found = found.into_iter();
    found
        .map(|(datacenter, mut servers)| {
            servers.sort_unstable_by(|one, other| one.node.cmp(&other.node));
            DatacenterRecord {
                datacenter: datacenter.to_owned(),
                area: "wan".to_owned(),
                servers,
            }
        })
        .collect()
}

/// The name of a server's node: in the WAN pool its datacenter follows after a dot.
fn short_name<'a>(member: &'a Member, datacenter: &str) -> &'a str {
    let name = member.name.as_str();
    let node = name.strip_suffix(datacenter);
    node.and_then(|node| node.strip_suffix('.')).unwrap_or(name)
}

fn record(location: &Location) -> LocationRecord {
    LocationRecord::new(location.node.as_str(), &location.coordinate)
}
#[cfg(test)]
mod tests;
