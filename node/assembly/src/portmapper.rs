//! Announces NFSv3, MOUNT and NLM on port 111, which clients query unless they are given the ports, and opens MOUNT's sockets.
//!
//! The node answers there itself if the port is free at start. Otherwise it registers with the machine's port mapper,
//! and never replaces another server's mappings.
mod datagrams;
mod service;

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::Context as _;
use forebay_client::Connection;
use forebay_config::Settings;
use forebay_proto::{
    nfs3::{
        self, Procedure, call_record, mount,
        portmap::{self, GetPort, Mapping, Set, Unset},
    },
    rpc::{AcceptStatus, Credential, Reply, ReplyHeader},
    xdr::{Reader, Xdr},
};
use forebay_server::server::Server;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

pub(crate) use self::datagrams::Datagrams;
use crate::health::Health;

/// Interval between registrations. A restarted port mapper has lost its mappings, and the kernel's `lockd` replaces one.
const REGISTER_INTERVAL: Duration = Duration::from_secs(10);
/// Call timeout. The port mapper is local.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const LOCAL_MAPPER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), portmap::PORT);
const UDP: u32 = 17;
const NLM: u32 = nfs3::nlm::PROGRAM;
/// Announcements that wait for the metadata store. A client repeats one that gets no reply.
const REBOOTS_MAX: usize = 1024;
const PROGRAMS: [(u32, u32); 6] = [
    (nfs3::PROGRAM, nfs3::VERSION),
    (mount::PROGRAM, mount::VERSION),
    (mount::PROGRAM, 1),
    (nfs3::acl::PROGRAM, nfs3::acl::VERSION),
    (NLM, 4),
    (NLM, 1),
];

/// Where the node serves its programs.
#[derive(Clone, Debug)]
pub(crate) struct Ports {
    pub(crate) nfs: SocketAddr,
    /// The port that was given for MOUNT.
    pub(crate) mount: Option<u16>,
    /// MOUNT is served over UDP.
    pub(crate) has_udp: bool,
}

impl Ports {
    /// Those for TCP come first. `udp` is the port of MOUNT over UDP, unless one was given.
    fn mappings(&self, udp: u16) -> Vec<Mapping> {
        let mapping = |(program, version), protocol, port: u16| {
            let port = self.mount.filter(|_| program == mount::PROGRAM).unwrap_or(port).into();
            Mapping { program, version, protocol, port }
        };
        let over_udp = PROGRAMS.into_iter().filter(|(program, _)| self.has_udp && *program == mount::PROGRAM);
        let over_tcp = PROGRAMS.into_iter().map(|program| mapping(program, portmap::TCP, self.nfs.port()));
        over_tcp.chain(over_udp.map(|program| mapping(program, UDP, udp))).collect()
    }
}

/// Opens the sockets of MOUNT: those of its own port, or else one for UDP with the number of the NFS port, if that is free.
/// There is none for UDP behind proxies, since a datagram would have the proxy's address.
pub(crate) fn bind_mount(
    settings: &Settings,
    nfs: SocketAddr,
) -> anyhow::Result<(Option<TcpListener>, Option<Datagrams>)> {
    let udp = settings.trusted_proxies.is_empty().then(|| Datagrams::bind(settings.mount.unwrap_or(nfs))).transpose();
    let Some(address) = settings.mount else { return Ok((None, udp.unwrap_or_default())) };
    let sockets = udp.and_then(|udp| Ok((Some(forebay_cluster::listen::bind(address)?), udp)));
    sockets.with_context(|| format!("cannot serve MOUNT on {address}; stop rpc.mountd, or use another --mount-port"))
}

pub(crate) async fn serve_mount(socket: Datagrams, server: Weak<Server>) {
    let unavailable = ReplyHeader::Accepted(AcceptStatus::ProgramUnavailable);
    socket.serve(&server, |call, _| Some(unavailable.without_results(call.header.xid).to_bytes())).await;
}

