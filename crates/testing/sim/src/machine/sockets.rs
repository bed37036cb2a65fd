//! A process's sockets, on turmoil-net's TCP and UDP.
//!
//! **Invariant**: when a process ends, all its sockets close, even those that it has leaked.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil_net::shim::tokio::net::{TcpListener, TcpStream, UdpSocket};

use herald_runtime::simulation::network::{Datagrams, Listener, Network, Stream};

/// The open sockets of a machine's process. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Sockets {
    open: Arc<Mutex<Vec<Weak<dyn Close>>>>,
    /// The addresses on which this machine has listened.
    own_addresses: Arc<Mutex<BTreeSet<SocketAddr>>>,
}

/// A machine's attempt to connect to itself, which finishes even if it is dropped.
///
/// turmoil-net never frees the port of a connection that is reset during its handshake. The
/// simulated network works around that, but does not see a machine's packets to itself.
struct LocalHandshake(Option<BoxFuture<'static, io::Result<TcpStream>>>);

impl LocalHandshake {
    async fn connect(peer: SocketAddr) -> io::Result<TcpStream> {
        let mut handshake = Self(None);
        let result = handshake.0.insert(Box::pin(TcpStream::connect(peer))).await;
        handshake.0 = None;
        result
    }
}

impl Drop for LocalHandshake {
    fn drop(&mut self) {
        // Without a runtime, the process has ended, and its listener closes too.
        if let Some(unfinished) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(unfinished);
        }
    }
}

/// A socket that can be closed without its owner.
struct Descriptor<T> {
    socket: Arc<Mutex<Option<T>>>,
    table: Sockets,
}

trait Close: Send + Sync {
    fn close(&self);
}

impl<T: Send + 'static> Close for Mutex<Option<T>> {
    fn close(&self) {
        self.lock().take();
    }
}

impl Sockets {
    /// Closes every socket.
    pub(crate) fn close_all(&self) {
        let sockets = std::mem::take(&mut *self.open.lock());
        for socket in sockets.iter().filter_map(Weak::upgrade) {
            socket.close();
        }
    }

    fn register<T: Send + 'static>(&self, socket: T) -> Descriptor<T> {
        let socket = Arc::new(Mutex::new(Some(socket)));
        let mut table = self.open.lock();
        table.retain(|other| other.strong_count() > 0);
        table.push(Arc::<Mutex<Option<T>>>::downgrade(&socket));
        Descriptor { socket, table: self.clone() }
    }
}

impl Network for Sockets {
    fn connect(&self, peer: SocketAddr) -> BoxFuture<'static, io::Result<Stream>> {
        let sockets = self.clone();
        let is_local = self.own_addresses.lock().contains(&peer);
        Box::pin(async move {
            let connection = if is_local {
                LocalHandshake::connect(peer).await?
            } else {
                TcpStream::connect(peer).await?
            };
            let stream: Stream = Box::new(sockets.register(connection));
            Ok(stream)
        })
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        let listener = TcpListener::bind(address).now_or_never().expect("a bind does not wait")?;
        self.own_addresses.lock().insert(address);
        Ok(Box::new(self.register(listener)))
    }

    fn bind_udp(&self, address: SocketAddr) -> io::Result<Box<dyn Datagrams>> {
        let socket = UdpSocket::bind(address).now_or_never().expect("a bind does not wait")?;
        Ok(Box::new(self.register(socket)))
    }
}

impl<T: Unpin> Descriptor<T> {
    fn with<R>(&self, call: impl FnOnce(Pin<&mut T>) -> R) -> R {
        let mut socket = self.socket.lock();
        call(Pin::new(socket.as_mut().expect("a process that has ended uses no socket")))
    }
}

impl Listener for Descriptor<TcpListener> {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.with(|listener| listener.local_addr())
    }

    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>> {
        let (stream, peer) = ready!(self.with(|listener| listener.poll_accept(context)))?;
        Poll::Ready(Ok((Box::new(self.table.register(stream)), peer)))
    }
}

impl Datagrams for Descriptor<UdpSocket> {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.with(|socket| socket.local_addr())
    }

    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The waker stays registered with the socket after this future is dropped.
        self.with(|socket| pin!(socket.peek_from(&mut [])).poll(context).map_ok(drop))
    }

    fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.with(|socket| socket.try_recv_from(buffer))
    }

    fn try_send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.with(|socket| socket.try_send_to(datagram, to)).map(drop)
    }
}

impl AsyncRead for Descriptor<TcpStream> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_read(context, buffer))
    }
}

impl AsyncWrite for Descriptor<TcpStream> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_write(context, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_shutdown(context))
    }
}
