//! Message handling in a simulated node.
//!
//! It calls the real coherence state machines in the same order as `forebay_coherence` does (`answer` in
//! `coherence.rs`, and write intents in `holds.rs`), and leaves all decisions to them.

use forebay_meta::state::NodeId;
use forebay_node::ring::{Begun, Grant, MutationId, Refusal};
use forebay_proto::cluster::FileKey;

use super::{
    Event, World,
    clients::{Operation, PAUSE},
    node::Change,
};
use crate::fleet::said::Said;

/// The source's latency for a mutation, in milliseconds.
const SOURCE: u64 = 2;

impl World {
    pub fn hear(&mut self, from: NodeId, to: NodeId, said: Said) {
        let (now, instant) = (self.now, self.instant());
        let node = self.nodes.get_mut(&to).expect("it is there");
        match said {
            Said::Renew { sent } => {
                self.store.heard.insert(from, now);
                let process = self.nodes.get(&from).map_or(0, |node| node.process);
                self.store.waiting.push((from, process, sent));
            }
            Said::Renewed { sent, is_held } => self.renewed(to, sent, is_held),
            Said::Heartbeat { heartbeat, sent } => {
                let reply = node.owner.heartbeat(heartbeat, now);
                self.send(to, from, Said::HeartbeatReply { reply, sent });
            }
            Said::HeartbeatReply { reply, sent } => node.holder.heartbeat_answered(from, sent, reply),
            Said::Release { epoch } => {
                node.owner.seen_by(from, epoch);
                let mine = node.owner.epoch();
                let epoch = (mine >= epoch && node.owner.has_released(now)).then_some(mine);
                self.send(to, from, Said::Released { epoch });
            }
            Said::Released { epoch } => {
                if let Some(epoch) = epoch {
                    node.owner.released_by(from, epoch);
                }
            }
            Said::Look { ask, operation } => {
                let grant = node.owner.grant(from, ask.epoch, ask.file, ask.number, now);
                if !matches!(grant, Grant::Refused(_)) {
                    self.tally.source += u64::from(!node.knows(to, ask.file));
                    node.known.insert(ask.file, instant);
                }
                self.send(to, from, Said::Seen { ask, operation, grant });
            }
            Said::Seen { ask, operation, grant } => {
                let believed = match grant {
                    Grant::Believe { incarnation } => Some((from, incarnation)),
                    _ => None,
                };
                // Ignore the response if the operation was retried elsewhere.
                if node.waiting.get(&operation) == Some(&(from, Some(ask))) {
                    node.waiting.remove(&operation);
                    node.holder.asked(ask, believed);
                    match grant {
                        Grant::Refused(_) => self.retry(operation),
                        _ => self.over(operation),
                    }
                }
            }
            Said::Hold { file, number, epoch, operation } => self.hold(to, from, (file, number, epoch), operation),
            Said::Held { operation, held } => self.held(to, from, operation, held),
            Said::Done { held, operation, .. } => {
                let is_good = self.finish(to, held);
                self.send(to, from, Said::Heard { operation, is_good });
            }
            Said::Heard { operation, is_good } => self.heard(to, from, operation, is_good),
            Said::Recall { file, held } => {
                node.holder.recall(file);
                self.send(to, from, Said::Forgotten { held });
            }
            Said::Forgotten { held } => {
                if node.owner.acknowledged(held, from) {
                    self.ready(to, held);
                }
            }
        }
    }

    /// Registers a write intent of node `by` at the file owner.
    pub fn hold(&mut self, id: NodeId, by: NodeId, (file, number, epoch): (FileKey, u64, u64), operation: u64) {
        let node = self.nodes.get_mut(&id).expect("it is there");
        node.owner.forgot(by, file, number);
        let (held, recall) = match node.owner.begin(by, epoch, file, number, self.now) {
            Begun::Ready(held) => (held, Vec::new()),
            Begun::Recall(held, nodes) => (held, nodes),
            Begun::Refused(Refusal::Busy | Refusal::NoLease | Refusal::Settling) => {
                // Redeliver the request until the file owner is ready or refuses it for good.
                let said = Said::Hold { file, number, epoch, operation };
                return self.at(PAUSE, Event::Said { from: by, to: id, said });
            }
            Begun::Refused(_) => return self.tell_held(id, by, operation, None),
        };
        node.changes.insert(held, Change { file, by, operation, since: self.now });
        if recall.is_empty() {
            return self.ready(id, held);
        }
        recall.into_iter().for_each(|holder| self.send(id, holder, Said::Recall { file, held }));
    }

