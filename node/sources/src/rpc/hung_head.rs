//! Leaves a head of a file server that has stopped answering, while another address of its name answers.
//!
//! A head is hung if NULL times out on a new connection. A slow file system still answers that, and a filer that pauses
//! as a whole offers no other head. A head that refuses connections is left by the next attempt to connect.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use forebay_client::{encrypted::round_trip, socket::Dialer};
use forebay_proto::{
    nfs4::PROC_NULL,
    rpc::{CallHeader, Credential},
    xdr::Writer,
};
use futures_util::{StreamExt as _, stream};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

use super::deadline::Outage;
use crate::resolve::Resolver;

/// How long an outage lasts before each check.
const OUTAGE_MIN: Duration = Duration::from_secs(1);
const CONCURRENT_PINGS: usize = 4;

/// `None`: no answer in time.
async fn ping(
    dialer: &Dialer,
    address: SocketAddr,
    (program, version): (u32, u32),
    limit: Duration,
) -> Option<io::Result<()>> {
    let mut writer = Writer::new();
    CallHeader { xid: 0, program, version, procedure: PROC_NULL, credential: Credential::None }.encode(&mut writer);
    let exchange = async {
        round_trip(&mut dialer.connect(address, TcpStream::connect(address)).await?, &writer.finish()).await.map(drop)
    };
    timeout(limit, exchange).await.ok()
}

/// The server whose heads are watched.
pub(crate) struct Watched<'a> {
    pub(crate) dialer: &'a Dialer,
    pub(crate) resolver: &'a Resolver,
    pub(crate) outage: &'a Outage,
    pub(crate) host: &'a str,
    pub(crate) program: (u32, u32),
    pub(crate) call_timeout: Duration,
}

impl Watched<'_> {
    /// Makes the resolver prefer another head whenever the one in use is hung, and then calls `disconnect`. Never returns.
    pub(crate) async fn leave_hung_heads(self, port: impl Fn() -> u16, disconnect: impl Fn()) {
        loop {
            self.outage.lasts(OUTAGE_MIN).await;
            if let Some(next) = self.successor(port()).await {
                tracing::warn!(source = self.host, %next, "a head of the source does not answer; moving to another");
                self.resolver.move_to(next);
                disconnect();
            }
            sleep(OUTAGE_MIN).await;
        }
    }

    /// A head that answers, if the one in use does not.
    async fn successor(&self, port: u16) -> Option<IpAddr> {
        let (program, limit, head) = (self.program, self.call_timeout / 2, self.resolver.head());
        let mut others = self.resolver.addresses(self.host, port, None).await.ok()?;
        let hung = SocketAddr::new(head.or(others.first().map(SocketAddr::ip))?, port);
        // The other address family leads to the same heads, and their exports may not admit it.
        others.retain(|address| address.ip() != hung.ip() && address.is_ipv4() == hung.is_ipv4());
        if others.is_empty() || ping(self.dialer, hung, program, limit).await.is_some() {
            return None;
        }
        let answered = |address| async move {
            matches!(ping(self.dialer, address, program, limit).await, Some(Ok(()))).then_some(address)
        };
        let next =
            stream::iter(others).map(answered).buffered(CONCURRENT_PINGS).filter_map(std::future::ready).next().await?;
        // A pause of the whole filer may just have ended.
        let is_hung = ping(self.dialer, hung, program, limit).await.is_none()
            && self.outage.is_down()
            && self.resolver.head() == head;
        is_hung.then_some(next.ip())
    }
}
