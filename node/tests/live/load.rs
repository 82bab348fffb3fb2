//! A load generator: clients that read a farm's files and occasionally write one, until they are dropped.

use std::time::Duration;

use forebay_client::{Session, SessionOptions};
use forebay_proto::{nfs4::Stateid, rpc::Credential, xdr::Opaque};
use tokio::task::JoinSet;

use crate::{common::ops, farm::Farm};

/// Directories of the farm's tree, files in each, and KiB of each file.
const TREE: [(&str, usize, u32); 3] = [("tools", 40, 256), ("models", 60, 1024), ("scratch", 60, 512)];
const PAUSE: Duration = Duration::from_millis(40);

pub struct Load(#[expect(dead_code, reason = "the tasks end when it is dropped")] JoinSet<()>);

/// Creates the files. Call it before the nodes start, since recently modified files have tentative versions.
pub fn create_files(farm: &Farm) {
    for (dir, files, kib) in TREE {
        let dir = farm.home.path().join("tree").join(dir);
        std::fs::create_dir(&dir).unwrap();
        for file in 0..files {
            forebay_fixtures::write_old(dir.join(format!("{file}")), vec![file as u8; (kib << 10) as usize]).unwrap();
        }
    }
}

impl Load {
    /// Starts `clients` clients, spread over the running nodes, that read under `/tools`, `/models` and `/scratch`.
    pub fn start(farm: &Farm, clients: usize) -> Self {
        let nodes: Vec<_> = farm.running().into_iter().map(|node| farm.nfs(node)).collect();
        let mut all = JoinSet::new();
        for client in 0..clients {
            let mut options = SessionOptions::new(nodes[client % nodes.len()], format!("client {client}"), 0, 0);
            if let Credential::Sys(sys) = &mut options.credential {
                sys.machine_name = Opaque::new(format!("render-{:02}", client + 1)).unwrap();
            }
            all.spawn(read(options, nodes.clone(), client));
        }
        Self(all)
    }
}

/// Runs one client. It mostly reads data that others also read, and fails over if its node stops.
async fn read(mut options: SessionOptions, nodes: Vec<std::net::SocketAddr>, client: usize) {
    for round in client.. {
        options.server = nodes[round % nodes.len()];
        let Ok(session) = Session::open(&options).await else {
            tokio::time::sleep(Duration::from_millis(200)).await;
            continue;
        };
        let mut number = client * 7;
        loop {
            number = number * 13 + 5 + client;
            let (dir, files, kib) = TREE[number / 97 % TREE.len()];
            let path = format!("/{dir}/{}", number / 7 % files);
            // A write forces all nodes to fetch the file again.
            let change = dir == "scratch" && number.is_multiple_of(11);
            let op = if change {
                ops::write(Stateid::ANONYMOUS, 0, vec![number as u8; 64 << 10])
            } else {
                ops::read(Stateid::ANONYMOUS, 0, kib << 10)
            };
            if session.try_call([ops::at(&path), vec![op]].concat()).await.is_err() {
                break;
            }
            number %= 1_000_003;
            tokio::time::sleep(PAUSE).await;
        }
    }
}