    /// Answers a write intent once all grants for the file are invalidated.
    pub fn ready(&mut self, id: NodeId, held: MutationId) {
        let node = &self.nodes[&id];
        let Some(Change { by, operation, .. }) = node.changes.get(&held) else { return };
        let (by, operation) = (*by, *operation);
        let may = node.owner.may_proceed(held, self.now);
        if !may {
            self.finish(id, held);
        }
        self.tell_held(id, by, operation, may.then_some(held));
    }

    fn tell_held(&mut self, id: NodeId, by: NodeId, operation: u64, held: Option<MutationId>) {
        match by == id {
            true => self.held(id, id, operation, held),
            false => self.send(id, by, Said::Held { operation, held }),
        }
    }

    fn held(&mut self, id: NodeId, owner: NodeId, operation: u64, held: Option<MutationId>) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).expect("it is there");
        let is_awaited = owner == id || node.waiting.get(&operation) == Some(&(owner, None));
        let at = self.operations.get(&operation).filter(|_| is_awaited);
        match (at, held) {
            (Some(Operation { file, number: Some(number), is_made, .. }), Some(held)) => {
                if *is_made {
                    return self.tell_done(id, owner, operation, held);
                }
                node.owner.change_goes_out(*number, (*file, Vec::new()), owner, now);
                self.tally.source += 1;
                // Stop waiting, so that a ring change does not send the mutation to the source again.
                node.waiting.remove(&operation);
                self.at(SOURCE, Event::Made(operation, owner, held));
            }
            (Some(_), None) => self.retry(operation),
            (None, None) => {}
            // The operation no longer waits for this write intent, so release it.
            (_, Some(held)) => {
                let file = FileKey { fsid: 1, fileid: 0 };
                match owner == id {
                    true => drop(self.finish(id, held)),
                    false => self.send(id, owner, Said::Done { file, held, operation: 0 }),
                }
            }
        }
    }

    pub fn made(&mut self, id: u64, owner: NodeId, held: MutationId) {
        let Some(operation) = self.operations.get_mut(&id) else { return };
        let (at, Some(number)) = (operation.node, operation.number) else { return };
        operation.is_made = true;
        let Some(node) = self.nodes.get_mut(&at) else { return };
        node.owner.change_is_made(number);
        self.tell_done(at, owner, id, held);
    }

    fn tell_done(&mut self, id: NodeId, owner: NodeId, operation: u64, held: MutationId) {
        let Some(file) = self.operations.get(&operation).map(|operation| operation.file) else { return };
        if owner == id {
            let is_good = self.finish(id, held);
            return self.heard(id, id, operation, is_good);
        }
        let node = self.nodes.get_mut(&id).expect("it is there");
        node.waiting.insert(operation, (owner, None));
        if node.rings.owner_of(file) != Some(owner) {
            // The file has a new owner, which must be notified of the mutation.
            self.retry(operation);
        }
        self.send(id, owner, Said::Done { file, held, operation });
    }

    /// Releases a write intent at the file owner. Returns whether that node owned the file throughout.
    fn finish(&mut self, id: NodeId, held: MutationId) -> bool {
        let (now, instant) = (self.now, self.instant());
        let node = self.nodes.get_mut(&id).expect("it is there");
        let Some(change) = node.changes.remove(&held) else { return false };
        let is_good = node.owner.finish(held, now);
        if is_good {
            node.known.insert(change.file, instant);
        }
        is_good
    }

    fn heard(&mut self, id: NodeId, from: NodeId, operation: u64, is_good: bool) {
        let node = self.nodes.get_mut(&id).expect("it is there");
        if from != id && node.waiting.get(&operation) != Some(&(from, None)) {
            return;
        }
        node.waiting.remove(&operation);
        let Some(Operation { file, number: Some(number), .. }) = self.operations.get(&operation) else { return };
        if !is_good {
            // The current file owner must be notified of the mutation.
            return self.retry(operation);
        }
        node.owner.change_is_known(*number);
        node.holder.change_ends(*file);
        self.over(operation);
    }
}
