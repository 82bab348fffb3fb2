//! A Kerberos client: a proxy that wraps plain calls in RPCSEC_GSS as Linux does (RFC 2203).

use std::{
    collections::HashMap,
    net::SocketAddr,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use bytes::Bytes;
use forebay_client::Connection;
use forebay_gss::{Context, Initiator};
use forebay_proto::{
    nfs4::{PROC_NULL, PROGRAM, VERSION},
    rpc::{AuthFlavor, Credential, GssCredential, GssInitResult, GssProcedure, GssService, Reply, ReplyHeader, marker},
    xdr::{Opaque, Reader, Writer, Xdr},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream},
    net::TcpStream,
};

/// Offsets in a plain call: of the credential, and of the arguments if the credential is empty.
const CREDENTIAL_OFFSET: usize = 24;
const ARGUMENTS_OFFSET: usize = 40;
/// The name of the NFS service principal.
pub const SERVICE: &str = "nfs@cache.example";

/// One user's GSS context.
pub struct GssClient {
    context: Context,
    pub handle: Bytes,
    pub service: GssService,
    sequence: AtomicU32,
    /// The sequence numbers of calls in flight, by XID.
    in_flight: Mutex<HashMap<[u8; 4], u32>>,
}

fn credential(procedure: GssProcedure, sequence: u32, service: GssService, handle: &Bytes) -> Credential {
    let handle = Opaque::new(handle.clone()).unwrap();
    let body = GssCredential { procedure, sequence, service: service as u32, handle };
    Credential::Other(AuthFlavor::RPCSEC_GSS, body.to_bytes())
}

pub async fn send(stream: &mut (impl AsyncWrite + Unpin), record: &[u8]) -> std::io::Result<()> {
    stream.write_all(&[&marker(record.len())[..], record].concat()).await
}

pub async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> std::io::Result<Vec<u8>> {
    let mut record = vec![0; (stream.read_u32().await? & 0x7fff_ffff) as usize];
    stream.read_exact(&mut record).await?;
    Ok(record)
}

impl GssClient {
    /// Establishes a context over a separate connection, as gssd does.
    pub async fn establish(server: SocketAddr, who: &str, keytab: &Path, service: GssService) -> Result<Self, u32> {
        let mut initiator = Initiator::new(who, keytab).unwrap();
        let token = initiator.begin(SERVICE).unwrap();
        let mut stream = TcpStream::connect(server).await.unwrap();
        send(&mut stream, &init(&token)).await.unwrap();
        let mut reply = Reply::decode(Reader::new(receive(&mut stream).await.unwrap().into())).unwrap();
        let begun = GssInitResult::decode(&mut reply.results).unwrap();
        if begun.major != 0 {
            return Err(begun.major);
        }
        let context = initiator.finish(SERVICE, &begun.token).unwrap();
        assert!(begun.window >= 128, "{begun:?}");
        let (handle, sequence) = (begun.handle.into_bytes(), AtomicU32::new(1));
        Ok(Self { context, handle, service, sequence, in_flight: Mutex::default() })
    }

    /// Wraps a plain call in RPCSEC_GSS.
    pub fn wrap(&self, plain: &[u8]) -> Vec<u8> {
        self.wrap_as(GssProcedure::Data, self.sequence.fetch_add(1, Ordering::Relaxed), plain)
    }

    pub fn wrap_as(&self, procedure: GssProcedure, sequence: u32, plain: &[u8]) -> Vec<u8> {
        self.in_flight.lock().unwrap().insert(*plain.first_chunk().unwrap(), sequence);
        let mut writer = Writer::new();
        writer.raw(&plain[..CREDENTIAL_OFFSET]);
        credential(procedure, sequence, self.service, &self.handle).encode(&mut writer);
        let head = writer.finish().to_bytes();
        let mut writer = Writer::new();
        writer.raw(&head);
        writer.u32(AuthFlavor::RPCSEC_GSS.0);
        writer.opaque(&self.context.sign(&head).unwrap());
        let message = [&sequence.to_be_bytes()[..], &plain[ARGUMENTS_OFFSET..]].concat();
        match self.service {
            GssService::None => writer.raw(&message[4..]),
            GssService::Integrity => {
                writer.opaque(&message);
                writer.opaque(&self.context.sign(&message).unwrap());
            }
            GssService::Privacy => writer.opaque(&self.context.wrap(&message).unwrap()),
        }
        writer.finish().to_bytes().to_vec()
    }

    /// Verifies a reply and returns it unwrapped.
    pub fn unwrap(&self, reply: &[u8]) -> Vec<u8> {
        let decoded = Reply::decode(Reader::new(reply.to_vec().into())).unwrap();
        let ReplyHeader::Accepted(_) = decoded.header else { return reply.to_vec() };
        let sequence = self.in_flight.lock().unwrap().remove(reply.first_chunk::<4>().unwrap()).unwrap().to_be_bytes();
        let mut reader = Reader::new(reply[12..].to_vec().into());
        assert_eq!(reader.u32(), Ok(AuthFlavor::RPCSEC_GSS.0), "{decoded:?}");
        self.context.verify(&sequence, &reader.opaque(400).unwrap()).unwrap();
        let status = reader.rest()[..4].to_vec();
        let mut results = decoded.results;
        let results = match self.service {
            _ if status != [0; 4] || results.remaining() == 0 => results.rest().to_vec(),
            GssService::None => results.rest().to_vec(),
            service => {
                let message = results.opaque(8 << 20).unwrap();
                let message = if service == GssService::Integrity {
                    self.context.verify(&message, &results.opaque(400).unwrap()).unwrap();
                    message
                } else {
                    self.context.unwrap(&message).unwrap().expect("the message should be encrypted")
                };
                assert_eq!(message[..4], sequence);
                message[4..].to_vec()
            }
        };
        [&reply[..8], &[0; 12], &status, &results].concat()
    }

    /// Opens a connection whose calls are all authenticated as this user.
    pub async fn connect(self: &Arc<Self>, server: SocketAddr) -> Connection {
        let (client_end, proxy_end) = tokio::io::duplex(1 << 20);
        tokio::spawn(proxy(self.clone(), proxy_end, TcpStream::connect(server).await.unwrap()));
        let (reader, writer) = tokio::io::split(client_end);
        Connection::from_halves(reader, writer, Credential::None)
    }
}

/// Encodes the RPCSEC_GSS_INIT call that creates a context.
pub fn init(token: &[u8]) -> Vec<u8> {
    let mut writer = Writer::new();
    [7, 0, 2, PROGRAM, VERSION, PROC_NULL].into_iter().for_each(|word| writer.u32(word));
    credential(GssProcedure::Init, 0, GssService::None, &Bytes::new()).encode(&mut writer);
    Credential::None.encode(&mut writer);
    writer.opaque(token);
    writer.finish().to_bytes().to_vec()
}

async fn proxy(gss: Arc<GssClient>, client: DuplexStream, server: TcpStream) -> std::io::Result<()> {
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (tokio::io::split(client), server.into_split());
    let calls = async {
        loop {
            send(&mut to_server, &gss.wrap(&receive(&mut from_client).await?)).await?;
        }
    };
    let replies = async {
        loop {
            send(&mut to_client, &gss.unwrap(&receive(&mut from_server).await?)).await?;
        }
    };
    tokio::select! { ended = calls => ended, ended = replies => ended }
}
