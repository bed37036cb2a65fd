//! Tests in which herald's yamux implementation runs at both ends of a connection. Each end is
//! called a mux.

use proptest::prelude::*;
use tokio::io::{ReadHalf, WriteHalf, split};

use super::*;
use crate::yamux::serve;

/// Two muxes joined by an in-memory connection. One opens streams, and the other accepts them.
struct Pair {
    opener: Opener,
    opened: mpsc::Receiver<Stream>,
    tasks: Tasks,
}

impl Pair {
    /// Starts both muxes on a connection that buffers `connection_bytes` bytes in each direction.
    fn start(connection_bytes: usize) -> Self {
        let (near, far) = duplex(connection_bytes);
        let tasks = Tasks::new();
        let (sender, opened) = mpsc::channel(1_000);
        tasks.spawn(async move {
            let accept = move |stream| sender.try_send(stream).unwrap();
            let settings = Settings { max_streams: 1_000, ..settings() };
            let _ = serve(far, settings, accept).await;
        });
        Self { opener: Opener::start(near, settings(), &tasks), opened, tasks }
    }

    /// Opens a stream and returns both ends.
    async fn open(&mut self) -> (Stream, Stream) {
        let mut near = self.opener.open().unwrap();
        // The far end learns of a stream only with its first byte.
        near.write_all(b"!").await.unwrap();
        let mut far = self.opened.recv().await.unwrap();
        far.read_u8().await.unwrap();
        (near, far)
    }
}

/// Returns test data that varies with the seed and the position.
fn test_data(seed: usize, length: usize) -> Vec<u8> {
    let byte_at = |position: usize| (position * 31 + position / 251 + seed * 17) % 256;
    (0..length).map(|position| u8::try_from(byte_at(position)).unwrap()).collect()
}

/// Writes the data in chunks of `chunk_bytes`, then shuts the stream down.
async fn write_all(mut half: WriteHalf<Stream>, bytes: Vec<u8>, chunk_bytes: usize) {
    for chunk in bytes.chunks(chunk_bytes) {
        half.write_all(chunk).await.unwrap();
    }
    half.shutdown().await.unwrap();
}

/// Reads to the end of the stream, at most `chunk_bytes` at a time.
async fn read_all(mut half: ReadHalf<Stream>, chunk_bytes: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut part = vec![0; chunk_bytes];
    loop {
        match half.read(&mut part).await.unwrap() {
            0 => return bytes,
            length => bytes.extend(&part[..length]),
        }
    }
}

/// Opens one stream for each entry of `lengths`, and concurrently sends that many bytes in both
/// directions, in chunks of `chunk_bytes`. Asserts that all data arrives intact. Meanwhile,
/// `unread` further streams are written to but never read.
async fn exchange(connection_bytes: usize, lengths: &[usize], chunk_bytes: usize, unread: usize) {
    let mut pair = Pair::start(connection_bytes);
    let mut unread_streams = Vec::new();
    for _ in 0..unread {
        let (mut near, far) = pair.open().await;
        pair.tasks.spawn(async move {
            // This write blocks once the window is full.
            let _ = near.write_all(&vec![9; 1_000_000]).await;
        });
        unread_streams.push(far);
    }

    let mut readers = Vec::new();
    for (index, length) in lengths.iter().enumerate() {
        let (near, far) = pair.open().await;
        let near_seed = 2 * index;
        let far_seed = 2 * index + 1;
        for (stream, own_seed, peer_seed) in
            [(near, near_seed, far_seed), (far, far_seed, near_seed)]
        {
            let (read, write) = split(stream);
            pair.tasks.spawn(write_all(write, test_data(own_seed, *length), chunk_bytes));
            let (result, reader) = oneshot::channel();
            pair.tasks.spawn(async move {
                let _ = result.send(read_all(read, chunk_bytes).await);
            });
            // Each end receives the data of the opposite end.
            readers.push((peer_seed, *length, reader));
        }
    }

    for (seed, length, reader) in readers {
        assert!(reader.await.unwrap() == test_data(seed, length), "{seed} {length}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn all_bytes_arrive_in_order(
        connection_bytes in 1_usize..40_000,
        lengths in prop::collection::vec(0_usize..40_000, 1..12),
        chunk_bytes in 1_usize..30_000,
    ) {
        // Limit the length when chunks are tiny, or the test would be slow.
        let slow = connection_bytes.min(chunk_bytes) < 64;
        let limit = if slow { 400 } else { 40_000 };
        let lengths: Vec<usize> = lengths.into_iter().map(|length| length.min(limit)).collect();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        let unread = 0;
        runtime.block_on(exchange(connection_bytes, &lengths, chunk_bytes, unread));
    }
}

#[tokio::test]
async fn unread_streams_do_not_block_others() {
    let connection_bytes = 10_000;
    let lengths = [1_000_000, 500_000, 0, 1];
    let chunk_bytes = 16_384;
    let unread = 5;
    exchange(connection_bytes, &lengths, chunk_bytes, unread).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn muxes_work_across_threads() {
    let connection_bytes = 10_000;
    let lengths = [50_000; 100];
    let chunk_bytes = 3_000;
    let unread = 3;
    exchange(connection_bytes, &lengths, chunk_bytes, unread).await;
}

#[tokio::test(start_paused = true)]
async fn two_muxes_keep_each_other_alive() {
    let mut pair = Pair::start(1_024);
    let (mut near, mut far) = pair.open().await;
    tokio::time::sleep(Duration::from_secs(24 * 3_600)).await;
    near.write_all(b"still here").await.unwrap();
    let mut received = [0; 10];
    far.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"still here");
    assert!(!pair.opener.is_closed());
}
