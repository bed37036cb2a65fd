//! The key of a cache entry.

use std::net::IpAddr;
use std::sync::Arc;

use herald_api::encoding::CachedRead;
use herald_store::partial::CatalogKey;
use herald_types::{NodeName, ServiceName};

/// Identifies what an entry caches.
#[derive(Clone, Debug, PartialEq, Eq, Hash, derive_more::Display)]
pub enum CacheKey {
    /// All instances of a service.
    #[display("service {:?}", _0.as_str())]
    Service(ServiceName),
    /// A node.
    #[display("node {:?}", _0.as_str())]
    Node(NodeName),
    /// The node or service that has an IP address, for reverse lookups.
    #[display("address {_0}")]
    Address(IpAddr),
    /// The response to an API read.
    #[display("a cached read of {}", _0.method)]
    Read(Arc<CachedRead>),
}

impl From<CatalogKey> for CacheKey {
    fn from(key: CatalogKey) -> Self {
        match key {
            CatalogKey::Service(name) => Self::Service(name),
            CatalogKey::Node(name) => Self::Node(name),
            CatalogKey::Address(ip) => Self::Address(ip),
        }
    }
}

impl CacheKey {
    /// Returns the name in the catalog, or `None` for an API response.
    pub(super) fn catalog_key(&self) -> Option<CatalogKey> {
        match self {
            Self::Service(name) => Some(CatalogKey::Service(name.clone())),
            Self::Node(name) => Some(CatalogKey::Node(name.clone())),
            Self::Address(ip) => Some(CatalogKey::Address(*ip)),
            Self::Read(_) => None,
        }
    }

    /// Returns whether the entry caches an API response rather than a DNS name.
    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::Read(_))
    }

    /// Returns whether the entry caches the owner of an IP address.
    pub(super) fn is_address(&self) -> bool {
        matches!(self, Self::Address(_))
    }

    /// Returns whether the entry is polled every few seconds, because no blocking query reports its
    /// changes.
    pub(super) fn is_polled(&self) -> bool {
        match self {
            Self::Service(_) | Self::Node(_) => false,
            Self::Address(_) => true,
            Self::Read(read) => read.is_polled,
        }
    }
}
