//! The part of gRPC that a server needs for one request and a stream of responses.
//!
//! Source: "gRPC over HTTP2".

use std::future::poll_fn;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;

use herald_api::MethodError;

/// How long a peer may take for the HTTP/2 preface, and for each request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a request's headers, and of its message.
pub(crate) const MAX_REQUEST_BYTES: u16 = 8_192;

/// The size of a message's prefix: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;
/// The flag of a message that is not compressed.
const UNCOMPRESSED: u8 = 0;

/// The characters that `grpc-message` escapes.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// Why a stream ends: the gRPC status codes that herald uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Cancelled = 1,
    /// The code of ACL denials, because Consul agents look for the denial messages only under this
    /// code.
    Unknown = 2,
    InvalidArgument = 3,
    ResourceExhausted = 8,
    /// The agent forgets its instances and subscribes again at once. The agent treats any other
    /// code as an error.
    Aborted = 10,
    Unimplemented = 12,
    Unavailable = 14,
}

/// The code and the message with which a stream ends.
#[derive(Clone, Debug)]
pub(crate) struct Status {
    pub(crate) code: Code,
    message: Box<str>,
}

impl Status {
    pub(crate) fn new(code: Code, message: impl std::fmt::Display) -> Self {
        Self { code, message: message.to_string().into() }
    }
}

impl From<MethodError> for Status {
    fn from(error: MethodError) -> Self {
        let code = if error.is_denied() { Code::Unknown } else { Code::Unavailable };
        Self::new(code, error)
    }
}

impl From<h2::Error> for Status {
    fn from(error: h2::Error) -> Self {
        Self::new(Code::Cancelled, error)
    }
}

/// Appends a message with its prefix.
pub(crate) fn frame(message: &impl Message, out: &mut Vec<u8>) {
    out.put_u8(UNCOMPRESSED);
    out.put_u32(message.encoded_len().try_into().unwrap_or(u32::MAX));
    message.encode(out).expect("a vector grows as needed");
}

/// Reads the only message of a request.
pub(crate) async fn read_request<T: Message + Default>(body: RecvStream) -> Result<T, Status> {
    let Ok(read) = tokio::time::timeout(REQUEST_TIMEOUT, read_body(body)).await else {
        return Err(invalid("did not arrive in time"));
    };
    unframe(&read?)
}

async fn read_body(mut body: RecvStream) -> Result<Vec<u8>, Status> {
    let mut bytes = Vec::new();
    while let Some(received) = body.data().await {
        let data = received?;
        // Return the bytes to the flow-control window that all streams of the connection share.
        // This stream's own window is larger than any valid request anyway.
        body.flow_control().release_capacity(data.len())?;
        bytes.extend(data);
        if bytes.len() > usize::from(MAX_REQUEST_BYTES) {
            return Err(invalid("is too large"));
        }
    }
    Ok(bytes)
}

/// Decodes a request's body, which is one message with its prefix.
pub(crate) fn unframe<T: Message + Default>(body: &[u8]) -> Result<T, Status> {
    let Some(([UNCOMPRESSED, length @ ..], message)) = body.split_first_chunk::<PREFIX_BYTES>()
    else {
        return Err(invalid("is compressed or incomplete"));
    };
    // Compare the length with the prefix: decoding alone would accept a message that is cut between
    // two fields.
    if u32::try_from(message.len()) != Ok(u32::from_be_bytes(*length)) {
        return Err(invalid("is malformed"));
    }
    T::decode(message).map_err(|_| invalid("is malformed"))
}

fn invalid(reason: &str) -> Status {
    Status::new(Code::InvalidArgument, format!("the request {reason}"))
}

/// The sending side of a stream.
pub(crate) enum Responder {
    /// Nothing has been sent.
    Idle(SendResponse<Bytes>),
    /// The headers have been sent.
    Open(SendStream<Bytes>),
}

impl Responder {
    pub(crate) fn new(respond: SendResponse<Bytes>) -> Self {
        Self::Idle(respond)
    }

