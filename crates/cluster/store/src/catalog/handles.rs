//! Catalog and DNS accessors on the store's reader and writer.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use herald_types::Index;

use super::index::DnsIndex;
use super::routing::STARTED;
use super::state::{AddressOwner, Catalog};
use crate::writer::open;
use crate::{Reader, State, Writer};

/// Opens the empty state of a server.
pub fn open_server() -> (Writer, Reader) {
    // Record the start time now, or it would be the time of its first use.
    LazyLock::force(&STARTED);
    open(DnsIndex::default())
}

/// Opens the empty state of a client agent, which will hold only part of the catalog.
pub fn open_client() -> (Writer, Reader) {
    LazyLock::force(&STARTED);
    open(DnsIndex::partial())
}

impl Reader {
    /// Returns the latest catalog. Lock-free.
    pub fn catalog(&self) -> Arc<Catalog> {
        Arc::clone(&self.dns().state())
    }

    /// Returns the name index in which DNS looks up services and nodes.
    pub fn dns(&self) -> &DnsIndex {
        &self.shared.dns_index
    }

    /// Returns whether the catalog contains every name that exists, as on a server.
    pub fn is_complete(&self) -> bool {
        self.dns().is_complete()
    }
}

impl Writer {
    /// Returns the published catalog.
    pub fn catalog(&self) -> Arc<Catalog> {
        Arc::clone(&self.state().catalog)
    }

    /// Sets or clears the node or service that owns an address, for reverse lookups on a client
    /// agent.
    pub fn set_owner(&mut self, ip: IpAddr, owner: Option<AddressOwner>) {
        self.shared.dns_index.set_owner(ip, owner);
    }
}

impl State {
    /// Creates a state that contains only `catalog`, at the index `applied`.
    pub fn from_catalog(catalog: Catalog, applied: Index) -> Self {
        Self { applied, catalog: Arc::new(catalog), ..Self::default() }
    }
}