/// Announces the ports until `stop`. A loopback address is not announced, since no other host can reach it.
/// The built-in port mapper passes the reboots that clients announce to `server`.
pub(crate) async fn register(ports: Ports, server: Weak<Server>, health: Arc<Health>, stop: CancellationToken) {
    let nfs = ports.nfs;
    if nfs.ip().is_loopback() {
        return;
    }
    match service::Service::bind(SocketAddr::new(nfs.ip(), portmap::PORT), ports.clone()) {
        Ok(service) => {
            tracing::info!(port = portmap::PORT, "serving the port mapper");
            let (sender, mut reboots) = tokio::sync::mpsc::channel::<service::Reboot>(REBOOTS_MAX);
            let release = async {
                while let Some(((address, (name, nsm_state)), server)) = reboots.recv().await.zip(server.upgrade()) {
                    while !server.host_rebooted(address, &name, nsm_state).await {
                        tokio::time::sleep(CALL_TIMEOUT).await;
                    }
                }
            };
            tokio::join!(
                service.run(sender, if ports.has_udp { server.clone() } else { Weak::new() }, stop.clone()),
                stop.run_until_cancelled(release)
            );
        }
        Err(error) => {
            if error.kind() != std::io::ErrorKind::AddrInUse {
                tracing::info!(%error, "cannot serve the port mapper; NFSv3 clients need rpcbind here, or port options");
            }
            register_at(LOCAL_MAPPER, ports, health, stop).await;
        }
    }
}

fn name_of(program: u32) -> &'static str {
    match program {
        nfs3::PROGRAM => "NFS",
        mount::PROGRAM => "MOUNT",
        NLM => "the lock manager (NLM)",
        _ => "NFSACL",
    }
}

