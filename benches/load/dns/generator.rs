//! A generator of DNS queries over UDP that uses less CPU per query than the server does.
//!
//! Queries are sent in batches with UDP segmentation offload (`UDP_SEGMENT` in udp(7)), so that one
//! core can send more queries than another core can answer. Latency is measured from the start of
//! the send call to the kernel's receive timestamp on the response. It therefore excludes the time
//! for which a response waits until this program reads it.

use std::io::{IoSlice, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hickory_proto::rr::RecordType;
use nix::cmsg_space;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, MultiHeaders, RecvMsg, SockaddrStorage,
    recvmmsg, sendmsg, setsockopt, sockopt,
};
use nix::sys::time::TimeSpec;

use herald_runtime::clock::{monotonic, since_epoch};

use crate::stats::{Latencies, per_second};
use crate::time::scaled;

/// Number of distinct DNS message IDs.
const MESSAGE_IDS: usize = 65_536;
/// Number of sockets to send from. A response is matched to its query by socket and message ID, so
/// an ID must not be reused too soon. With this many sockets, the IDs take seconds to wrap around.
const SOCKETS: usize = 16;
/// Queries in one send.
const SEGMENTS: usize = 32;
/// Responses in one receive.
const BATCH: usize = 64;
/// Number of queries in flight while the saturation rate (the server's maximum responses per
/// second) is measured.
const SATURATION_WINDOW: usize = 1_024;
/// After this time without a response, the queries in flight count as lost.
const LOSS_TIMEOUT: Duration = Duration::from_millis(300);
/// After this time without a response, the measurement fails.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);
const RECEIVE_BUFFER_BYTES: usize = 16 << 20;
/// The RCODE of a successful response (RFC 1035 §4.1.1).
pub(crate) const NOERROR: u8 = 0;

/// Statistics of the queries sent and the responses received.
#[derive(Default)]
pub(crate) struct LoadStats {
    pub(crate) sent: usize,
    /// Responses whose RCODE is not NOERROR.
    pub(crate) errors: usize,
    pub(crate) latencies: Latencies,
    /// The longest time by which [`Generator::open_loop`] fell behind its sending schedule.
    pub(crate) max_lag: Duration,
}

impl LoadStats {
    pub(crate) fn responses(&self) -> usize {
        self.latencies.len()
    }
}

/// Repeatedly sends one question to one server. All methods block the thread.
pub(crate) struct Generator {
    clients: Vec<Client>,
    next_client: usize,
    /// [`SEGMENTS`] copies of the query, which the kernel sends as separate datagrams.
    datagram: Vec<u8>,
    /// The message headers for `recvmmsg`, each with space for a timestamp.
    headers: MultiHeaders<SockaddrStorage>,
    /// One buffer for each response of a batch. Without EDNS, a response has at most 512 bytes.
    buffers: Vec<[u8; 512]>,
}

/// One of the generator's sockets.
struct Client {
    socket: UdpSocket,
    next_id: u16,
    /// For each message ID, when it was last sent. The times count from the Unix epoch, as the
    /// kernel's receive timestamps do.
    sent_at: Vec<Duration>,
}

impl Generator {
    /// Opens the sockets. `question` is a name and a type, as in `web.service.consul SRV`.
    pub(crate) fn new(server: SocketAddr, question: &str) -> Result<Self> {
        let new_client = |_| {
            Ok(Client {
                socket: connect(server)?,
                next_id: 0,
                sent_at: vec![Duration::ZERO; MESSAGE_IDS],
            })
        };
        Ok(Self {
            clients: (0..SOCKETS).map(new_client).collect::<Result<_>>()?,
            next_client: 0,
            datagram: encode_query(question)?.repeat(SEGMENTS),
            headers: MultiHeaders::preallocate(BATCH, Some(cmsg_space!(TimeSpec))),
            buffers: vec![[0; 512]; BATCH],
        })
    }

