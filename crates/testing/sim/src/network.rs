//! The network between the machines: delays, loses and filters the packets of turmoil-net.
//!
//! TCP is turmoil-net's, with handshakes and retransmissions. A partition therefore stalls a
//! connection, as a real one does, and does not close it.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use turmoil_net::{
    EnterGuard, HostId, KernelConfig, Net, NetstatState, Packet, TcpFlags, TcpSegment, Transport,
};

use crate::cluster::Cluster;

/// A segment is sent again after this many ms without an acknowledgement. Linux waits as long
/// the first time.
const RETRANSMIT_MS: u32 = 200;
/// Jumbo frames, so that a large message does not take long to simulate.
const MTU_BYTES: u32 = 9_000;
/// turmoil-net does not probe a window that has closed, so a receive buffer must never fill up.
const RECEIVE_BUFFER_BYTES: usize = 64 << 20;

/// One direction between two machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Link {
    pub(crate) from: IpAddr,
    pub(crate) to: IpAddr,
}

/// What a fault does to the packets between agents.
#[derive(Clone, Debug)]
pub(crate) enum Filter {
    /// Drops the packets on these links.
    Cut(BTreeSet<Link>),
    /// Cuts half of the links in both directions, and other ones after each `period_ms`.
    Flap { period_ms: u32, seed: u64 },
    /// Isolates each of these machines for `period_ms`, from `start` on, and then starts over.
    InTurn { machines: Vec<IpAddr>, start: Duration, period_ms: u32 },
    /// Drops the packets to this address.
    DropPort(SocketAddr),
    /// Refuses new connections to this address.
    RefusePort(SocketAddr),
    /// Drops this percentage of all packets.
    Loss(u32),
    /// Delays the packets from and to this machine by up to this many ms.
    Delay(IpAddr, u64),
}

/// The network. There can be one on each thread.
pub(crate) struct Network {
    kernels: EnterGuard,
    random: SmallRng,
    /// See [`Cluster::jitter_ms`].
    jitter_ms: u64,
    /// The machines to whose packets no filter applies: that of the programs, and at most one agent's.
    unfiltered: Vec<IpAddr>,
    /// The active filters, by the number of their fault.
    filters: BTreeMap<usize, Filter>,
    /// The machines that neither send nor receive.
    offline: BTreeSet<IpAddr>,
    /// The packets on their way, by time of arrival and then in the order of sending.
    in_flight: BTreeMap<Duration, Vec<Packet>>,
    /// When the latest TCP segment on each link arrives.
    last_arrival: BTreeMap<Link, Duration>,
    /// For each connection that a server has answered but that is not established yet, the number
    /// that the client must acknowledge. The key is the client's address and the server's.
    half_open: BTreeMap<[SocketAddr; 2], u32>,
    /// The connections that are not in `half_open` yet, because the answer is still in the kernel.
    unanswered: BTreeSet<[SocketAddr; 2]>,
    /// The time of the current tick.
    now: Duration,
}

impl Network {
    /// Creates the network between `programs` and `agents`. Also returns each machine's ID.
    pub(crate) fn new(
        programs: IpAddr,
        agents: &[IpAddr],
        cluster: &Cluster,
        seed: u64,
    ) -> (Self, BTreeMap<IpAddr, HostId>) {
        // Linux gives up on a connection after 15 minutes, which is longer than any run.
        let config = KernelConfig::default()
            .mtu(MTU_BYTES)
            .recv_buf_cap(RECEIVE_BUFFER_BYTES)
            .retx_threshold(RETRANSMIT_MS / cluster.tick_ms)
            .retx_max(u32::MAX);
        let mut net = Net::with_config(config);
        let ids = agents.iter().chain([&programs]).map(|ip| (*ip, net.add_host(*ip))).collect();
        let mut unfiltered = vec![programs];
        if let Some(agent) = cluster.unfiltered_agent {
            unfiltered.push(agents[agent]);
        }
        let network = Self {
            kernels: net.enter(),
            random: SmallRng::seed_from_u64(seed),
            jitter_ms: cluster.jitter_ms,
            unfiltered,
            filters: BTreeMap::new(),
            offline: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            last_arrival: BTreeMap::new(),
            half_open: BTreeMap::new(),
            unanswered: BTreeSet::new(),
            now: Duration::ZERO,
        };
        (network, ids)
    }

