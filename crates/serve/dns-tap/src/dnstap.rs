//! Sends answers to a dnstap reader, as protobuf messages in bidirectional Frame Streams.
//!
//! Source: `dnstap.proto`, and the documentation of fstrm.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use herald_types::Transport;

use crate::answer::{Answer, is_authoritative};
use crate::outlet::Tail;

const CONTENT_TYPE: &[u8; 22] = b"protobuf:dnstap.Dnstap";

// The types of control frames.
const ACCEPT: u32 = 1;
const START: u32 = 2;
const READY: u32 = 4;

/// Maximum size of a control frame.
const MAX_CONTROL_BYTES: u32 = 512;

// The types of messages.
const AUTH_RESPONSE: u32 = 2;
const CLIENT_RESPONSE: u32 = 6;

/// How long a reader may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before connecting again, which doubles with each failure.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Encodes `Dnstap` messages, and reuses its memory for the next one.
#[derive(prost::Message)]
pub(crate) struct Encoder {
    #[prost(string, required, tag = "1")]
    identity: String,
    #[prost(message, required, tag = "14")]
    message: Message,
    /// 1 means that there is a `message`.
    #[prost(uint32, required, tag = "15")]
    kind: u32,
}

#[derive(prost::Message)]
struct Message {
    #[prost(uint32, required, tag = "1")]
    kind: u32,
    /// 1 for IPv4, and 2 for IPv6.
    #[prost(uint32, required, tag = "2")]
    family: u32,
    /// 1 for UDP, and 2 for TCP.
    #[prost(uint32, required, tag = "3")]
    protocol: u32,
    #[prost(bytes = "vec", required, tag = "4")]
    client_address: Vec<u8>,
    #[prost(uint32, required, tag = "6")]
    client_port: u32,
    #[prost(uint64, required, tag = "12")]
    seconds: u64,
    #[prost(fixed32, required, tag = "13")]
    nanoseconds: u32,
    #[prost(bytes = "vec", required, tag = "14")]
    response: Vec<u8>,
}