    /// Sends whole messages, once the peer has taken the previous ones. A peer that does not read
    /// thus keeps at most one such buffer in memory, and that buffer is usually shared with other
    /// subscribers.
    pub(crate) async fn send(&mut self, messages: Bytes) -> Result<(), Status> {
        let end_of_stream = false;
        if let Self::Idle(respond) = self {
            let stream = respond.send_response(response(HeaderMap::new()), end_of_stream)?;
            *self = Self::Open(stream);
        }
        self.ready().await?;
        if let Self::Open(stream) = self {
            stream.send_data(messages, end_of_stream)?;
        }
        Ok(())
    }

    /// Waits until the peer has taken all messages, and can take more.
    pub(crate) async fn ready(&mut self) -> Result<(), Status> {
        let Self::Open(stream) = self else {
            return Ok(());
        };
        // Wait for capacity for one more byte. The stream has spare capacity only once the data
        // that it has buffered is sent.
        stream.reserve_capacity(1);
        while stream.capacity() == 0 {
            let Some(result) = poll_fn(|context| stream.poll_capacity(context)).await else {
                return Err(Status::new(Code::Cancelled, "the stream is closed"));
            };
            result?;
        }
        Ok(())
    }

    /// Waits until the peer resets the stream or the connection ends.
    pub(crate) async fn closed(&mut self) -> Status {
        let reset = poll_fn(|context| match self {
            Self::Idle(respond) => respond.poll_reset(context),
            Self::Open(stream) => stream.poll_reset(context),
        });
        drop(reset.await);
        Status::new(Code::Cancelled, "")
    }

    /// Ends the stream.
    pub(crate) fn finish(self, status: &Status) {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from(status.code as u16));
        if let Ok(message) = utf8_percent_encode(&status.message, ESCAPED).to_string().parse() {
            trailers.insert("grpc-message", message);
        }

        let sent = match self {
            // A response without messages has the status in its headers, which end the stream
            // (`true`).
            Self::Idle(mut respond) => respond.send_response(response(trailers), true).map(drop),
            Self::Open(mut stream) => stream.send_trailers(trailers),
        };
        // An error means that the peer has gone.
        drop(sent);
    }
}

