//! Values that the server and the router attach to a request.

use std::net::SocketAddr;

/// The client's address, which the server adds to each request's extensions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientAddr(pub(crate) SocketAddr);

/// The path after a route's prefix, percent-decoded once. It may be empty or contain slashes.
#[derive(Clone, Debug)]
pub(crate) struct PathTail(pub(crate) String);
