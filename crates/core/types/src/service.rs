//! A service instance.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Address, Meta, PassthroughFields, ServiceId, ServiceName};

/// The DNS weights of an instance (RFC 2782). The instance's health decides which one is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct Weights {
    /// Weight while all checks pass: 1 to 65,535.
    #[default(1)]
    pub passing: u16,
    /// Weight while any check warns: 0 to 65,535.
    #[default(1)]
    pub warning: u16,
}

/// The service weights are invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WeightsError {
    /// `Passing` is zero or negative.
    #[error("Invalid Weights: Passing must be greater than 0")]
    Passing,
    /// A weight does not fit in 16 bits.
    #[error("Invalid Weights: DNS Weight must be between 0 and 65535")]
    Range,
}

impl Weights {
    /// Validates the weights of a registration.
    ///
    /// # Errors
    /// `passing` below 1, or either outside 0 to 65,535.
    pub fn validated(passing: i64, warning: i64) -> Result<Self, WeightsError> {
        if passing <= 0 {
            return Err(WeightsError::Passing);
        }
        Ok(Self {
            passing: u16::try_from(passing).map_err(|_| WeightsError::Range)?,
            warning: u16::try_from(warning).map_err(|_| WeightsError::Range)?,
        })
    }
}

/// An additional address of a service, with its port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaggedAddress {
    /// IP address or host name.
    pub address: Address,
    /// TCP or UDP port.
    pub port: u16,
}

/// Additional addresses of a service, by tag.
pub type TaggedAddresses = BTreeMap<Box<str>, TaggedAddress>;

/// A service instance as registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The instance's ID, unique on its node.
    pub id: ServiceId,
    /// Name under which it is looked up.
    pub name: ServiceName,
    /// Tags in registered order and spelling; lookups ignore ASCII case.
    pub tags: Arc<[Arc<str>]>,
    /// The instance's own address. With [`Address::None`], it uses the address of its node.
    pub address: Address,
    /// Port, or 0 if there is none.
    pub port: u16,
    /// Metadata.
    pub meta: Meta,
    /// DNS weights.
    pub weights: Weights,
    /// Whether the tags may be changed through the catalog API. If so, the agent does not restore
    /// the tags that it registered.
    pub enable_tag_override: bool,
    /// Additional addresses by tag, if any.
    pub tagged_addresses: Option<Box<TaggedAddresses>>,
    /// Fields that the agent sent and that are only stored and returned, if any.
    pub passthrough: Option<PassthroughFields>,
}

impl Service {
    /// Creates an instance with only an ID and a name.
    pub fn new(id: ServiceId, name: ServiceName) -> Self {
        Self {
            id,
            name,
            tags: Arc::default(),
            address: Address::None,
            port: 0,
            meta: Meta::default(),
            weights: Weights::default(),
            enable_tag_override: false,
            tagged_addresses: None,
            passthrough: None,
        }
    }

    /// Whether the instance has `tag`, ignoring ASCII case.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own_tag| own_tag.eq_ignore_ascii_case(tag))
    }
}
