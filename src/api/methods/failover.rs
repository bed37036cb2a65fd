//! `Internal.Failovers`: tells client agents which names fail over, and to where.

use crate::api::method::{Read, Row};
use crate::api::methods::redact::reads_service;
use crate::api::wire::{DatacenterRequest, Text, record};
use crate::api::{Grants, MethodError};
use crate::store::failover::Failovers;
use crate::store::{Scope, State};
use crate::types::{Datacenter, Failover};

record! {
    /// A service in lower case, and the datacenters that answer its name while it has no instance up.
    FailoverRecord<'a> {
        "Name" name: Text<'a>,
        "Datacenters" datacenters: Text<'a>,
    }
}

impl<'a> FailoverRecord<'a> {
    pub(super) fn new((name, failover): (&'a str, &Failover)) -> Self {
        Self {
            name: name.into(),
            datacenters: failover.to_string().into(),
        }
    }
}

impl Row for FailoverRecord<'_> {
    fn redact(&mut self, grants: &dyn Grants) -> bool {
        reads_service(grants, &self.name)
    }
}

/// Lists the services whose names fail over.
#[derive(Debug)]
pub(crate) struct List;

impl Read for List {
    const METHOD: &'static str = "Internal.Failovers";
    const FIELD: &'static str = "Failovers";
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = FailoverRecord<'a>;

    fn new(_: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self)
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        vec![Failovers::below("")]
    }

    fn size(&self, state: &State) -> usize {
        state.failovers.count()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        state.failovers.in_force().map(FailoverRecord::new)
    }
}
