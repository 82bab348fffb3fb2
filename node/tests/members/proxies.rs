//! The PROXY protocol.

use std::{
    io::{Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use forebay_proto::{
    nfs3::{call_record, mount::Mnt},
    rpc::marker,
    xdr::Opaque,
};
use socket2::{Domain, Socket, Type};

use crate::{common::credential, farm::Farm};

#[test]
fn only_a_trusted_proxy_names_its_client() {
    let (mut farm, proxy, other) = (Farm::new(0), Ipv4Addr::new(127, 9, 0, 1), Ipv4Addr::new(127, 9, 0, 2));
    let export = format!("--export=/t={},192.0.2.7/32,{proxy}/32", farm.source_url("/tree"));
    farm.start_standalone(0, &[export, format!("--trusted-proxies={proxy}")]);
    farm.wait("the node", || farm.status(0).is_some());
    let call = call_record::<Mnt>(1, &credential(0), &Opaque::new("/t").unwrap()).to_bytes();
    // Whether a mount succeeds, or `None` if the node closes the connection.
    let mounts = |from: Ipv4Addr, header: &[u8]| {
        let mut socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from((from, 0)).into()).unwrap();
        socket.connect(&farm.nfs(0).into()).unwrap();
        socket.set_tcp_nodelay(true).unwrap();
        for piece in [header, &marker(call.len()), &call].concat().chunks(7) {
            socket.write_all(piece).ok()?;
            std::thread::sleep(Duration::from_millis(2));
        }
        let mut reply = [0; 32];
        socket.read_exact(&mut reply).ok().map(|()| reply[28..] == [0; 4])
    };
    let header = |command: u8, family: u8, rest: &[u8]| {
        [&b"\r\n\r\n\0\r\nQUIT\n"[..], &[command, family, 0, rest.len() as u8], rest].concat()
    };
    // The addresses, the ports and an option.
    let client = |host: u8| [192, 0, 2, host, 192, 0, 2, 1, 3, 0, 8, 1, 4, 0, 1, 0];
    let mapped = [&Ipv4Addr::new(192, 0, 2, 7).to_ipv6_mapped().octets()[..], &[1; 20]].concat();
    for (from, header, expected) in [
        (proxy, header(0x21, 0x11, &client(7)), Some(true)),
        (proxy, header(0x21, 0x21, &mapped), Some(true)),
        (proxy, header(0x21, 0x11, &client(8)), Some(false)),
        (proxy, header(0x20, 0x11, &client(7)), Some(false)),
        (proxy, header(0x21, 0x21, &client(7)), None),
        (proxy, header(0x31, 0x11, &client(7)), None),
        (proxy, b"PROXY TCP4 192.0.2.7 192.0.2.1 768 2049\r\n".to_vec(), None),
        (proxy, Vec::new(), None),
        (other, header(0x21, 0x11, &client(7)), None),
        (other, Vec::new(), Some(false)),
    ] {
        assert_eq!(mounts(from, &header), expected, "{from} {header:?}");
    }
    let log = farm.log(0);
    assert!(log.contains("enable PROXY protocol v2"), "{log}");
    assert!(log.lines().any(|line| line.contains("does not admit") && line.contains("192.0.2.8")), "{log}");
}