    /// Measures the server's maximum responses per second.
    pub(crate) fn saturation_rate(&mut self, time: Duration) -> Result<f64> {
        let mut rate = 0.0;
        // Run twice, for half of the time each. The first run only warms up.
        for _ in 0..2 {
            let start = monotonic();
            let mut stats = self.closed_loop(time / 2, SATURATION_WINDOW)?;
            rate = per_second(stats.responses(), start.elapsed());
            self.drain(&mut stats);
        }
        Ok(rate)
    }

    /// Keeps `window` queries in flight for `time`, and at least until the first response.
    pub(crate) fn closed_loop(&mut self, time: Duration, window: usize) -> Result<LoadStats> {
        let start = monotonic();
        let mut stats = LoadStats::default();
        let mut in_flight = 0;
        let mut last_response = start;
        while start.elapsed() < time || stats.responses() == 0 {
            if in_flight + SEGMENTS <= window {
                self.send(&mut stats)?;
                in_flight += SEGMENTS;
            }

            let responses = self.receive(&mut stats);
            in_flight = in_flight.saturating_sub(responses);
            if responses > 0 {
                last_response = monotonic();
            } else if last_response.elapsed() > LOSS_TIMEOUT {
                let is_dead = last_response.elapsed() > scaled(SERVER_TIMEOUT);
                ensure!(!is_dead, "the DNS server does not respond");
                // Lost queries would otherwise fill the window permanently.
                in_flight = 0;
            }
        }
        Ok(stats)
    }

    /// Sends `rate` queries per second for `time`, regardless of responses. Sleeps between sends,
    /// so that other threads can use the core.
    pub(crate) fn open_loop(
        &mut self,
        rate: f64,
        time: Duration,
        stats: &mut LoadStats,
    ) -> Result<()> {
        let start = monotonic();
        for sends in 0.. {
            // `due` is the time of this send, measured from `start`.
            let due = Duration::from_secs_f64((sends * SEGMENTS) as f64 / rate).min(time);
            sleep(due.saturating_sub(start.elapsed()));
            if start.elapsed() >= time {
                break;
            }
            stats.max_lag = stats.max_lag.max(start.elapsed().saturating_sub(due));
            self.send(stats)?;
            // Receiving polls every socket, so do it only after every eighth send.
            if sends % 8 == 7 {
                self.receive(stats);
            }
        }
        self.receive(stats);
        Ok(())
    }

    /// Receives the responses that are still outstanding. Gives up once none has arrived for
    /// [`LOSS_TIMEOUT`].
    pub(crate) fn drain(&mut self, stats: &mut LoadStats) {
        let mut last_response = monotonic();
        while stats.responses() < stats.sent && last_response.elapsed() < LOSS_TIMEOUT {
            sleep(Duration::from_millis(5));
            if self.receive(stats) > 0 {
                last_response = monotonic();
            }
        }
    }

    /// Counts the responses that the kernel has dropped at the generator's own sockets.
    pub(crate) fn kernel_drops(&self) -> Result<usize> {
        // Parse the file by hand, because the procfs crate does not expose the `drops` column.
        let table = std::fs::read_to_string("/proc/net/udp")?;
        let mut drops = 0;
        for client in &self.clients {
            let inode = nix::sys::stat::fstat(&client.socket)?.st_ino.to_string();
            for line in table.lines() {
                // The last four columns are inode, references, pointer and drops.
                let columns: Vec<_> = line.split_whitespace().collect();
                if let [.., line_inode, _, _, count] = columns[..]
                    && line_inode == inode
                {
                    drops += count.parse::<usize>()?;
                }
            }
        }
        Ok(drops)
    }

