//! An emulated network link: a TCP proxy that adds latency and limits the rate.

use std::{net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::Instant,
};

/// Maximum pieces in flight per direction.
const ON_THE_WAY: usize = 256;
/// Maximum bytes per piece.
const PIECE: usize = 64 << 10;

/// The link's properties in each direction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slowness {
    /// One-way latency.
    pub delay: Duration,
    /// Bytes per second for each connection.
    pub rate: u64,
}

/// Proxies connections to `to` until the runtime ends. Returns the proxy's address.
pub(super) async fn start(to: SocketAddr, slowness: Slowness) -> std::io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(to).await else { continue };
            let _ = (near.set_nodelay(true), far.set_nodelay(true));
            let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
            tokio::spawn(forward(near_in, far_out, slowness));
            tokio::spawn(forward(far_in, near_out, slowness));
        }
    });
    Ok(address)
}

async fn forward(
    mut from: impl AsyncRead + Unpin + Send + 'static,
    mut to: impl AsyncWrite + Unpin + Send + 'static,
    slowness: Slowness,
) {
    let (sender, mut receiver) = mpsc::channel::<(Instant, Vec<u8>)>(ON_THE_WAY);
    tokio::spawn(async move {
        let mut free_at = Instant::now();
        while let Some((due, bytes)) = receiver.recv().await {
            let begins = due.max(free_at);
            tokio::time::sleep_until(begins).await;
            free_at = begins + Duration::from_secs_f64(bytes.len() as f64 / slowness.rate as f64);
            if to.write_all(&bytes).await.is_err() {
                return;
            }
        }
        let _ = to.shutdown().await;
    });
    let mut buffer = vec![0; PIECE];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        if sender.send((Instant::now() + slowness.delay, buffer[..count].to_vec())).await.is_err() {
            return;
        }
    }
}
