//! The datacenters to which the queries for a service fail over.

use std::str::FromStr;
use std::sync::Arc;

use itertools::Itertools as _;

use crate::{Datacenter, DatacenterError};

/// Maximum number of failover datacenters for one service.
const MAX_DATACENTERS: usize = 8;

/// The datacenters that DNS tries, in order, while a service has no eligible local instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, derive_more::Deref, derive_more::Display)]
#[display("{}", _0.iter().format(","))]
pub struct Failover(Arc<[Datacenter]>);

/// The value of [`Failover::KEY`] is not a valid list of datacenters.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailoverError {
    /// An entry is not a valid datacenter name.
    #[error("Invalid meta {key}: {0}", key = Failover::KEY)]
    Name(#[from] DatacenterError),
    /// There are too many entries.
    #[error("Invalid meta {key}: {0} datacenters, at most {MAX_DATACENTERS} are allowed", key = Failover::KEY)]
    Count(usize),
}

impl Failover {
    /// The service metadata key that holds the list.
    pub const KEY: &str = "dns-failover";
}

/// Parses comma-separated names. An empty string is an empty list.
impl FromStr for Failover {
    type Err = FailoverError;

    fn from_str(text: &str) -> Result<Self, FailoverError> {
        let names = text.trim().split_terminator(',').map(str::trim);
        let count = names.clone().count();
        if count > MAX_DATACENTERS {
            return Err(FailoverError::Count(count));
        }
        Ok(Self(names.map(str::parse).try_collect()?))
    }
}
