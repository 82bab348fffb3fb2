//! If a connection is lost during a call, the call is executed once and its reply is cached for the retransmission.

use std::{io::Write, time::Duration};

use forebay_client::compound_record;
use forebay_proto::{
    nfs4::{
        Op, OpReply, Status,
        ops::{access::AccessArgs, remove::RemoveArgs, sequence::SequenceArgs},
    },
    rpc::marker,
};

use crate::common::{Lab, ops::*};

/// The number of calls. Each loses its connection at a slightly different point of its execution.
const CALLS: u32 = 40;

#[tokio::test(flavor = "multi_thread")]
async fn call_executes_once_despite_lost_connection() {
    let lab = Lab::default();
    let running = lab.start().await;
    let session = running.client("a").await;
    for number in 0..CALLS {
        let file = format!("file-{number}");
        std::fs::write(lab.path(&file), vec![0; 1 << 20]).unwrap();
        let sequence =
            SequenceArgs { session: session.id, sequence: number + 1, slot: 7, highest_slot: 7, cache_this: true };
        // REMOVE blocks on a separate thread, so its connection can close before the reply.
        let remove = Op::Remove(RemoveArgs { name: name(&file) });
        let ops: Vec<_> = [Op::Sequence(sequence)].into_iter().chain(at_then("data", [remove])).collect();
        let record = compound_record(99, &crate::common::credential(0), 2, &ops).to_bytes();
        let mut lost = std::net::TcpStream::connect(running.address).unwrap();
        lost.write_all(&[&marker(record.len())[..], &record].concat()).unwrap();
        std::thread::sleep(Duration::from_micros(u64::from(number) * 25));
        // Reset the connection, so that the server's next read or write fails.
        socket2::SockRef::from(&lost).set_linger(Some(Duration::ZERO)).unwrap();
        drop(lost);
        let again = running.connection(0).await;
        // The original call may still be running.
        let last = again.compound(2, &ops).await.unwrap().1.pop().unwrap();
        assert!(matches!(last, OpReply::Remove(Ok(_))), "call {number}: {last:?}");
        assert!(!lab.path(&file).exists());
    }
    let access = Op::Access(AccessArgs { access: 1 });
    assert_eq!(crate::common::status(&session, at_then("data", [access])).await, Status::Ok);
    session.close().await.unwrap();
    running.stop().await;
}
