//! `Internal.Failovers`: tells client agents which services have a failover policy, and to which
//! datacenters they fail over.

use std::time::Duration;

use futures_util::future::join_all;

use herald_store::failover::Failovers;
use herald_store::{Scope, State};
use herald_types::{Consistency, Datacenter, Failover, RequestContext};

use crate::method::{Read, Row};
use crate::methods::health::ServiceNodes;
use crate::methods::redact::can_read_service;
use crate::wire::{DatacenterRequest, ServiceRequest, Text, record};
use crate::{Api, HealthFilter, MethodError, Permission, Resource, Viewer};

/// How long to wait for one datacenter. DNS failover uses the same timeout.
const TIMEOUT: Duration = Duration::from_secs(1);

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty, and `=> omit_zero` leaves a field out
// of the JSON if it is zero or empty.
record! {
    /// A service name in lower case, and the datacenters that serve it while it has no eligible
    /// local instance, that is, none that DNS would return.
    FailoverRecord<'a>: Deserialize {
        "Name" name: Text<'a>,
        "Datacenters" datacenters: Text<'a>,
        // The first of these datacenters with an eligible instance. Set only in the response of
        // `Internal.Overview`.
        "AnsweredBy" answered_by: String [rpc_omit_zero] => omit_zero,
    }
}

impl<'a> FailoverRecord<'a> {
    /// Creates the record for a service name and its policy, without `answered_by`.
    pub fn new(name: &'a str, failover: &Failover) -> Self {
        Self {
            name: name.into(),
            datacenters: failover.to_string().into(),
            answered_by: String::new(),
        }
    }
}

impl Row for FailoverRecord<'_> {
    fn redact(&mut self, permissions: &Viewer) -> bool {
        can_read_service(permissions, &self.name)
    }
}

impl Api {
    /// Sets `answered_by` of each record to the first datacenter that reports an eligible instance
    /// within a second.
    pub async fn resolve_failover_targets(
        &self,
        caller: &RequestContext,
        records: &mut [FailoverRecord<'_>],
    ) {
        let mut searches = Vec::new();
        for record in records {
            searches.push(self.resolve_failover_target(caller, record));
        }
        join_all(searches).await;
    }

    /// Probes all datacenters of one record at once, and sets its `answered_by`.
    async fn resolve_failover_target(
        &self,
        caller: &RequestContext,
        record: &mut FailoverRecord<'_>,
    ) {
        let mut probes = Vec::new();
        for name in record.datacenters.split(',') {
            if let Ok(datacenter) = name.parse() {
                probes.push(self.probe_datacenter(caller, &record.name, datacenter));
            }
        }
        // `join_all` preserves the order, so this is the first datacenter in the policy that has an
        // instance, not the first to respond.
        let first = join_all(probes).await.into_iter().flatten().next();
        record.answered_by = first.map(|datacenter| datacenter.to_string()).unwrap_or_default();
    }

    /// Returns `datacenter` if it has an instance of `service` that DNS would return.
    async fn probe_datacenter(
        &self,
        caller: &RequestContext,
        service: &str,
        datacenter: Datacenter,
    ) -> Option<Datacenter> {
        let context = RequestContext {
            token: caller.token.clone(),
            datacenter: Some(datacenter.clone()),
            consistency: Consistency::Stale,
            deadline: Some(TIMEOUT),
            ..RequestContext::default()
        };
        let request = ServiceRequest {
            service_name: service.into(),
            health_filter: HealthFilter::NotCritical as i64,
            ..ServiceRequest::default()
        };
        // A datacenter that fails or times out counts as having no instance.
        let response = self.read::<ServiceNodes>(&context, &request).await.ok()?;
        let has_instance = response.encode_now(|mut rows| rows.next().is_some()).ok()?;
        has_instance.then_some(datacenter)
    }
}

/// Lists the services that have a failover policy.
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

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Service.read_all()]
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        // A scope is a part of the state whose changes wake a blocking query. The empty prefix
        // covers the policies of all services.
        vec![Failovers::prefix_scope("")]
    }

    fn estimated_rows(&self, state: &State) -> usize {
        state.failovers.count()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        _: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        state.failovers.enabled().map(|(name, failover)| FailoverRecord::new(name, failover))
    }
}
