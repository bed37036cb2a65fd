//! The part of gRPC that a server needs for one request and a stream of responses.
//!
//! Source: "gRPC over HTTP2".

use std::future::poll_fn;

use bytes::{BufMut as _, Bytes};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;

use herald_api::MethodError;

use crate::{MAX_REQUEST_BYTES, REQUEST_TIMEOUT};

/// The size of what precedes a message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;

/// The characters that `grpc-message` escapes.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// Why a stream ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Cancelled = 1,
    /// Agents look for the messages of access control under this code.
    Unknown = 2,
    InvalidArgument = 3,
    ResourceExhausted = 8,
    /// The agent forgets its instances and subscribes again at once. Any other code is an error to it.
    Aborted = 10,
    Unimplemented = 12,
    Unavailable = 14,
}

/// The end of a stream.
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
        Self::new(if error.is_denied() { Code::Unknown } else { Code::Unavailable }, error)
    }
}

impl From<h2::Error> for Status {
    fn from(error: h2::Error) -> Self {
        Self::new(Code::Cancelled, error)
    }
}

/// Appends a message with its prefix.
pub(crate) fn frame(message: &impl Message, out: &mut Vec<u8>) {
    out.put_u8(0);
    out.put_u32(message.encoded_len().try_into().unwrap_or(u32::MAX));
    message.encode(out).expect("a vector grows as needed");
}

/// Reads the only message of a request.
pub(crate) async fn read_request<T: Message + Default>(mut body: RecvStream) -> Result<T, Status> {
    let read = async {
        let mut bytes = Vec::new();
        while let Some(data) = body.data().await.transpose()? {
            // The window is larger than a request may be, so a sender needs no more of it. This gives the
            // bytes back to the connection's window.
            body.flow_control().release_capacity(data.len())?;
            bytes.extend(data);
            if bytes.len() > MAX_REQUEST_BYTES.into() {
                return Err(invalid("is too large"));
            }
        }
        Ok(bytes)
    };
    let bytes = tokio::time::timeout(REQUEST_TIMEOUT, read)
        .await
        .map_err(|_| invalid("did not arrive in time"))??;
    unframe(&bytes)
}

/// Decodes a request's body, which is one message with its prefix.
pub(crate) fn unframe<T: Message + Default>(body: &[u8]) -> Result<T, Status> {
    match body.split_at_checked(PREFIX_BYTES) {
        Some(([0, ..], message)) => T::decode(message).map_err(|_| invalid("is malformed")),
        _ => Err(invalid("is compressed or incomplete")),
    }
}

fn invalid(reason: &str) -> Status {
    Status::new(Code::InvalidArgument, format!("the request {reason}"))
}

/// The sending side of a stream.
pub(crate) enum Responder {
    /// Nothing has been sent.
    Idle(SendResponse<Bytes>),
    Open(SendStream<Bytes>),
}

impl Responder {
    pub(crate) fn new(respond: SendResponse<Bytes>) -> Self {
        Self::Idle(respond)
    }

    /// Sends whole messages, once the peer has taken the previous ones. So a peer that does not read
    /// holds at most one such buffer, which it usually shares with others.
    pub(crate) async fn send(&mut self, messages: Bytes) -> Result<(), Status> {
        if let Self::Idle(respond) = self {
            *self = Self::Open(respond.send_response(response(HeaderMap::new()), false)?);
        }
        self.ready().await?;
        if let Self::Open(stream) = self {
            stream.send_data(messages, false)?;
        }
        Ok(())
    }

    /// Waits until the peer has taken all messages, and can take more.
    pub(crate) async fn ready(&mut self) -> Result<(), Status> {
        if let Self::Open(stream) = self {
            stream.reserve_capacity(1);
            while stream.capacity() == 0 {
                let capacity = poll_fn(|context| stream.poll_capacity(context)).await;
                capacity.ok_or_else(|| Status::new(Code::Cancelled, "the stream is closed"))??;
            }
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
        // An error means that the peer has gone.
        drop(match self {
            Self::Idle(mut respond) => respond.send_response(response(trailers), true).map(drop),
            Self::Open(mut stream) => stream.send_trailers(trailers),
        });
    }
}

fn response(mut headers: HeaderMap) -> Response<()> {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut response = Response::new(());
    *response.headers_mut() = headers;
    response
}