    pub(crate) fn add_filter(&mut self, fault: usize, filter: Filter) {
        self.filters.insert(fault, filter);
    }

    pub(crate) fn remove_filter(&mut self, fault: usize) {
        self.filters.remove(&fault);
    }

    /// Sets whether a machine sends and receives.
    pub(crate) fn set_online(&mut self, ip: IpAddr, is_online: bool) {
        if is_online {
            self.offline.remove(&ip);
        } else {
            self.offline.insert(ip);
        }
    }

    /// Makes a machine's kernel forget its connections, without a packet to their peers. Those get
    /// a reset when they send the next segment.
    pub(crate) fn reset_connections(&mut self, ip: IpAddr) {
        // A machine's packets to itself bypass `deliver`, so let their handshakes finish first.
        self.collect_sent();
        for entry in turmoil_net::netstat(ip).entries {
            if let Some(peer) = entry.peer
                && entry.state.is_some_and(|state| state != NetstatState::Listen)
            {
                self.deliver(reset(peer, entry.local));
            }
        }
    }

    /// Resets a machine's connections that their peers have forgotten, as TCP's keepalive would.
    /// turmoil-net has none. Returns the number of connections that remain open.
    pub(crate) fn probe_connections(&mut self, ip: IpAddr) -> usize {
        let mut open = 0;
        for entry in turmoil_net::netstat(ip).entries {
            let Some(peer) = entry.peer else {
                continue;
            };
            let at_peer = turmoil_net::netstat(peer.ip()).entries;
            if !at_peer.iter().any(|other| other.local == peer && other.peer == Some(entry.local)) {
                self.deliver(reset(peer, entry.local));
            } else if matches!(
                entry.state,
                Some(NetstatState::Established | NetstatState::CloseWait)
            ) {
                open += 1;
            }
        }
        open
    }

    /// Takes what the machines have sent since the last tick, and delivers what is due. Calls
    /// `observe` for each packet that arrives.
    pub(crate) fn tick(&mut self, now: Duration, mut observe: impl FnMut(&Packet)) {
        self.now = now;
        self.collect_sent();

        while let Some(due) = self.in_flight.first_entry()
            && *due.key() <= now
        {
            for packet in due.remove() {
                if !self.offline.contains(&packet.dst) {
                    observe(&packet);
                    self.deliver(packet);
                }
            }
        }
    }

    fn collect_sent(&mut self) {
        let mut sent = Vec::new();
        self.kernels.egress_all(&mut sent);
        self.unanswered.clear();
        for packet in sent {
            self.send(packet, self.now);
        }
    }

    fn send(&mut self, mut packet: Packet, now: Duration) {
        let [source, destination] = endpoints(&packet);
        let flags = match &packet.payload {
            Transport::Tcp(segment) => {
                if segment.flags.syn && segment.flags.ack {
                    self.half_open.insert([destination, source], segment.seq.wrapping_add(1));
                }
                Some(segment.flags)
            }
            Transport::Udp(_) => None,
        };
        if self.offline.contains(&packet.src) {
            return;
        }

        let mut delay_ms = self.random.random_range(0..=self.jitter_ms);
        let link = Link { from: packet.src, to: packet.dst };
        if !self.unfiltered.contains(&packet.src) && !self.unfiltered.contains(&packet.dst) {
            let opens_connection = flags.is_some_and(|flags| flags.syn && !flags.ack);
            for filter in self.filters.values() {
                match filter {
                    Filter::Cut(links) if links.contains(&link) => return,
                    Filter::Flap { period_ms, seed }
                        if is_down(link, *seed, now.as_millis() / u128::from(*period_ms)) =>
                    {
                        return;
                    }
                    Filter::InTurn { machines, start, period_ms } => {
                        let turn = now.saturating_sub(*start).as_millis() / u128::from(*period_ms);
                        let turn = usize::try_from(turn).expect("a run is short");
                        if [link.from, link.to].contains(&machines[turn % machines.len()]) {
                            return;
                        }
                    }
                    Filter::DropPort(address) if *address == destination => return,
                    Filter::Loss(percent) if self.random.random_ratio(*percent, 100) => return,
                    Filter::RefusePort(address) if *address == destination && opens_connection => {
                        packet = reset(destination, source);
                    }
                    Filter::Delay(ip, max_ms) if [link.from, link.to].contains(ip) => {
                        delay_ms += self.random.random_range(0..=*max_ms);
                    }
                    _ => {}
                }
            }
        }

        let mut arrival = now + Duration::from_millis(delay_ms);
        // turmoil-net discards a segment that overtakes another, so jitter would act as heavy loss.
        if flags.is_some() {
            let last = self.last_arrival.entry(link).or_default();
            arrival = arrival.max(*last);
            *last = arrival;
        }
        self.in_flight.entry(arrival).or_default().push(packet);
    }