impl Encoder {
    /// Appends the data frame of `answer`.
    pub(crate) fn write(&mut self, identity: &str, answer: Answer<'_>, out: &mut Vec<u8>) {
        identity.clone_into(&mut self.identity);
        self.kind = 1;
        let message = &mut self.message;
        // An answer of a recursor has the flag RA, and not AA.
        let is_recursive = !is_authoritative(answer.message)
            && answer.message.get(3).is_some_and(|it| it & 0x80 != 0);
        message.kind = if is_recursive { CLIENT_RESPONSE } else { AUTH_RESPONSE };
        let client = answer.client.ip().to_canonical();
        match client {
            IpAddr::V4(ip) => ip.octets().as_slice().clone_into(&mut message.client_address),
            IpAddr::V6(ip) => ip.octets().as_slice().clone_into(&mut message.client_address),
        }
        message.family = 1 + u32::from(client.is_ipv6());
        message.protocol = 1 + u32::from(answer.transport == Transport::Tcp);
        message.client_port = answer.client.port().into();
        (message.seconds, message.nanoseconds) =
            (answer.time.as_secs(), answer.time.subsec_nanos());
        answer.message.clone_into(&mut message.response);
        out.extend(u32::try_from(self.encoded_len()).unwrap_or(u32::MAX).to_be_bytes());
        self.encode(out).expect("a vector grows as needed");
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Sends the frames of `tail` to the reader at `socket`, and connects again whenever that fails.
pub(crate) async fn send(mut tail: Tail, socket: String) {
    let mut backoff = MIN_BACKOFF;
    loop {
        let Err(error) = async {
            let mut stream = timeout(CONNECT_TIMEOUT, connect(&socket)).await??;
            tracing::info!("sending dnstap to {socket}");
            backoff = MIN_BACKOFF;
            forward(&mut tail, &mut stream).await
        }
        .await;
        // Log once per outage.
        if backoff == MIN_BACKOFF {
            tracing::warn!("cannot send dnstap to {socket}, will retry: {error}");
        }
        tokio::time::sleep(backoff).await;
        backoff = MAX_BACKOFF.min(2 * backoff);
    }
}

async fn connect(socket: &str) -> io::Result<Box<dyn Stream>> {
    let mut stream: Box<dyn Stream> = if socket.starts_with('/') {
        Box::new(UnixStream::connect(socket).await?)
    } else {
        Box::new(TcpStream::connect(socket).await?)
    };
    // Readers drop a writer that begins with START, as a file does.
    stream.write_all(&control_frame(READY)).await?;
    let [escape, length, kind] =
        [stream.read_u32().await?, stream.read_u32().await?, stream.read_u32().await?];
    if escape != 0 || kind != ACCEPT || !(4..=MAX_CONTROL_BYTES).contains(&length) {
        return Err(io::Error::other("the reader has not accepted the stream"));
    }
    stream.read_exact(&mut vec![0; length as usize - 4]).await?;
    stream.write_all(&control_frame(START)).await?;
    Ok(stream)
}

async fn forward(tail: &mut Tail, stream: &mut Box<dyn Stream>) -> io::Result<Infallible> {
    loop {
        let chunk = tokio::select! {
            chunk = tail.next() => chunk,
            // A reader sends nothing more. Noticing its end now saves the next chunk.
            _ = stream.read_u8() => return Err(io::Error::other("the reader has closed the connection")),
        };
        stream.write_all(&chunk.bytes).await.inspect_err(|_| tail.count_lost(chunk.answers))?;
    }
}

/// Returns a control frame: a length of 0, its true length, its type, and one field with the content type.
fn control_frame(kind: u32) -> Vec<u8> {
    [[0, 12 + 22, kind, 1, 22].map(u32::to_be_bytes).as_flattened(), CONTENT_TYPE].concat()
}

#[cfg(test)]
mod tests {
    use std::iter::once;

    use prometheus_client::metrics::counter::Counter;
    use tokio::net::{TcpListener, UnixListener};

    use herald_testkit::Directory;

    use super::*;
    use crate::fixtures::{FOUND, RECURSED, answer, response, unfiltered};
    use crate::outlet::Format;

    const READY_FRAME: &[u8] =
        b"\0\0\0\0\0\0\0\x22\0\0\0\x04\0\0\0\x01\0\0\0\x16protobuf:dnstap.Dnstap";
    const START_FRAME: &[u8] =
        b"\0\0\0\0\0\0\0\x22\0\0\0\x02\0\0\0\x01\0\0\0\x16protobuf:dnstap.Dnstap";

    fn frame(sent: Answer<'_>) -> Vec<u8> {
        let mut out = Vec::new();
        Encoder::default().write("n1", sent, &mut out);
        out
    }

    fn decoded(sent: Answer<'_>) -> Message {
        Encoder::decode(&frame(sent)[4..]).unwrap().message
    }

    async fn expect_bytes(stream: &mut impl Stream, expected: &[u8]) {
        let mut received = vec![0; expected.len()];
        stream.read_exact(&mut received).await.unwrap();
        assert_eq!(received, expected);
    }

    /// Reads READY, and replies with a control frame that has this escape, length and type.
    async fn reply(stream: &mut impl Stream, header: [u32; 3]) {
        expect_bytes(stream, READY_FRAME).await;
        let mut bytes = header.map(u32::to_be_bytes).concat();
        bytes.resize(bytes.len().max(8 + header[1] as usize), 0);
        stream.write_all(&bytes).await.unwrap();
    }

    #[test]
    fn frame_has_its_length_and_the_fields_of_dnstap() {
        let expected: &[&[u8]] = &[
            b"\0\0\0\x24",
            b"\x0a\x02n1",
            b"\x72\x1c",
            // AUTH_RESPONSE, INET and UDP.
            b"\x08\x02\x10\x01\x18\x01",
            // 10.0.0.1 and 5353.
            b"\x22\x04\x0a\0\0\x01\x30\xe9\x29",
            // One second, and 500,000,000 nanoseconds.
            b"\x60\x01\x6d\x00\x65\xcd\x1d",
            b"\x72\x04\0\0\x84\0",
            b"\x78\x01",
        ];
        assert_eq!(frame(answer(b"\0\0\x84\0")), expected.concat());
    }

    #[test]
    fn only_an_answer_of_a_recursor_is_a_client_response() {
        for (flags, kind) in [(RECURSED, 6), (FOUND, 2), (FOUND | RECURSED, 2), (0x8005, 2)] {
            assert_eq!(decoded(answer(&response(flags, "web"))).kind, kind, "{flags:#x}");
        }
    }

    #[test]
    fn family_and_protocol_follow_the_client() {
        for (address, family, address_bytes) in
            [("[fd00::1]:1", 2, 16), ("[::ffff:10.0.0.1]:1", 1, 4)]
        {
            let client = address.parse().unwrap();
            let message = decoded(Answer { client, transport: Transport::Tcp, ..answer(&[]) });
            assert_eq!(message.family, family);
            assert_eq!(message.client_address.len(), address_bytes);
            assert_eq!(message.protocol, 2);
        }
    }

    #[test]
    fn reused_encoder_appends_a_frame_without_traces_of_the_previous_one() {
        let message = response(RECURSED, "example.com");
        let long = Answer { client: "[fd00::1]:1".parse().unwrap(), ..answer(&message) };
        let mut encoder = Encoder::default();
        let mut out = Vec::new();
        encoder.write("n1", long, &mut out);
        encoder.write("n1", answer(&[]), &mut out);
        assert_eq!(out, [frame(long), frame(answer(&[]))].concat());
    }

    #[tokio::test]
    async fn reader_must_accept_with_a_control_frame_of_4_to_512_bytes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let refused = Some("the reader has not accepted the stream");
        for (header, expected) in [
            ([0, 4, 1], None),
            ([0, 512, 1], None),
            ([0, 3, 1], refused),
            ([0, 513, 1], refused),
            ([1, 4, 1], refused),
            ([0, 4, 5], refused),
        ] {
            let reader = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                reply(&mut stream, header).await;
                stream
            };
            let (connected, _stream) = tokio::join!(connect(&address), reader);
            let failure = connected.err().map(|error| error.to_string());
            assert_eq!(failure.as_deref(), expected, "{header:?}");
        }
    }

    #[tokio::test]
    async fn writer_connects_again_after_the_reader_has_closed() {
        let directory = Directory::new();
        let path = directory.0.join("dnstap");
        let listener = UnixListener::bind(&path).unwrap();
        let (outlet, tail) = unfiltered(Format::Dnstap("n1".into()));
        let reader = async {
            for name in ["web", "db"] {
                let (mut stream, _) = listener.accept().await.unwrap();
                reply(&mut stream, [0, 34, 1]).await;
                expect_bytes(&mut stream, START_FRAME).await;
                let message = response(FOUND, name);
                outlet.send(once(answer(&message)), 0, &Counter::default());
                expect_bytes(&mut stream, &frame(answer(&message))).await;
            }
        };
        tokio::select! {
            () = send(tail, path.display().to_string()) => panic!("the writer has ended"),
            read = timeout(Duration::from_secs(10), reader) => read.unwrap(),
        }
    }
}
