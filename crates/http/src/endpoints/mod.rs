//! The request handlers, one module for each group of paths under `/v1`.

pub(crate) mod agent;
pub(crate) mod catalog;
pub(crate) mod console;
pub(crate) mod coordinate;
pub(crate) mod event;
pub(crate) mod explain;
pub(crate) mod health;
pub(crate) mod keyring;
pub(crate) mod kv;
pub(crate) mod operator;
pub(crate) mod prepared;
pub(crate) mod prometheus;
pub(crate) mod session;
pub(crate) mod status;
pub(crate) mod txn;

use herald_api::Resource;

use crate::routes::RouteGroup;

/// The endpoint groups: the function that adds each group's routes, and the resource on which its
/// callers need permission. The resource is `None` for a group that calls API methods, because
/// those methods authorize their callers themselves.
pub(crate) const GROUPS: &[RouteGroup] = &[
    (catalog::routes, None),
    (console::routes, None),
    (coordinate::routes, None),
    (health::routes, None),
    (kv::routes, None),
    (session::routes, None),
    (prepared::routes, None),
    (prometheus::routes, None),
    (status::routes, None),
    (txn::routes, None),
    (agent::routes, Some(Resource::AGENT)),
    (event::routes, Some(Resource::EVENT)),
    (explain::routes, Some(Resource::OPERATOR)),
    (keyring::routes, Some(Resource::KEYRING)),
    (operator::routes, Some(Resource::OPERATOR)),
];
