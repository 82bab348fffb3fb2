//! Clients create and close files, and other clients read them.
//!
//! It checks that any open after a close sees the complete file.

use std::{sync::Arc, time::Duration};

use forebay_proto::nfs4::{OpReply, open};
use parking_lot::Mutex;

use super::{
    block::{BLOCK, generate, verify},
    client::Client,
    corpus::jitter,
    ops,
};
use crate::{
    random::Random,
    record::{Kind, WrongBlock},
};

/// The first file number. Each client has a range of `FILES_PER_CLIENT` numbers.
const FIRST_FILE: u32 = 1 << 28;
const FILES_PER_CLIENT: u32 = 1 << 20;
/// The only version.
const VERSION: u64 = 1;

/// The file that each client has closed last.
#[derive(Debug, Default)]
pub struct ClosedFiles(Mutex<Vec<(u16, u32)>>);

fn path(file: u32) -> String {
    format!("data/made-{file}")
}

impl ClosedFiles {
    /// Creates files in a loop, and reads those of other clients.
    pub async fn create_and_read(self: Arc<Self>, client: Arc<Client>, mut random: Random, pause: Duration) {
        for number in 0.. {
            let file = FIRST_FILE + u32::from(client.number) * FILES_PER_CLIENT + number % FILES_PER_CLIENT;
            if client.write_new(&path(file), generate(file, VERSION, 0)).await {
                let mut closed = self.0.lock();
                closed.retain(|(writer, _)| *writer != client.number);
                closed.push((client.number, file));
            }
            tokio::time::sleep(jitter(&mut random, pause)).await;
            let other = self.0.lock().iter().find(|(writer, _)| *writer != client.number).copied();
            if let Some((_, file)) = other {
                read(&client, file).await;
            }
            tokio::time::sleep(jitter(&mut random, pause)).await;
        }
    }
}

async fn read(client: &Client, file: u32) {
    let Ok(open) = client.open(&path(file), open::ACCESS_READ, false).await else { return };
    let read = || vec![ops::putfh(&open.handle), ops::read(open.stateid(), 0, BLOCK as u32)];
    if let Some(OpReply::Read(Ok(read))) = client.call(Kind::Read, Some(&open), read).await.replies.pop() {
        let wrong = verify(read.data.as_bytes(), file, 0, VERSION..=VERSION).err();
        let at_us = client.recorder.now_us();
        let wrong = wrong.map(|what| WrongBlock { at_us, client: client.number, file, offset: 0, what });
        client.recorder.with_record(|record| {
            record.blocks_checked += 1;
            record.wrong_blocks.extend(wrong);
        });
    }
    client.close(open).await;
}