fn response(mut headers: HeaderMap) -> Response<()> {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut response = Response::new(());
    *response.headers_mut() = headers;
    response
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, proptest};
    use tokio::time::timeout;

    use herald_api::AccessDenied;
    use herald_runtime::clock;

    use super::*;
    use crate::fixtures::{open_call, read_to_end};
    use crate::messages::SubscribeRequest;

    /// A request with its five-byte prefix: the topic 1 (two bytes) and the key `web`.
    const WEB: &[u8] = b"\0\0\0\0\x07\x08\x01\x12\x03web";

    /// Sends a request's body in `parts`, and reads it as the server.
    async fn read_parts(parts: &[&[u8]]) -> Result<SubscribeRequest, Status> {
        let mut call = open_call().await;
        for part in parts {
            call.client_request.send_data(Bytes::copy_from_slice(part), false).unwrap();
        }
        call.client_request.send_data(Bytes::new(), true).unwrap();
        read_request(call.body).await
    }

    fn assert_invalid(read: Result<SubscribeRequest, Status>, message: &str) {
        let status = read.unwrap_err();
        assert_eq!(status.code, Code::InvalidArgument);
        assert_eq!(&*status.message, message);
    }

    #[test]
    fn frame_is_appended_with_no_compression_and_its_length() {
        let request =
            SubscribeRequest { topic: 1, key: "web".into(), ..SubscribeRequest::default() };
        // The 9 stands for earlier content of the buffer, which must be kept.
        let mut out = vec![9];
        frame(&request, &mut out);
        assert_eq!(out, [&[9][..], WEB].concat());
    }

    #[test]
    fn compressed_message_and_incomplete_prefix_are_refused() {
        for body in [&b""[..], b"\0\0\0\0", b"\x01\0\0\0\0"] {
            assert_invalid(unframe(body), "the request is compressed or incomplete");
        }
        // A complete prefix with the length 0 is a valid, empty message.
        assert!(unframe::<SubscribeRequest>(&[0; 5]).is_ok());
    }

    #[test]
    fn cut_message_and_invalid_text_are_malformed() {
        // The second body has the key 0xff, which is not UTF-8.
        for body in [&WEB[..WEB.len() - 1], b"\0\0\0\0\x03\x12\x01\xff"] {
            assert_invalid(unframe(body), "the request is malformed");
        }
    }

    #[test]
    fn message_must_have_the_length_in_its_prefix() {
        let without_key = &WEB[..PREFIX_BYTES + 2];
        let with_another_topic = [WEB, &b"\x08\x02"[..]].concat();
        for body in [without_key, with_another_topic.as_slice()] {
            assert_invalid(unframe(body), "the request is malformed");
        }
    }

    #[test]
    fn denial_has_the_code_unknown_and_any_other_error_unavailable() {
        let denied = Status::from(MethodError::Denied(AccessDenied::UnknownToken));
        assert_eq!(denied.code as u8, 2);
        assert_eq!(&*denied.message, "ACL not found");
        assert_eq!(Status::from(MethodError::NoPathToDatacenter).code as u8, 14);
    }

    #[tokio::test]
    async fn request_may_arrive_in_parts() {
        // Split once within the prefix, and once within the message.
        let request = read_parts(&[&WEB[..3], &WEB[3..9], &WEB[9..]]).await.unwrap();
        assert_eq!(request.key, "web");
    }

    #[tokio::test]
    async fn request_has_at_most_8192_bytes() {
        let body = |bytes: usize| {
            // The key's tag and length take three bytes.
            let key = "a".repeat(bytes - PREFIX_BYTES - 3);
            let mut out = Vec::new();
            frame(&SubscribeRequest { key, ..SubscribeRequest::default() }, &mut out);
            out
        };
        assert!(read_parts(&[&body(8_192)]).await.is_ok());
        assert_invalid(read_parts(&[&body(8_193)]).await, "the request is too large");
    }

    #[tokio::test(start_paused = true)]
    async fn request_must_end_within_ten_seconds() {
        let call = open_call().await;
        let started = clock::now();
        assert_invalid(read_request(call.body).await, "the request did not arrive in time");
        assert_eq!((clock::now() - started).as_secs(), 10);
    }

    #[tokio::test]
    async fn request_that_the_peer_resets_is_cancelled() {
        let mut call = open_call().await;
        call.client_request.send_reset(h2::Reason::CANCEL);
        let status = read_request::<SubscribeRequest>(call.body).await.unwrap_err();
        assert_eq!(status.code, Code::Cancelled);
    }

    #[tokio::test]
    async fn status_before_any_message_is_in_the_headers_and_escaped() {
        let call = open_call().await;
        call.responder.finish(&Status::new(Code::Unimplemented, "100% ä\n"));

        let response = call.client_response.await.unwrap();
        assert_eq!(response.headers()["content-type"], "application/grpc");
        assert_eq!(response.headers()["grpc-status"], "12");
        assert_eq!(response.headers()["grpc-message"], "100%25 %C3%A4%0A");
    }

    #[tokio::test]
    async fn status_after_messages_is_in_the_trailers() {
        let mut call = open_call().await;
        for message in ["one", "two"] {
            call.responder.send(message.into()).await.unwrap();
        }
        call.responder.finish(&Status::new(Code::Aborted, "again"));

        let mut response = call.client_response.await.unwrap();
        assert!(!response.headers().contains_key("grpc-status"));
        assert_eq!(read_to_end(response.body_mut()).await, b"onetwo");
        let trailers = response.body_mut().trailers().await.unwrap().unwrap();
        assert_eq!(trailers["grpc-status"], "10");
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_more_is_queued_for_a_peer_that_does_not_read() {
        let mut call = open_call().await;
        // This exceeds the initial window of 65,535 bytes (RFC 9113 §6.9.2).
        call.responder.send(vec![0; 70_000].into()).await.unwrap();
        let next = call.responder.send(Bytes::from_static(b"next"));
        assert!(timeout(Duration::from_secs(60), next).await.is_err());
    }

    proptest! {
        #[test]
        fn framed_request_is_read_back(token in any::<String>(), index in any::<u64>()) {
            let request = SubscribeRequest { token, index, ..SubscribeRequest::default() };
            let mut body = Vec::new();
            frame(&request, &mut body);
            assert_eq!(unframe::<SubscribeRequest>(&body).unwrap(), request);
        }
    }
}