    fn deliver(&mut self, packet: Packet) {
        let Transport::Tcp(segment) = &packet.payload else {
            return self.kernels.deliver(packet);
        };
        let ends = endpoints(&packet);
        if segment.flags.syn && !segment.flags.ack {
            self.unanswered.insert(ends);
        }
        if segment.flags.rst && self.unanswered.contains(&ends) {
            self.collect_sent();
        }
        // turmoil-net never frees a connection that is reset during its handshake, and its port can
        // then not be bound again. So complete the handshake first.
        if segment.flags.rst
            && let Some(ack) = self.half_open.remove(&ends)
        {
            let flags = TcpFlags { ack: true, ..TcpFlags::default() };
            let payload = Transport::Tcp(TcpSegment { ack, flags, ..segment.clone() });
            self.kernels.deliver(Packet { payload, ..packet.clone() });
        } else if self.half_open.get(&ends) == Some(&segment.ack) {
            self.half_open.remove(&ends);
        }
        self.kernels.deliver(packet);
    }
}

/// Returns whether a link that flaps is down in the period with this number.
fn is_down(link: Link, seed: u64, period: u128) -> bool {
    let mut hasher = DefaultHasher::new();
    (seed, period, link.from.min(link.to), link.from.max(link.to)).hash(&mut hasher);
    hasher.finish().is_multiple_of(2)
}

/// Returns the source and the destination of a packet.
pub(crate) fn endpoints(packet: &Packet) -> [SocketAddr; 2] {
    let [source_port, destination_port] = match &packet.payload {
        Transport::Tcp(segment) => [segment.src_port, segment.dst_port],
        Transport::Udp(datagram) => [datagram.src_port, datagram.dst_port],
    };
    [SocketAddr::new(packet.src, source_port), SocketAddr::new(packet.dst, destination_port)]
}

/// Builds a segment that resets a connection. turmoil-net does not check its sequence number.
fn reset(from: SocketAddr, to: SocketAddr) -> Packet {
    let segment = TcpSegment {
        src_port: from.port(),
        dst_port: to.port(),
        seq: 0,
        ack: 0,
        flags: TcpFlags { rst: true, ..TcpFlags::default() },
        window: 0,
        payload: Bytes::new(),
    };
    Packet { src: from.ip(), dst: to.ip(), ttl: 64, payload: Transport::Tcp(segment) }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use turmoil_net::shim::tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::world::ip_of;

    #[test]
    fn reset_while_a_machine_connects_to_itself_leaves_the_port_free() {
        let ip = ip_of(0);
        let programs = ip_of(1);
        let (mut network, ids) = Network::new(programs, &[ip], &Cluster::example(), 0);
        turmoil_net::set_current(ids[&ip]);
        let address = SocketAddr::new(ip, 8301);
        let listen = || TcpListener::bind(address).now_or_never().unwrap();
        let listener = listen().unwrap();
        let mut connect = Box::pin(TcpStream::connect(address));
        assert!(connect.as_mut().now_or_never().is_none());

        network.reset_connections(ip);
        drop(connect);
        network.collect_sent();
        drop(listener);

        listen().unwrap();
    }
}