    /// Sends [`SEGMENTS`] queries from the next socket.
    fn send(&mut self, stats: &mut LoadStats) -> Result<()> {
        let client = &mut self.clients[self.next_client];
        self.next_client = (self.next_client + 1) % SOCKETS;

        let first_id = usize::from(client.next_id);
        let length = self.datagram.len() / SEGMENTS;
        for query in self.datagram.chunks_exact_mut(length) {
            // The first two bytes are the message ID.
            query[..2].copy_from_slice(&client.next_id.to_be_bytes());
            client.next_id = client.next_id.wrapping_add(1);
        }

        let control = [ControlMessage::UdpGsoSegments(&(length as u16))];
        let fd = client.socket.as_raw_fd();
        let slices = [IoSlice::new(&self.datagram)];
        // Read the clock first. A server on the same core may preempt this thread, and answer
        // before the call returns.
        let sent_at = since_epoch();
        sendmsg::<SockaddrStorage>(fd, &slices, &control, MsgFlags::empty(), None)?;

        // `SEGMENTS` divides `MESSAGE_IDS`, so the IDs never wrap around within a send.
        client.sent_at[first_id..][..SEGMENTS].fill(sent_at);
        stats.sent += SEGMENTS;
        Ok(())
    }

    /// Takes the responses that have arrived, and returns their number.
    fn receive(&mut self, stats: &mut LoadStats) -> usize {
        let responses_before = stats.responses();
        for client in &self.clients {
            loop {
                let buffers = self.buffers.iter_mut().map(|buffer| [IoSliceMut::new(buffer)]);
                let mut slices: Vec<_> = buffers.collect();
                let fd = client.socket.as_raw_fd();
                let flags = MsgFlags::MSG_DONTWAIT;
                let messages = recvmmsg(fd, &mut self.headers, &mut slices, flags, None);

                let mut received = 0;
                // `recvmmsg` fails if nothing has arrived, so an error counts as no messages.
                for message in messages.into_iter().flatten() {
                    received += 1;
                    // The first two bytes are the message ID. The top bit of the third marks a
                    // response.
                    if let Some(response @ [high, low, 0x80..=0xff, ..]) = message.iovs().next() {
                        let id = u16::from_be_bytes([*high, *low]);
                        let sent_at = client.sent_at[usize::from(id)];
                        stats.latencies.push(arrival(&message).saturating_sub(sent_at));
                        if rcode(response) != Some(NOERROR) {
                            stats.errors += 1;
                        }
                    }
                }
                // Only a full batch can have left responses behind in the socket.
                if received < BATCH {
                    break;
                }
            }
        }
        stats.responses() - responses_before
    }
}

/// Opens a non-blocking socket to `server`, with timestamps and a large receive buffer.
pub(crate) fn connect(server: SocketAddr) -> Result<UdpSocket> {
    let socket = UdpSocket::bind((server.ip(), 0))?;
    socket.connect(server)?;
    socket.set_nonblocking(true)?;
    setsockopt(&socket, sockopt::ReceiveTimestampns, &true)?;
    // Only root may exceed the system's limit.
    if setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES).is_err() {
        setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES)?;
    }
    Ok(socket)
}

/// Encodes `NAME TYPE` as a query with the id 0 and without EDNS.
pub(crate) fn encode_query(question: &str) -> Result<Vec<u8>> {
    let (name, record_type) = question.split_once(' ').context("a question is NAME TYPE")?;
    // The header: ID 0, recursion desired, one question.
    let mut query = vec![0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    // Each label is preceded by its length. The empty label of the root ends the name.
    for label in name.trim_end_matches('.').split('.').chain([""]) {
        query.push(u8::try_from(label.len())?);
        query.extend(label.as_bytes());
    }
    query.extend(u16::from(record_type.parse::<RecordType>()?).to_be_bytes());
    // The class IN.
    query.extend([0, 1]);
    Ok(query)
}

/// Returns the response code of a DNS message, which is the low four bits of the fourth byte.
/// Returns `None` if the message is shorter than that.
pub(crate) fn rcode(response: &[u8]) -> Option<u8> {
    response.get(3).map(|flags| flags & 0x0f)
}

/// Returns the time at which the kernel received the message, since the Unix epoch. Falls back to
/// the current time if the message has no timestamp.
fn arrival(message: &RecvMsg<'_, '_, SockaddrStorage>) -> Duration {
    let mut controls = message.cmsgs().into_iter().flatten();
    let timestamp = controls.find_map(|control| match control {
        ControlMessageOwned::ScmTimestampns(timestamp) => Some(timestamp.into()),
        _ => None,
    });
    timestamp.unwrap_or_else(since_epoch)
}
