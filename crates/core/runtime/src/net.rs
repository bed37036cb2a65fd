//! The sockets with which agents talk to each other. They are the operating system's, or those of a
//! [simulated machine](crate::simulation).
//!
//! All of them must be created inside a Tokio runtime.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::task::{Context, Poll};

use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::listen::Endpoint;
use crate::simulation::{self, network};
use crate::stream::IoStream;

/// A socket of the operating system, or a simulated one.
enum Backend<Os, Simulated> {
    Os(Os),
    Simulated(Simulated),
}

/// A TCP connection.
#[derive(derive_more::Debug)]
pub struct TcpStream(#[debug(skip)] Backend<tokio::net::TcpStream, network::Stream>);

impl TcpStream {
    /// Connects to `peer`.
    ///
    /// # Errors
    /// The peer refuses the connection or is unreachable.
    pub async fn connect(peer: SocketAddr) -> io::Result<Self> {
        Self::connect_from(None, peer).await
    }

    /// Like [`TcpStream::connect`], but binds to the local address `source` if it has the same
    /// address family (IPv4 or IPv6) as `peer`.
    ///
    /// # Errors
    /// As [`TcpStream::connect`], and also if `source` is not an address of this machine.
    pub async fn connect_from(source: Option<IpAddr>, peer: SocketAddr) -> io::Result<Self> {
        // A simulated machine has only one address.
        if let Some(connecting) = simulation::host().map(|host| host.network().connect(peer)) {
            return Ok(Self(Backend::Simulated(connecting.await?)));
        }

        let socket = Socket::new(Domain::for_address(peer), Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        if let Some(source) = source
            && source.is_ipv4() == peer.is_ipv4()
        {
            // Only the source address matters, so port 0 lets the kernel pick the port.
            socket.bind(&SocketAddr::new(source, 0).into())?;
        }
        let stream = tokio::net::TcpSocket::from_std_stream(socket.into()).connect(peer).await?;
        Ok(Self(Backend::Os(stream)))
    }

    /// Calls `set` to set socket options. A simulated socket has none.
    pub fn set_options(&self, set: impl FnOnce(&Socket)) {
        if let Backend::Os(stream) = &self.0 {
            set(&SockRef::from(stream));
        }
    }

    /// Registers the socket with the current runtime. Otherwise the runtime that created it would
    /// have to wake this one for each message. If this fails, the socket still works, only more
    /// slowly.
    pub fn move_to_current_runtime(&mut self) {
        if let Backend::Os(stream) = &mut self.0
            && let Ok(duplicate) = stream.as_fd().try_clone_to_owned()
            && let Ok(registered) = tokio::net::TcpStream::from_std(duplicate.into())
        {
            *stream = registered;
        }
    }

    fn inner(self: Pin<&mut Self>) -> Pin<&mut dyn IoStream> {
        match &mut self.get_mut().0 {
            Backend::Os(stream) => Pin::new(stream),
            Backend::Simulated(stream) => Pin::new(stream),
        }
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.inner().poll_read(context, buffer)
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.inner().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.inner().poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        match &self.0 {
            Backend::Os(stream) => stream.is_write_vectored(),
            Backend::Simulated(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_shutdown(context)
    }
}

/// A listening TCP socket.
#[derive(derive_more::Debug)]
pub struct TcpListener(#[debug(skip)] Backend<tokio::net::TcpListener, Box<dyn network::Listener>>);

impl TcpListener {
    /// Listens on what `address` [covers](Endpoint). `set_options` sets the socket options that the
    /// accepted connections inherit.
    ///
    /// # Errors
    /// The port is in use or not permitted, or the address does not belong to this machine.
    pub fn bind(address: SocketAddr, set_options: impl FnOnce(&Socket)) -> io::Result<Self> {
        if let Some(host) = simulation::host() {
            return Ok(Self(Backend::Simulated(host.network().listen(address)?)));
        }
        Self::from_std(Endpoint::new(address).listen_with(set_options)?)
    }

    /// Takes over a non-blocking listener of the operating system.
    ///
    /// # Errors
    /// The socket cannot be registered with the runtime.
    pub fn from_std(listener: std::net::TcpListener) -> io::Result<Self> {
        Ok(Self(Backend::Os(tokio::net::TcpListener::from_std(listener)?)))
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// The operating system's error.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Backend::Os(listener) => listener.local_addr(),
            Backend::Simulated(listener) => listener.local_addr(),
        }
    }

    /// Waits for a connection, and returns it with its peer's address. Cancel-safe.
    ///
    /// # Errors
    /// Usually, the process is out of file descriptors. Safe to retry.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match &self.0 {
            Backend::Os(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((TcpStream(Backend::Os(stream)), peer))
            }
            Backend::Simulated(listener) => {
                let (stream, peer) = poll_fn(|context| listener.poll_accept(context)).await?;
                Ok((TcpStream(Backend::Simulated(stream)), peer))
            }
        }
    }
}

/// A UDP socket.
#[derive(derive_more::Debug)]
pub struct UdpSocket(#[debug(skip)] Backend<tokio::net::UdpSocket, Box<dyn network::Datagrams>>);

impl UdpSocket {
    /// Binds to `endpoint`. `set_options` sets socket options.
    ///
    /// # Errors
    /// The port is in use or not permitted, or the address does not belong to this machine.
    pub fn bind(endpoint: Endpoint, set_options: impl FnOnce(&Socket)) -> io::Result<Self> {
        if let Some(host) = simulation::host() {
            return Ok(Self(Backend::Simulated(host.network().bind_udp(endpoint.address())?)));
        }
        let socket = endpoint.socket(Type::DGRAM)?;
        socket.set_nonblocking(true)?;
        set_options(&socket);
        socket.bind(&endpoint.address().into())?;
        Ok(Self(Backend::Os(tokio::net::UdpSocket::from_std(socket.into())?)))
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// The operating system's error.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Backend::Os(socket) => socket.local_addr(),
            Backend::Simulated(socket) => socket.local_addr(),
        }
    }

    /// Waits until a datagram may have arrived. Cancel-safe.
    ///
    /// # Errors
    /// The runtime is shutting down.
    pub async fn readable(&self) -> io::Result<()> {
        match &self.0 {
            Backend::Os(socket) => socket.readable().await,
            Backend::Simulated(socket) => poll_fn(|context| socket.poll_readable(context)).await,
        }
    }

    /// Receives one datagram into `buffer` without waiting. Returns its length and sender.
    ///
    /// # Errors
    /// `WouldBlock` if none has arrived.
    pub fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        match &self.0 {
            Backend::Os(socket) => socket.try_recv_from(buffer),
            Backend::Simulated(socket) => socket.try_recv_from(buffer),
        }
    }

    /// Waits for one datagram, and receives it into `buffer`. Returns its length and sender.
    ///
    /// # Errors
    /// The operating system's error.
    pub async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        loop {
            self.readable().await?;
            match self.try_recv_from(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
    }

    /// Sends one datagram without waiting.
    ///
    /// # Errors
    /// `WouldBlock` if the kernel's buffer is full, or the destination is unreachable.
    pub fn try_send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        match &self.0 {
            // Tokio's own method would fail on a new socket, until the runtime has polled it once.
            Backend::Os(socket) => SockRef::from(socket).send_to(datagram, &to.into()).map(drop),
            Backend::Simulated(socket) => socket.try_send_to(datagram, to),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn any_port() -> SocketAddr {
        "127.0.0.1:0".parse().unwrap()
    }

    #[tokio::test]
    async fn connection_comes_from_the_requested_source() {
        let listener = TcpListener::bind(any_port(), |_| {}).unwrap();
        let source = "127.0.22.1".parse().unwrap();

        let connecting = TcpStream::connect_from(Some(source), listener.local_addr().unwrap());
        let mut client = connecting.await.unwrap();
        let (mut server, peer) = listener.accept().await.unwrap();

        assert_eq!(peer.ip(), source);
        server.move_to_current_runtime();
        client.write_u8(7).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 7);
    }

    #[tokio::test]
    async fn source_of_the_other_family_is_ignored() {
        let listener = TcpListener::bind(any_port(), |_| {}).unwrap();
        let source = "::1".parse().unwrap();

        TcpStream::connect_from(Some(source), listener.local_addr().unwrap()).await.unwrap();
    }

    #[tokio::test]
    async fn new_udp_socket_sends_at_once() {
        let bind = || UdpSocket::bind(Endpoint::new(any_port()), |_| {}).unwrap();
        let sender = bind();
        let receiver = bind();

        sender.try_send_to(b"ping", receiver.local_addr().unwrap()).unwrap();

        let datagram = receiver.recv_from(&mut [0; 8]).await.unwrap();
        assert_eq!(datagram, (4, sender.local_addr().unwrap()));
    }
}
