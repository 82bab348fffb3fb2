//! A TCP proxy whose target a test can switch.

use std::net::SocketAddr;

use anyhow::Result;
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Runtime,
    sync::watch,
};

use super::{namespace::enter, net::Net};

/// A running proxy, which stops on drop.
#[derive(Debug)]
pub struct Switch {
    /// The listening port, on the network's server address.
    pub port: u16,
    target: watch::Sender<SocketAddr>,
    _runtime: Runtime,
}

impl Switch {
    /// # Errors
    /// When it cannot listen in the network.
    pub fn start(net: &Net, to: SocketAddr) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_io().build()?;
        let (name, address, (target, targets)) = (net.name().to_owned(), net.server_address(), watch::channel(to));
        let listening = runtime.spawn(async move {
            enter(&name)?;
            anyhow::Ok(TcpListener::bind((address, 0)).await?)
        });
        let listener = runtime.block_on(listening)??;
        let port = listener.local_addr()?.port();
        runtime.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, targets.clone()));
            }
        });
        Ok(Self { port, target, _runtime: runtime })
    }

    /// Closes all connections and forwards new ones to `to`.
    pub fn set_target(&self, to: SocketAddr) {
        self.target.send_replace(to);
    }
}

async fn forward(mut client: TcpStream, mut targets: watch::Receiver<SocketAddr>) -> std::io::Result<()> {
    let to = *targets.borrow_and_update();
    let mut server = TcpStream::connect(to).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::select! {
        copied = tokio::io::copy_bidirectional(&mut client, &mut server) => copied.map(drop),
        _ = targets.changed() => Ok(()),
    }
}
