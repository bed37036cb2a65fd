//! The sockets of the scripted members. Each member has its own loopback address, but all share one
//! UDP socket and one TCP listener. Members send no probes, and do not forward gossip.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use herald_gossip::swim::SwimState;
use herald_gossip::wire::{
    Ack, Assembler, PacketCodec, PushPull, StreamMessage, WireSettings, append_compound,
    seal_stream,
};

use super::state::{AccusationCounts, PoolState};

/// This many dead messages fit in a packet of 1,400 bytes.
const MESSAGES_PER_PACKET: usize = 16;
/// How often each broadcast is sent, because a busy agent drops messages.
const TRANSMISSIONS: usize = 3;
const BUFFER_BYTES: usize = 64 << 10;

/// Scripted members, which respond until this value is dropped.
pub(super) struct ScriptedPool {
    state: Arc<Mutex<PoolState>>,
    _stop: DropGuard,
}

/// The size of one side of a push/pull.
pub(super) struct ExchangeSize {
    pub(super) nodes: usize,
    pub(super) wire_bytes: usize,
    pub(super) plain_bytes: usize,
}

impl ScriptedPool {
    pub(super) fn start(count: u16) -> Result<Self> {
        let listener = bind_loopback(Type::STREAM, 0)?;
        listener.listen(1_024)?;
        let port = listener.local_addr()?.as_socket().context("not an IP socket")?.port();
        let socket = bind_loopback(Type::DGRAM, port)?;
        let state = Arc::new(Mutex::new(PoolState::new(count, port)));

        let stop = CancellationToken::new();
        let pool = Self { state: Arc::clone(&state), _stop: stop.clone().drop_guard() };
        // On the main thread, acks would wait while a large response is parsed.
        std::thread::spawn(move || {
            let serving = async {
                tokio::select! {
                    result = serve_packets(socket, &state) => result,
                    result = accept_streams(listener, &state) => result,
                    () = stop.cancelled() => Ok(()),
                }
            };
            if let Err(error) = crate::block_on(serving) {
                eprintln!("the scripted members have stopped: {error:#}");
            }
        });
        Ok(pool)
    }

    /// Returns the address of the first member.
    pub(super) fn address(&self) -> SocketAddr {
        lock(&self.state).members[0].address
    }

    pub(super) fn accusation_counts(&self) -> AccusationCounts {
        lock(&self.state).accusations
    }

    /// Changes the tags of one member, and notifies `agents`.
    pub(super) async fn change_tags(&self, number: usize, agents: &[SocketAddr]) -> Result<()> {
        let message = lock(&self.state).members[number].change_tags();
        broadcast(&[message], agents).await
    }

    /// Makes members stop responding, and notifies `agents` that they are `Dead` or have `Left`.
    pub(super) async fn stop_members(
        &self,
        numbers: Range<usize>,
        state: SwimState,
        agents: &[SocketAddr],
    ) -> Result<()> {
        let mut messages = Vec::new();
        for number in numbers {
            messages.extend(lock(&self.state).members[number].stop(state));
        }
        broadcast(&messages, agents).await
    }
}

/// Fetches the state of a real agent, and returns its size.
pub(super) async fn exchange_size(agent: SocketAddr) -> Result<ExchangeSize> {
    let request = PushPull { join: false, nodes: Vec::new(), user_state: &[] };
    let mut stream = TcpStream::connect(agent).await?;
    write_message(&mut stream, &StreamMessage::PushPull(request).to_bytes()).await?;
    let Received { content, wire_bytes } = read_message(&mut stream).await?;
    let StreamMessage::PushPull(state) = StreamMessage::decode(&content)? else {
        bail!("{agent} did not respond with its state");
    };
    Ok(ExchangeSize { nodes: state.nodes.len(), wire_bytes, plain_bytes: content.len() })
}

/// Binds a port on all addresses of the loopback interface, and on no other interface.
fn bind_loopback(kind: Type, port: u16) -> Result<Socket> {
    let socket = Socket::new(Domain::IPV4, kind, None)?;
    socket.bind_device(Some(b"lo"))?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
    Ok(socket)
}

async fn broadcast(messages: &[Vec<u8>], agents: &[SocketAddr]) -> Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    for _ in 0..TRANSMISSIONS {
        for parts in messages.chunks(MESSAGES_PER_PACKET) {
            let mut packet = Vec::new();
            append_compound(parts.iter().map(Vec::as_slice), &mut packet);
            for agent in agents {
                socket.send_to(&packet, agent).await?;
            }
            // A single burst would overflow the agents' backlogs.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    Ok(())
}

async fn serve_packets(socket: Socket, state: &Mutex<PoolState>) -> Result<()> {
    let socket = UdpSocket::from_std(socket.into())?;
    let mut codec = PacketCodec::new(wire_settings(), Arc::default());
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let (bytes, from) = socket.recv_from(&mut buffer).await?;
        let mut responses: Vec<Vec<u8>> = Vec::new();
        codec.open(&buffer[..bytes], &mut |message| {
            responses.extend(lock(state).respond(message));
        })?;
        for response in responses {
            socket.send_to(&response, from).await?;
        }
    }
}

async fn accept_streams(listener: Socket, state: &Arc<Mutex<PoolState>>) -> Result<()> {
    let listener = TcpListener::from_std(listener.into())?;
    let mut streams = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await?;
        streams.spawn(serve_stream(stream, Arc::clone(state)));
        // Ignore the results: an agent may abandon a stream at any time.
        while streams.try_join_next().is_some() {}
    }
}

async fn serve_stream(mut stream: TcpStream, state: Arc<Mutex<PoolState>>) -> Result<()> {
    let ip = stream.local_addr()?.ip();
    let is_alive = lock(&state).is_alive_at(ip);
    if !is_alive {
        // Like a machine that is down, let the agent wait for its timeout.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
        return Ok(());
    }

    let request = read_message(&mut stream).await?;
    let response = match StreamMessage::decode(&request.content)? {
        StreamMessage::PushPull(remote) => lock(&state).encode_push_pull(remote.join),
        StreamMessage::Ping(ping) => {
            StreamMessage::Ack(Ack { sequence: ping.sequence, payload: &[] }).to_bytes()
        }
        _ => return Ok(()),
    };
    write_message(&mut stream, &response).await
}

struct Received {
    content: Vec<u8>,
    wire_bytes: usize,
}

async fn read_message(stream: &mut TcpStream) -> Result<Received> {
    let mut assembler = Assembler::new(wire_settings(), None);
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut wire_bytes = 0;
    loop {
        let bytes = stream.read(&mut buffer).await?;
        ensure!(bytes > 0, "the stream ended after {wire_bytes} bytes");
        wire_bytes += bytes;
        if let Some(content) = assembler.push(&buffer[..bytes])? {
            return Ok(Received { content: content.to_vec(), wire_bytes });
        }
    }
}

async fn write_message(stream: &mut TcpStream, content: &[u8]) -> Result<()> {
    Ok(stream.write_all(&seal_stream(content, &wire_settings(), None)).await?)
}

fn wire_settings() -> WireSettings {
    WireSettings {
        label: Arc::default(),
        compress: true,
        verify_incoming: true,
        verify_outgoing: true,
    }
}

fn lock(state: &Mutex<PoolState>) -> MutexGuard<'_, PoolState> {
    state.lock().expect("no thread panics while it holds the state")
}
