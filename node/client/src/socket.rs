//! The connections of RPC: TCP, or what a simulation has in its place.

use std::{
    fmt::Debug,
    future::poll_fn,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// One end of a connection in memory. It closes when it is dropped.
pub trait Pipe: Debug + Send + Sync {
    /// The local address and the peer's.
    fn addresses(&self) -> (SocketAddr, SocketAddr);

    /// Ready when [`Pipe::try_read`] would not block.
    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<()>;

    /// At most `limit` bytes, and none at the end of the stream.
    fn try_read(&self, limit: usize) -> io::Result<Bytes>;

    /// Never blocks.
    fn write(&self, data: &[u8]) -> io::Result<()>;

    /// Ends the output.
    fn shutdown(&self);
}

pub type Connecting<'a> = Pin<Box<dyn Future<Output = io::Result<Arc<dyn Pipe>>> + Send + 'a>>;

/// A network in memory, as one process sees it.
pub trait Network: Debug + Send + Sync {
    fn connect(&self, to: SocketAddr) -> Connecting<'_>;
}

/// Opens a process's connections. The default uses the machine's network.
#[derive(Clone, Debug, Default)]
pub struct Dialer(pub Option<Arc<dyn Network>>);

impl Dialer {
    /// `tcp` connects to `to` with the socket options that the caller needs.
    pub async fn connect(
        &self,
        to: SocketAddr,
        tcp: impl Future<Output = io::Result<TcpStream>>,
    ) -> io::Result<Socket> {
        match &self.0 {
            Some(network) => network.connect(to).await.map(Socket::Pipe),
            None => tcp.await.map(Socket::Tcp),
        }
    }
}

/// A connection. Its methods are those of [`TcpStream`].
#[derive(Debug)]
pub enum Socket {
    Tcp(TcpStream),
    Pipe(Arc<dyn Pipe>),
}

/// The write half of a connection.
pub trait WriteHalf: AsyncWrite + Debug + Send + Unpin {}
impl<T: AsyncWrite + Debug + Send + Unpin> WriteHalf for T {}

impl From<TcpStream> for Socket {
    fn from(tcp: TcpStream) -> Self {
        Self::Tcp(tcp)
    }
}

impl Socket {
    /// For what needs a descriptor: socket options, `splice` and kernel TLS. A pipe has none.
    pub fn tcp(&self) -> io::Result<&TcpStream> {
        match self {
            Self::Tcp(tcp) => Ok(tcp),
            Self::Pipe(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(tcp) => tcp.local_addr(),
            Self::Pipe(pipe) => Ok(pipe.addresses().0),
        }
    }

    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(tcp) => tcp.peer_addr(),
            Self::Pipe(pipe) => Ok(pipe.addresses().1),
        }
    }

    pub fn into_split(self) -> (Box<dyn AsyncRead + Send + Unpin>, Box<dyn WriteHalf>) {
        match self {
            Self::Tcp(tcp) => {
                let (reader, writer) = tcp.into_split();
                (Box::new(reader), Box::new(writer))
            }
            Self::Pipe(pipe) => (Box::new(Self::Pipe(pipe.clone())), Box::new(Self::Pipe(pipe))),
        }
    }

    pub async fn readable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(tcp) => tcp.readable().await,
            Self::Pipe(pipe) => poll_fn(|context| pipe.poll_readable(context).map(Ok)).await,
        }
    }

    pub async fn writable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(tcp) => tcp.writable().await,
            Self::Pipe(_) => Ok(()),
        }
    }

    #[inline]
    pub fn try_read_buf(&self, into: &mut BytesMut) -> io::Result<usize> {
        match self {
            Self::Tcp(tcp) => tcp.try_read_buf(into),
            Self::Pipe(pipe) => {
                pipe.try_read(usize::MAX).inspect(|data| into.extend_from_slice(data)).map(|it| it.len())
            }
        }
    }

    pub fn try_write(&self, data: &[u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(tcp) => tcp.try_write(data),
            Self::Pipe(pipe) => pipe.write(data).map(|()| data.len()),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(tcp) => Pin::new(tcp).poll_read(context, into),
            Self::Pipe(pipe) => {
                ready!(pipe.poll_readable(context));
                Poll::Ready(pipe.try_read(into.remaining()).map(|data| into.put_slice(&data)))
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(tcp) => Pin::new(tcp).poll_write(context, data),
            pipe => Poll::Ready(pipe.try_write(data)),
        }
    }

    /// TLS sends several records with one system call.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(tcp) => Pin::new(tcp).poll_write_vectored(context, slices),
            pipe => Poll::Ready(slices.iter().map(|slice| pipe.try_write(slice)).sum()),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(tcp) => Pin::new(tcp).poll_shutdown(context),
            Self::Pipe(pipe) => {
                pipe.shutdown();
                Poll::Ready(Ok(()))
            }
        }
    }
}
