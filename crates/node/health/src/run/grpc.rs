//! The gRPC health protocol: one call of `grpc.health.v1.Health/Check`.

use h2::client::{ResponseFuture, SendRequest};
use hyper::body::Bytes;
use hyper::{HeaderMap, Request, StatusCode};
use prost::Message as _;

use herald_http_client::exchange::drive;

use super::dial::{DialError, parse_target};
use super::http2::{self, OpenError};
use super::tls::TlsOptions;
use super::{NoAnswer, RunContext, passing};
use crate::CheckResult;

const PATH: &str = "/grpc.health.v1.Health/Check";
/// Maximum size of a response. A normal one has seven bytes.
const MAX_RESPONSE_BYTES: usize = 4 * 1024;
/// Maximum length of a service name.
const MAX_NAME_BYTES: usize = 4 * 1024;

// The values of `HealthCheckResponse.ServingStatus`.
const UNKNOWN: u64 = 0;
const SERVING: u64 = 1;
const NOT_SERVING: u64 = 2;
const SERVICE_UNKNOWN: u64 = 3;

// Values of `grpc-status`.
const OK: &str = "0";
const NOT_FOUND: &str = "5";
const UNIMPLEMENTED: &str = "12";

/// Size of gRPC's message prefix: a compression flag and a 32-bit big-endian length.
const PREFIX_BYTES: usize = 5;
/// The compression flag of a message that is not compressed.
const UNCOMPRESSED: u8 = 0;

#[derive(prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(prost::Message)]
struct HealthCheckResponse {
    /// A `ServingStatus`, as a number so that an unknown one can be reported.
    #[prost(uint64, tag = "1")]
    status: u64,
}

/// The gRPC check of `target` is critical.
#[derive(Debug, thiserror::Error)]
#[error("gRPC check {target}: {source}")]
pub(super) struct GrpcError {
    target: String,
    source: CallError,
}

