//! Floods the agent's UDP port with distinct outside names, while its only recursor never answers.

use std::net::{SocketAddr, UdpSocket};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;
use herald::clock::monotonic;
use tokio_util::sync::CancellationToken;

use super::agent::ADDRESS;
use super::tally::Tally;
use crate::{client_socket, query, rcode};

/// The name by which this flood is chosen.
pub(super) const FLOOD: &str = "recursor";

/// Time between two bursts.
const TICK: Duration = Duration::from_millis(1);

/// Longest wait for the last answers: the agent gives up on its recursor after 2 s.
const LAST_ANSWER: Duration = Duration::from_secs(3);

/// The RCODE that each query should get (RFC 1035 §4.1.1).
const SERVFAIL: u8 = 2;

/// A recursor that takes queries and never answers. It is bound, so the kernel sends no ICMP error.
pub(super) struct Recursor(UdpSocket);

/// The flood while it runs.
pub(super) struct Outside {
    stop: CancellationToken,
    thread: JoinHandle<Result<[Tally; 2]>>,
}

impl Recursor {
    pub(super) fn bind() -> Result<Self> {
        let socket = UdpSocket::bind((ADDRESS, 0))?;
        socket.set_nonblocking(true)?;
        Ok(Self(socket))
    }

    pub(super) fn address(&self) -> Result<SocketAddr> {
        Ok(self.0.local_addr()?)
    }
}

impl Outside {
    /// Starts to send `per_second` queries to `dns`, whatever comes back.
    pub(super) fn start(dns: SocketAddr, recursor: Recursor, per_second: f64) -> Self {
        let stop = CancellationToken::new();
        let stopping = stop.clone();
        let thread = std::thread::spawn(move || flood(dns, &recursor, per_second, &stopping));
        Self { stop, thread }
    }

    pub(super) fn stop(&self) {
        self.stop.cancel();
    }

    /// Waits for the last answers, and returns what the flood has reached.
    pub(super) fn finish(self) -> Result<[Tally; 2]> {
        self.stop();
        self.thread.join().expect("it does not panic")
    }
}

fn flood(
    dns: SocketAddr,
    recursor: &Recursor,
    per_second: f64,
    stop: &CancellationToken,
) -> Result<[Tally; 2]> {
    let socket = client_socket(dns)?;
    let mut answered = Tally::new("outside names: answered with SERVFAIL");
    let mut forwarded = Tally::new("outside names: queries at the silent recursor");
    let mut buffer = [0; 512];
    let mut sent = 0;
    let start = monotonic();
    let mut time = Duration::ZERO;
    loop {
        if !stop.is_cancelled() {
            time = start.elapsed();
        } else if answered.done + answered.failed >= sent || start.elapsed() > time + LAST_ANSWER {
            break;
        }
        while sent < (time.as_secs_f64() * per_second) as u64 {
            socket.send(&query(&format!("host-{sent}.example.com"), "A")?)?;
            sent += 1;
        }
        while let Ok(length) = socket.recv(&mut buffer) {
            match rcode(&buffer[..length]) {
                Some(SERVFAIL) => answered.done += 1,
                other => answered.fail(1, || format!("an answer with RCODE {other:?}")),
            }
        }
        while recursor.0.recv(&mut buffer).is_ok() {
            forwarded.done += 1;
        }
        std::thread::sleep(TICK);
    }
    let unanswered = sent.saturating_sub(answered.done + answered.failed);
    answered.fail(unanswered, || "no answer".to_owned());
    if forwarded.done == 0 {
        forwarded.fail(1, || "the agent never asked it".to_owned());
    }
    Ok([answered, forwarded].map(|tally| Tally { time, ..tally }))
}
