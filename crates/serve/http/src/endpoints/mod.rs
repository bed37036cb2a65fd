//! The request handlers, one module for each group of paths under `/v1`.

pub(crate) mod acl;
pub(crate) mod agent;
pub(crate) mod autopilot;
pub(crate) mod catalog;
pub(crate) mod console;
pub(crate) mod coordinate;
pub(crate) mod dns;
pub(crate) mod event;
pub(crate) mod explain;
pub(crate) mod health;
pub(crate) mod keyring;
pub(crate) mod kv;
pub(crate) mod operator;
pub(crate) mod prepared;
pub(crate) mod prometheus;
pub(crate) mod session;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod txn;

use crate::routes::RouteGroup;

/// The endpoint groups.
pub(crate) const GROUPS: &[RouteGroup] = &[
    acl::routes,
    catalog::routes,
    console::routes,
    coordinate::routes,
    health::routes,
    kv::routes,
    session::routes,
    prepared::routes,
    prometheus::routes,
    status::routes,
    txn::routes,
    agent::routes,
    event::routes,
    explain::routes,
    dns::routes,
    keyring::routes,
    operator::routes,
    autopilot::routes,
    snapshot::routes,
];