/// Why a call of the health service did not return `SERVING`.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("service name of {bytes} bytes, at most {MAX_NAME_BYTES}")]
    NameTooLong { bytes: usize },
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    #[error(transparent)]
    Http2(#[from] h2::Error),
    #[error(transparent)]
    NoAnswer(#[from] NoAnswer),
    #[error("the server responded with HTTP status {0}")]
    HttpStatus(StatusCode),
    #[error("unknown service")]
    NotFound,
    #[error("the server does not offer the health protocol")]
    Unimplemented,
    /// Any other `grpc-status`, with the server's message.
    #[error("code {code}: {message}")]
    GrpcStatus { code: String, message: String },
    #[error("the response exceeds {MAX_RESPONSE_BYTES} bytes")]
    ResponseTooLarge,
    #[error("the response is not a health status")]
    Malformed,
    /// The service has this serving status.
    #[error("the service is {}", describe_status(*.0))]
    NotServing(u64),
}

pub(super) async fn run(
    run: RunContext<'_>,
    target: &str,
    tls_options: Option<TlsOptions<'_>>,
) -> Result<CheckResult, GrpcError> {
    // Without a service name, the request queries the health of the whole server.
    let (address, service) = target.split_once('/').unwrap_or((target, ""));
    let check_error = |source| GrpcError { target: target.to_owned(), source };
    let open_error = |error| check_error(CallError::Open(error));
    let endpoint =
        parse_target(address).map_err(|cause| open_error(DialError::tcp(cause).into()))?;
    let opened = http2::open(run, &endpoint, tls_options).await;
    let (sender, connection) = opened.map_err(open_error)?;

    let scheme = if tls_options.is_some() { "https" } else { "http" };
    let call = call(sender, format!("{scheme}://{endpoint}{PATH}"), service);
    // An h2 request makes progress only while its connection is polled too, so `drive` polls both.
    match run.await_response(drive(call, connection)).await {
        Ok(Ok(SERVING)) => Ok(passing(format!("gRPC check {target}: success"))),
        Ok(Ok(status)) => Err(check_error(CallError::NotServing(status))),
        Ok(Err(error)) => Err(check_error(error)),
        Err(timeout) => Err(check_error(timeout.into())),
    }
}

/// Describes a serving status other than `SERVING`.
fn describe_status(status: u64) -> String {
    match status {
        UNKNOWN => "UNKNOWN".to_owned(),
        NOT_SERVING => "NOT_SERVING".to_owned(),
        SERVICE_UNKNOWN => "SERVICE_UNKNOWN".to_owned(),
        other => format!("in the unknown state {other}"),
    }
}

/// Calls the health service and returns the serving status.
async fn call(sender: SendRequest<Bytes>, url: String, service: &str) -> Result<u64, CallError> {
    let message = encode_request(service)?;
    // gRPC requires `te: trailers`, since the call's status arrives in trailers.
    let request = Request::post(url)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", concat!("herald/", env!("CARGO_PKG_VERSION")))
        .body(())?;

    let mut sender = sender.ready().await?;
    // The booleans are `end_of_stream`: the request ends with its message, not with its headers.
    let (response, mut body) = sender.send_request(request, false)?;
    body.send_data(message, true)?;
    read_response(response).await
}

async fn read_response(response: ResponseFuture) -> Result<u64, CallError> {
    let (head, mut body) = response.await?.into_parts();
    let status = head.status;
    if status != StatusCode::OK {
        return Err(CallError::HttpStatus(status));
    }
    // A response without a message may have its gRPC status in the headers instead of trailers.
    check_grpc_status(&head.headers)?;

    let mut bytes = Vec::new();
    while let Some(data) = body.data().await {
        let data = data?;
        if bytes.len() + data.len() > MAX_RESPONSE_BYTES {
            return Err(CallError::ResponseTooLarge);
        }
        bytes.extend_from_slice(&data);
        // Let the server send more. This fails only when releasing more than was received.
        drop(body.flow_control().release_capacity(data.len()));
    }
    if let Some(trailers) = body.trailers().await? {
        check_grpc_status(&trailers)?;
    }
    decode_serving_status(&bytes).ok_or(CallError::Malformed)
}

/// Fails if `headers` contain a `grpc-status` other than OK.
fn check_grpc_status(headers: &HeaderMap) -> Result<(), CallError> {
    let header_text = |name| {
        let value = headers.get(name).map(hyper::header::HeaderValue::as_bytes);
        String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
    };
    match header_text("grpc-status").as_str() {
        // An empty text means that `headers` have no status.
        "" | OK => Ok(()),
        NOT_FOUND => Err(CallError::NotFound),
        UNIMPLEMENTED => Err(CallError::Unimplemented),
        code => Err(CallError::GrpcStatus {
            code: code.to_owned(),
            message: header_text("grpc-message"),
        }),
    }
}

/// Encodes `HealthCheckRequest { service }` with the gRPC prefix.
fn encode_request(service: &str) -> Result<Bytes, CallError> {
    let bytes = service.len();
    if bytes > MAX_NAME_BYTES {
        return Err(CallError::NameTooLong { bytes });
    }

    let message = HealthCheckRequest { service: service.to_owned() }.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap_or_default();
    let mut framed = vec![UNCOMPRESSED];
    framed.extend_from_slice(&length.to_be_bytes());
    framed.extend_from_slice(&message);
    Ok(framed.into())
}

/// Decodes `HealthCheckResponse.status`, skipping unknown fields. Returns `None` if the message is
/// malformed.
fn decode_serving_status(bytes: &[u8]) -> Option<u64> {
    let (&[compression, length @ ..], message) = bytes.split_first_chunk::<PREFIX_BYTES>()?;
    // The request did not offer compression.
    if compression != UNCOMPRESSED {
        return None;
    }
    if usize::try_from(u32::from_be_bytes(length)).ok()? != message.len() {
        return None;
    }

    let response = HealthCheckResponse::decode(message).ok()?;
    Some(response.status)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_request_names_the_service() {
        // The five-byte prefix ends with the message length. The message is the field key 0x0a, the
        // length of the name, and the name.
        assert_eq!(&*encode_request("").unwrap(), [0, 0, 0, 0, 0]);
        assert_eq!(&*encode_request("web").unwrap(), [0, 0, 0, 0, 5, 0x0a, 3, b'w', b'e', b'b']);
        // The length 200 takes two bytes as a varint: 0xc8, 1.
        let long = encode_request(&"x".repeat(200)).unwrap();
        assert_eq!(long.get(..8), Some(&[0, 0, 0, 0, 203, 0x0a, 0xc8, 1][..]));
        let too_long = encode_request(&"x".repeat(5_000));
        assert!(matches!(too_long, Err(CallError::NameTooLong { bytes: 5_000 })));
    }

    #[test]
    fn status_decoding_skips_unknown_fields() {
        // After the five-byte prefix, 8 is the key of the status field.
        assert_eq!(decode_serving_status(&[0, 0, 0, 0, 2, 8, 1]), Some(SERVING));
        // A missing field means the default, UNKNOWN.
        assert_eq!(decode_serving_status(&[0, 0, 0, 0, 0]), Some(UNKNOWN));
        // Unknown fields 2 (a string) and 3 (a varint) precede the status.
        let with_unknown_fields = [0, 0, 0, 0, 7, 0x12, 1, b'x', 0x18, 5, 8, 2];
        assert_eq!(decode_serving_status(&with_unknown_fields), Some(NOT_SERVING));
        // In order: no prefix, a compressed message, a wrong length, a key without a value, a field
        // longer than the message, and an invalid wire type.
        for bad in [
            &[][..],
            &[1, 0, 0, 0, 2, 8, 1],
            &[0, 0, 0, 0, 3, 8, 1],
            &[0, 0, 0, 0, 1, 8],
            &[0, 0, 0, 0, 2, 0x12, 9],
            &[0, 0, 0, 0, 2, 0x0f, 1],
        ] {
            assert_eq!(decode_serving_status(bad), None, "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode_serving_status(&bytes);
        }
    }
}