/// Keeps `ports` registered with the port mapper at `mapper` until `stop`, and reports the programs that are taken.
async fn register_at(mapper: SocketAddr, ports: Ports, health: Arc<Health>, stop: CancellationToken) {
    let mappings = || ports.mappings(ports.nfs.port());
    loop {
        let mut taken = BTreeSet::new();
        for mapping @ Mapping { program, protocol, port, .. } in mappings() {
            // UDP would draw the other server's clients away.
            if protocol == UDP && taken.contains(name_of(program)) {
                continue;
            }
            match register_program(mapper, mapping).await {
                Some(Registration::Registered) => {
                    tracing::info!(program, protocol, port, "registered with the port mapper")
                }
                Some(Registration::Taken(port)) => {
                    let program = name_of(program);
                    if taken.insert(program) && !health.foreign_programs.lock().contains(program) {
                        tracing::warn!(
                            program,
                            port,
                            "another server is registered with the port mapper; see `forebay status`"
                        );
                    }
                }
                Some(Registration::AlreadyRegistered) | None => {}
            }
        }
        *health.foreign_programs.lock() = taken;
        tokio::select! {
            () = tokio::time::sleep(REGISTER_INTERVAL) => {}
            () = stop.cancelled() => break,
        }
    }
    // UNSET removes a program's mappings for both protocols.
    for mapping in mappings().into_iter().filter(|mapping| mapping.protocol == portmap::TCP) {
        if call::<GetPort>(mapper, mapping).await == Some(mapping.port) {
            call::<Unset>(mapper, mapping).await;
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Registration {
    Registered,
    /// This port was already registered, by this or an earlier process.
    AlreadyRegistered,
    Taken(u32),
}

/// Registers a program unless it has a mapping. `None`: there is no port mapper, or it refuses.
async fn register_program(mapper: SocketAddr, mapping: Mapping) -> Option<Registration> {
    match call::<GetPort>(mapper, mapping).await? {
        0 => call::<Set>(mapper, mapping).await?.then_some(Registration::Registered),
        mapped if mapped == mapping.port => Some(Registration::AlreadyRegistered),
        other => Some(Registration::Taken(other)),
    }
}

async fn call<P: Procedure<Arguments = Mapping>>(mapper: SocketAddr, mapping: Mapping) -> Option<P::Reply> {
    let exchange = async {
        let connection = Connection::connect(mapper, Credential::None).await.ok()?;
        let record = call_record::<P>(connection.next_xid(), &Credential::None, &mapping);
        let mut reply = Reply::decode(Reader::new(connection.raw(record).await.ok()?)).ok()?;
        let is_success = reply.header == ReplyHeader::Accepted(AcceptStatus::Success);
        is_success.then(|| P::Reply::decode(&mut reply.results).ok()).flatten()
    };
    tokio::time::timeout(CALL_TIMEOUT, exchange).await.ok().flatten()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]
mod tests {
    use std::{
        collections::BTreeMap,
        sync::{Arc, Mutex},
    };

    use forebay_proto::{
        rpc::{Call, marker},
        xdr::Writer,
    };
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    type Mappings = Arc<Mutex<BTreeMap<u32, u32>>>;

    async fn serve(mut stream: TcpStream, mappings: Mappings) -> Option<()> {
        let length = stream.read_u32().await.ok()? & 0x7fff_ffff;
        let mut record = vec![0; length as usize];
        stream.read_exact(&mut record).await.ok()?;
        let Call { header, mut arguments } = Call::decode(Reader::new(record.into())).ok()?;
        let reply = {
            let mut mappings = mappings.lock().unwrap();
            match portmap::Call::decode(header.procedure, &mut arguments)?.ok()? {
                portmap::Call::Null(()) => portmap::Reply::Null(()),
                portmap::Call::Set(mapping) => {
                    let is_free = !mappings.contains_key(&mapping.program);
                    mappings.entry(mapping.program).or_insert(mapping.port);
                    portmap::Reply::Set(is_free)
                }
                portmap::Call::Unset(mapping) => portmap::Reply::Unset(mappings.remove(&mapping.program).is_some()),
                portmap::Call::GetPort(mapping) => {
                    portmap::Reply::GetPort(mappings.get(&mapping.program).copied().unwrap_or(0))
                }
            }
        };
        let mut writer = Writer::new();
        ReplyHeader::Accepted(AcceptStatus::Success).encode(header.xid, &mut writer);
        reply.encode(&mut writer);
        let reply = writer.finish().to_bytes();
        stream.write_all(&[&marker(reply.len())[..], &reply].concat()).await.ok()
    }

    pub(super) fn ports(port: u16) -> Ports {
        Ports { nfs: (Ipv4Addr::LOCALHOST, port).into(), mount: None, has_udp: true }
    }

    fn own(port: u16) -> Vec<Mapping> {
        ports(port).mappings(port)
    }

    async fn mapper(initial: &[(u32, u32)]) -> (SocketAddr, Mappings) {
        let mappings: Mappings = Arc::new(Mutex::new(initial.iter().copied().collect()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, served) = (listener.local_addr().unwrap(), mappings.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, served.clone()));
            }
        });
        (address, mappings)
    }

    #[tokio::test]
    async fn registers_and_unregisters_without_touching_other_servers() {
        let (mapper, mappings) = mapper(&[(mount::PROGRAM, 20_048)]).await;
        let stop = CancellationToken::new();
        let health = Arc::new(Health::default());
        let task = tokio::spawn(register_at(mapper, ports(2049), health.clone(), stop.clone()));
        let both =
            BTreeMap::from([(nfs3::PROGRAM, 2049), (mount::PROGRAM, 20_048), (nfs3::acl::PROGRAM, 2049), (NLM, 2049)]);
        while *mappings.lock().unwrap() != both {
            assert!(!task.is_finished());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        stop.cancel();
        task.await.unwrap();
        assert_eq!(*health.foreign_programs.lock(), ["MOUNT"].into());
        assert_eq!(*mappings.lock().unwrap(), BTreeMap::from([(mount::PROGRAM, 20_048)]));
    }

    #[tokio::test]
    async fn existing_registration_is_recognised() {
        let (mapper, mappings) = mapper(&[(nfs3::PROGRAM, 2049)]).await;
        assert_eq!(register_program(mapper, own(2049)[0]).await, Some(Registration::AlreadyRegistered));
        assert_eq!(register_program(mapper, own(2050)[0]).await, Some(Registration::Taken(2049)));
        assert_eq!(register_program(mapper, own(2049)[1]).await, Some(Registration::Registered));
        assert_eq!(mappings.lock().unwrap().len(), 2);
    }
}
