//! Leads from the store's reader and writer to the catalog and its views for DNS.

use std::net::IpAddr;
use std::sync::Arc;

use herald_types::Index;

use super::index::DnsIndex;
use super::state::{AddressOwner, Catalog};
use crate::writer::open;
use crate::{Reader, State, Writer};

/// Opens the empty state of a server.
pub fn open_server() -> (Writer, Reader) {
    open(DnsIndex::default())
}

/// Opens the empty state of a client agent, which will hold only some names.
pub fn open_client() -> (Writer, Reader) {
    open(DnsIndex::partial())
}

impl Reader {
    /// Gives the newest catalog. Lock-free.
    pub fn catalog(&self) -> Arc<Catalog> {
        Arc::clone(&self.dns().state())
    }

    /// Gives the views for DNS.
    pub fn dns(&self) -> &DnsIndex {
        &self.shared.projection
    }

    /// Whether the catalog holds every name that exists, as on a server.
    pub fn is_whole(&self) -> bool {
        self.dns().is_whole()
    }
}

impl Writer {
    /// Gives the published catalog.
    pub fn catalog(&self) -> Arc<Catalog> {
        Arc::clone(&self.state().catalog)
    }

    /// Sets or forgets the owner of an address, in a catalog that is not whole.
    pub fn set_owner(&mut self, ip: IpAddr, owner: Option<AddressOwner>) {
        self.shared.projection.set_owner(ip, owner);
    }
}

impl State {
    /// Makes a state that has only `catalog`, at the index `applied`.
    pub fn of(catalog: Catalog, applied: Index) -> Self {
        Self {
            applied,
            catalog: Arc::new(catalog),
            ..Self::default()
        }
    }
}
