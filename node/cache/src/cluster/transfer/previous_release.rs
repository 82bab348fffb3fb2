//! A node of release 0.3.0 offers and takes the chunks in its RAM on a topic of their own.

use std::time::Duration;

use async_trait::async_trait;
use forebay_cluster::{
    control::Topic,
    membership::version_of_peer,
    rpc::{self, Empty, Postcard, Rpc, Service},
};
use forebay_meta::state::{BASE_VERSION, NodeId};
use forebay_store::{ChunkKey, ResidentChunk};
use serde::{Deserialize, Serialize};

use super::{IN_RAM, Offer, Offered, Transfers};

const RAM_OFFER_CHUNKS: usize = 64;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RamOffer {
    /// The ring that assigns the chunks to the receiver.
    epoch: u64,
    /// The file, version, index, length and expiry of each.
    chunks: Vec<(u128, u64, u32, u32, Option<u64>)>,
}

impl Rpc for RamOffer {
    const TOPIC: Topic = Topic::Chunks;
    const TIMEOUT: Duration = Offer::TIMEOUT;
    type Response = ();
    type RequestEncoding = Postcard;
    type ResponseEncoding = Empty;
}

impl Transfers {
    /// For a receiver that has taken nothing of an offer, as one of 0.3.0 does with chunks from RAM.
    pub(super) async fn repeat_ram_offer(&self, to: NodeId, offered: &[Offered]) {
        let in_ram = offered.iter().filter(|it| it.claim == IN_RAM);
        let chunks: Vec<_> = in_ram.map(|it| (it.file, it.version, it.index, it.length, it.expires)).collect();
        let is_previous = |version| version == BASE_VERSION;
        if chunks.is_empty() || !version_of_peer(&**self.coherence.control(), to).await.is_ok_and(is_previous) {
            return;
        }
        for chunks in chunks.chunks(RAM_OFFER_CHUNKS) {
            let offer = RamOffer { epoch: self.coherence.epoch(), chunks: chunks.to_vec() };
            if rpc::call(&**self.coherence.control(), to, &offer).await.is_err() {
                return;
            }
        }
    }
}

#[async_trait]
impl Service<RamOffer> for Transfers {
    async fn handle(&self, from: NodeId, RamOffer { epoch, chunks }: RamOffer) -> Option<()> {
        self.coherence.wait_for_ring(epoch).await;
        let offered = |(file, version, index, length, expires)| {
            Offered::in_ram(ResidentChunk { key: ChunkKey { file, version, index }, length, expires })
        };
        self.handle(from, Offer(chunks.into_iter().map(offered).collect())).await.map(drop)
    }
}
