//! Sends answers to a dnstap reader, as protobuf messages in bidirectional Frame Streams.
//!
//! Source: `dnstap.proto`, and the documentation of fstrm.

pub(crate) mod encoder;

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use herald_runtime::retry::{Backoff, Retry};
use herald_runtime::stream::IoStream;

use crate::tail::Tail;

const CONTENT_TYPE_BYTES: u32 = 22;
const CONTENT_TYPE: &[u8; CONTENT_TYPE_BYTES as usize] = b"protobuf:dnstap.Dnstap";

/// A control frame starts with this value, where a data frame starts with its length.
const ESCAPE: u32 = 0;

/// The type of the field of a control frame that holds the content type.
const CONTENT_TYPE_FIELD: u32 = 1;

// The types of control frames.
const ACCEPT: u32 = 1;
const START: u32 = 2;
const READY: u32 = 4;

/// Maximum size of a control frame.
const MAX_CONTROL_BYTES: u32 = 512;

/// How long a reader may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The delays before connecting again.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Sends the frames of `tail` to the reader at `socket`, and connects again whenever that fails.
pub(crate) async fn send(mut tail: Tail, socket: String) {
    let mut retry = Retry::new(BACKOFF);
    loop {
        let Err(error) = async {
            let mut stream = timeout(CONNECT_TIMEOUT, connect(&socket)).await??;
            tracing::info!("sending dnstap to {socket}");
            retry.reset();
            forward(&mut tail, &mut stream).await
        }
        .await;
        let log = || tracing::warn!("cannot send dnstap to {socket}, will retry: {error}");
        retry.failed(log).await;
    }
}

async fn connect(socket: &str) -> io::Result<Box<dyn IoStream>> {
    let mut stream: Box<dyn IoStream> = if socket.starts_with('/') {
        Box::new(UnixStream::connect(socket).await?)
    } else {
        Box::new(TcpStream::connect(socket).await?)
    };
    // The handshake is needed: readers disconnect a writer that begins with START, as a dnstap file
    // does.
    stream.write_all(&control_frame(READY)).await?;
    read_accept(&mut stream).await?;
    stream.write_all(&control_frame(START)).await?;
    Ok(stream)
}

/// Reads a control frame, which must be ACCEPT.
async fn read_accept(stream: &mut Box<dyn IoStream>) -> io::Result<()> {
    let escape = stream.read_u32().await?;
    let length = stream.read_u32().await?;
    let kind = stream.read_u32().await?;
    if escape != ESCAPE || kind != ACCEPT || !(4..=MAX_CONTROL_BYTES).contains(&length) {
        return Err(io::Error::other("the reader has not accepted the stream"));
    }
    // The length includes the 4 bytes of the type. The fields after it are ignored.
    let mut fields = vec![0; length as usize - 4];
    stream.read_exact(&mut fields).await?;
    Ok(())
}

/// Writes the chunks of `tail` to `stream` until the connection fails.
async fn forward(tail: &mut Tail, stream: &mut Box<dyn IoStream>) -> io::Result<Infallible> {
    loop {
        let chunk = tokio::select! {
            chunk = tail.next() => chunk,
            // A reader sends nothing after ACCEPT, so this read ends when the connection closes.
            // Noticing that now keeps the next chunk from being lost.
            _ = stream.read_u8() => return Err(io::Error::other("the reader has closed the connection")),
        };
        if let Err(error) = stream.write_all(&chunk.bytes).await {
            tail.count_lost(chunk.answers);
            return Err(error);
        }
    }
}

/// Returns a control frame with one field, the content type.
fn control_frame(kind: u32) -> Vec<u8> {
    // The length covers the three 4-byte words that follow it, and the content type.
    let length = 3 * 4 + CONTENT_TYPE_BYTES;
    let words = [ESCAPE, length, kind, CONTENT_TYPE_FIELD, CONTENT_TYPE_BYTES];
    let mut frame = words.map(u32::to_be_bytes).concat();
    frame.extend_from_slice(CONTENT_TYPE);
    frame
}

#[cfg(test)]
mod tests {
    use std::iter::once;

    use prometheus_client::metrics::counter::Counter;
    use tokio::net::{TcpListener, UnixListener};

    use herald_testkit::Directory;

    use super::*;
    use crate::fixtures::{FOUND, answer, frame, response, unfiltered};
    use crate::outlet::Format;

    const READY_FRAME: &[u8] =
        b"\0\0\0\0\0\0\0\x22\0\0\0\x04\0\0\0\x01\0\0\0\x16protobuf:dnstap.Dnstap";
    const START_FRAME: &[u8] =
        b"\0\0\0\0\0\0\0\x22\0\0\0\x02\0\0\0\x01\0\0\0\x16protobuf:dnstap.Dnstap";

    async fn expect_bytes(stream: &mut impl IoStream, expected: &[u8]) {
        let mut received = vec![0; expected.len()];
        stream.read_exact(&mut received).await.unwrap();
        assert_eq!(received, expected);
    }

    /// Reads READY, and replies with a control frame that has this escape, length and type.
    async fn reply(stream: &mut impl IoStream, header: [u32; 3]) {
        expect_bytes(stream, READY_FRAME).await;
        let mut bytes = header.map(u32::to_be_bytes).concat();
        // Pad the frame to its stated length, which excludes the 8 bytes of escape and length.
        bytes.resize(bytes.len().max(8 + header[1] as usize), 0);
        stream.write_all(&bytes).await.unwrap();
    }

    #[tokio::test]
    async fn reader_must_accept_with_a_control_frame_of_4_to_512_bytes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let refused = Some("the reader has not accepted the stream");
        // Each header is an escape, a length and a type. The type 1 is ACCEPT.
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
                reply(&mut stream, [ESCAPE, 34, ACCEPT]).await;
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
