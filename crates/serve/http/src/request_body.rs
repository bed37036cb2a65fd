//! Decodes request bodies that have been read.

use herald_document::{self as document, Decoded, Dialect, Fields, Node, Problem};

use crate::error::ApiResult;

/// A type that can be decoded from a request body.
pub(crate) trait ApiBody: Sized {
    /// Whether unknown fields are rejected or ignored.
    const DIALECT: Dialect;

    /// The function that builds the value from the known fields of the body.
    const READER: fn(&mut Fields<'_>) -> Self;
}

/// An undecoded request body, read within the body limits.
#[derive(Debug)]
pub(crate) struct RawBody(pub(crate) Vec<u8>);

/// Decodes a body. If an unknown field was ignored, the result also has that field's path, such as
/// `Service.Prot`.
///
/// # Errors
/// As `decode_body`.
pub(crate) fn decode_body_with_unknown<T: ApiBody>(bytes: &[u8]) -> ApiResult<Decoded<T>> {
    let body = document::json::parse_body(bytes)?;
    Ok(read_body(body)?)
}

/// Like [`decode_body_with_unknown`], for a body that is already parsed.
pub(crate) fn read_body<T: ApiBody>(body: Node) -> Result<Decoded<T>, Problem> {
    // Only the first error is reported.
    document::read(body, T::DIALECT, T::READER).map_err(|mut problems| problems.remove(0))
}
