//! The DNS wire format: decodes questions and encodes responses.

pub(crate) mod compress;
pub(crate) mod edns;
pub(crate) mod encode;
pub(crate) mod flags;
pub(crate) mod framing;
pub(crate) mod message;
pub(crate) mod name;
pub(crate) mod padding;
pub(crate) mod question;
pub(crate) mod response;
pub(crate) mod scan;
pub(crate) mod truncate;
