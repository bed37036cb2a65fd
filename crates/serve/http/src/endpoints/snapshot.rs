//! `/v1/snapshot`: backups of the replicated state. Both directions stream.

use std::io;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use futures_util::TryStreamExt as _;
use tokio_util::io::{ReaderStream, StreamReader};

use crate::error::{ApiError, ApiResult};
use crate::extract::Call;
use crate::read_headers::set_read_headers;
use crate::routes::Routes;

/// Size of the chunks in which a backup is sent.
const CHUNK_BYTES: usize = 64 * 1024;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes.methods("/v1/snapshot", get(save).put(restore), "OPTIONS,GET,PUT")
}

/// `GET /v1/snapshot?dc&stale`: Returns a backup of the catalog, keys, sessions, prepared queries and
/// ACLs.
///
/// The response is a gzipped tar file that includes every token. A transfer that fails just ends, so
/// verify the file, as `herald snapshot save` does.
///
/// Answer: bytes.
///
/// # Errors
/// 429: the server is saving four snapshots already. 500: there is no leader.
async fn save(call: Call) -> ApiResult<Response> {
    let (meta, archive) =
        call.app.api.save_snapshot(&call.context).await.map_err(ApiError::from_read)?;
    let body = Body::from_stream(ReaderStream::with_capacity(archive, CHUNK_BYTES));
    let mut response = ([(CONTENT_TYPE, "application/x-gzip")], body).into_response();
    let consistency = Some(call.context.consistency);
    set_read_headers(response.headers_mut(), &call.app, meta, consistency);
    Ok(response)
}

/// `PUT /v1/snapshot?dc`: Replaces the replicated state with a backup.
///
/// The leader checks every record first. Nodes that have an agent keep their current services and
/// checks. Indexes keep rising, and every blocking query returns, except one for an unchanged key.
///
/// Body: bytes.
///
/// # Errors
/// 429: another restore is in progress. 500: the archive is damaged, foreign or too new, or there is
/// no leader; nothing changed, unless the message says that the outcome is unknown.
async fn restore(call: Call, body: Body) -> ApiResult<()> {
    let mut upload = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    Ok(call.app.api.restore_snapshot(&call.context, &mut upload).await?)
}
