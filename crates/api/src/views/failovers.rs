//! The failover policies that DNS reads: from a server's state, or from a client agent's copy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::{Notify, SetOnce};

use herald_base::task::Tasks;
use herald_store::Reader;
use herald_types::{Consistency, Failover, Index, RequestContext};

use crate::methods::failover::List;
use crate::wire::DatacenterRequest;
use crate::{Api, MethodError, RemoteError};

/// Delay after a failed read.
const RETRY: Duration = Duration::from_secs(1);
/// Delay if the servers have no such list, because they run Consul or an older herald.
const RETRY_UNSUPPORTED: Duration = Duration::from_secs(60);

/// The datacenters that each service fails over to. Reads take no lock, and clones share the data.
#[derive(Clone, Debug)]
pub struct Failovers(Origin);

#[derive(Clone, Debug)]
enum Origin {
    State(Reader),
    Servers(Arc<Replica>),
}

#[derive(Debug, Default)]
struct Replica {
    by_name: ArcSwap<BTreeMap<String, Failover>>,
    /// Signals the first use. An agent that gets no DNS queries never reads the list.
    wanted: Notify,
    loaded: SetOnce<()>,
}

impl Failovers {
    /// Returns the policies of the local datacenter. A client agent starts watching them at the
    /// first [`Failovers::load`].
    pub fn start(api: &Api, tasks: &Tasks) -> Self {
        if let Ok(server) = api.server() {
            return Self(Origin::State(server.reader.clone()));
        }
        let replica = Arc::<Replica>::default();
        tasks.spawn(Arc::clone(&replica).follow(api.clone()));
        Self(Origin::Servers(replica))
    }

    /// Returns the failover policy of a service, given its name in lower case.
    pub fn of(&self, name: &str) -> Option<Failover> {
        let failover = match &self.0 {
            Origin::State(reader) => {
                reader.peek(|state| Some(state.failovers.get(name)?.value.clone()))
            }
            Origin::Servers(replica) => replica.by_name.load().get(name).cloned(),
        };
        failover.filter(|it| !it.is_empty())
    }

    /// Returns all policies by service name.
    pub fn all(&self) -> BTreeMap<String, Failover> {
        match &self.0 {
            Origin::State(reader) => {
                let state = reader.state();
                state
                    .failovers
                    .in_force()
                    .map(|(name, it)| (name.to_owned(), it.clone()))
                    .collect()
            }
            Origin::Servers(replica) => BTreeMap::clone(&replica.by_name.load()),
        }
    }

    /// Waits until the policies have been fetched from a server once.
    pub async fn load(&self) {
        if let Origin::Servers(replica) = &self.0 {
            replica.wanted.notify_one();
            replica.loaded.wait().await;
        }
    }
}

impl Replica {
    async fn follow(self: Arc<Self>, api: Api) {
        self.wanted.notified().await;
        let mut index = Index::ZERO;
        loop {
            let pause = match self.read(&api, std::mem::take(&mut index)).await {
                Ok(Some(newer)) => {
                    index = newer;
                    super::READ_GAP
                }
                Ok(None) => RETRY_UNSUPPORTED,
                Err(error) => {
                    tracing::debug!("failed to read the failover policies: {error}");
                    tokio::time::sleep(RETRY).await;
                    continue;
                }
            };
            drop(self.loaded.set(()));
            tokio::time::sleep(pause).await;
        }
    }

    /// Stores the list once it is newer than `index`, and returns its index. Returns `None` if the
    /// list is unavailable.
    async fn read(&self, api: &Api, index: Index) -> Result<Option<Index>, MethodError> {
        let context = RequestContext {
            consistency: Consistency::Stale,
            index: Some(index),
            ..RequestContext::default()
        };
        if api.asks_consul(&context) {
            return Ok(None);
        }
        let answer = match api
            .read::<List>(&context, &DatacenterRequest::default())
            .await
        {
            Err(MethodError::Remote(RemoteError::Denied(_))) => return Ok(None),
            Err(error) if error.is_unknown_method() => return Ok(None),
            answer => answer?,
        };
        let by_name = answer.encode_now(|rows| {
            rows.filter_map(|row| Some((row.name.into(), row.datacenters.parse().ok()?)))
                .collect()
        })?;
        self.by_name.store(Arc::new(by_name));
        Ok(Some(answer.meta.index))
    }
}
