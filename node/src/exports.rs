//! Applies the metadata store's export table to this node, and reports to peers which changes are applied.
//!
//! One task makes all changes. An export becomes visible after its source is started. A removed export first leaves the
//! namespace, then its clients' state is released, and then its source is closed. An export that cannot be served here
//! does not affect the others.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use async_trait::async_trait;
use bytes::Bytes;
use forebay_cluster::{
    control::{Answerer, Control, MESSAGE_MAX, Topic},
    form::{decode, encode},
    life::Cluster,
};
use forebay_meta::{
    MetadataStore,
    state::{ExportRecord, NodeId, NodeState, is_inside},
};
use forebay_server::{files::Export, server::Server};
use forebay_sources::local::{LocalOptions, LocalSource};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{
    config::{ExportConfig, SourceConfig, refuse_local},
    source::{Source, network::Network},
};

/// Interval between polls of the export table.
const LOOK: Duration = Duration::from_millis(100);
/// How often an export that cannot be served is tried again.
const AGAIN: Duration = Duration::from_secs(5);
/// How long to wait for a committed change to be applied.
const APPLY_MAX: Duration = Duration::from_secs(5);
/// Timeout for a peer's response.
const ASK_MAX: Duration = Duration::from_secs(7);

/// A request between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Question {
    /// Waits until this record, or the removal for `None`, is applied.
    InForce { name: String, record: Option<ExportRecord> },
    /// Requests the number of opens in the export.
    Opens { name: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Answer {
    /// The change is applied, with the error if the export cannot be served.
    InForce(Option<String>),
    Behind,
    Opens(u64),
}

/// The state of a change on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    pub node: u64,
    /// "applied"; "behind" if not yet applied; "silent" if the node did not respond; "failed" if it cannot serve the
    /// export.
    pub state: AppliedState,
    /// The error, if the state is "failed".
    #[serde(default)]
    pub why: Option<String>,
}

/// See [`Applied`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AppliedState {
    Applied,
    Behind,
    Silent,
    Failed,
}

#[derive(Clone, Debug)]
struct InForce {
    record: ExportRecord,
    outcome: Result<Arc<Export>, Failed>,
}

#[derive(Clone, Debug)]
struct Failed {
    why: String,
    at: Instant,
}

/// The exports of a cluster node.
pub struct Exports {
    plane: MetadataStore,
    me: NodeId,
    control: Arc<dyn Control>,
    server: Arc<Server>,
    network: Arc<Network>,
    /// The applied exports by name. Only `refresh` changes them.
    in_force: Mutex<BTreeMap<String, InForce>>,
    /// Serialises this node's export changes, each of which is a read-modify-write.
    pub(crate) changing: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for Exports {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Exports").field("me", &self.me).finish_non_exhaustive()
    }
}

impl Exports {
    /// Applies the exports in this node's replica of the metadata store. Run [`Exports::follow`] afterwards.
    pub fn begin(cluster: &Cluster, server: Arc<Server>, network: Arc<Network>) -> Arc<Self> {
        let exports = Arc::new(Self {
            plane: cluster.plane.clone(),
            me: cluster.me,
            control: cluster.control.clone(),
            server,
            network,
            in_force: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
        });
        exports.refresh();
        cluster.register(Topic::Exports, Arc::new(Answers(Arc::downgrade(&exports))));
        exports
    }

    /// Polls the metadata store and applies changes. Never returns.
    pub async fn follow(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LOOK).await;
            self.refresh();
        }
    }

    pub fn plane(&self) -> &MetadataStore {
        &self.plane
    }

    /// Why an export in the metadata store is not served here.
    pub fn failure(&self, name: &str) -> Option<String> {
        let in_force = self.in_force.lock();
        in_force.get(name)?.outcome.as_ref().err().map(|failed| failed.why.clone())
    }

    /// Applies pending changes of the export table.
    fn refresh(&self) {
        let Some(wanted) = self.news() else { return };
        let before = self.in_force.lock().clone();
        let mut now: BTreeMap<String, InForce> = BTreeMap::new();
        for (name, record) in wanted {
            let known = before.get(&name).filter(|known| known.record.source == record.source);
            let above = now.keys().find(|above| is_inside(&name, above));
            let in_force = match above {
                // The metadata store now rejects nested exports, but an earlier release may have accepted one.
                Some(above) => {
                    let failed = Failed { why: format!("it is nested in export {above}"), at: Instant::now() };
                    InForce { record, outcome: Err(failed) }
                }
                None => self.put_in_force(&name, record, known),
            };
            now.insert(name, in_force);
        }
        let is_served = |name: &str, export: &Export| {
            now.get(name).is_some_and(|now| now.outcome.as_ref().is_ok_and(|other| other.id() == export.id()))
        };
        let served = before.iter().filter_map(|(name, known)| Some((name, known.outcome.as_ref().ok()?)));
        let gone: Vec<_> = served.filter(|(name, export)| !is_served(name, export)).map(|(name, _)| name).collect();
        let exports = now.values().filter_map(|known| known.outcome.as_ref().ok().cloned()).collect();
        match self.server.namespace.replace(exports) {
            Ok(fsids) if !fsids.is_empty() || !gone.is_empty() => {
                let freed = self.server.files.release_file_systems(&fsids.into_iter().collect());
                let opens: usize = freed.iter().map(|file| file.opens).sum();
                let server = self.server.clone();
                // Release in the background, since many opens take a while. Their stateids are already invalid.
                tokio::spawn(async move { server.give_up_freed(&freed).await });
                for name in gone {
                    // A replacement of the same name already has its own source, which must stay.
                    if !now.contains_key(name) {
                        self.network.remove(name);
                    }
                    tracing::info!(%name, opens, "export removed");
                }
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%error, "cannot update the namespace; exports are unchanged (this is a bug)"),
        }
        *self.in_force.lock() = now;
    }

    /// The export table, if it differs from what is applied or a failed export is due for a retry.
    fn news(&self) -> Option<Vec<(String, ExportRecord)>> {
        let in_force = self.in_force.lock();
        let is_due = |known: &InForce| known.outcome.as_ref().is_err_and(|failed| failed.at.elapsed() >= AGAIN);
        self.plane.read(|state| {
            let same = state.exports.iter().eq(in_force.iter().map(|(name, known)| (name.as_str(), &known.record)));
            let wanted = || state.exports.iter().map(|(name, record)| (name.to_owned(), record.clone())).collect();
            (!same || in_force.values().any(is_due)).then(wanted)
        })
    }

    fn put_in_force(&self, name: &str, record: ExportRecord, known: Option<&InForce>) -> InForce {
        let outcome = match known {
            Some(known) if known.record == record && known.outcome.is_ok() => known.outcome.clone(),
            Some(InForce { outcome: Ok(export), .. }) => self.reshape(name, &record, export),
            _ => self.open(name, &record),
        };
        if let Err(failed) = &outcome {
            let is_known = known.is_some_and(|known| known.outcome.as_ref().is_err_and(|old| old.why == failed.why));
            if !is_known {
                tracing::error!(%name, why = failed.why, "cannot serve export on this node; retrying");
            }
        }
        InForce { record, outcome }
    }

    /// Applies new options to an export. If they cannot be parsed, as may happen with another release's, the old ones
    /// stay.
    fn reshape(&self, name: &str, record: &ExportRecord, export: &Arc<Export>) -> Result<Arc<Export>, Failed> {
        match ExportConfig::of_record(name, record) {
            Ok(config) => {
                self.network.reshape(&config);
                tracing::info!(%name, options = record.options.join(","), "export options changed");
                Ok(Arc::new(export.with_options(config.options)))
            }
            Err(error) => {
                tracing::error!(%name, %error, "cannot parse the export's new options; keeping the previous ones");
                Ok(export.clone())
            }
        }
    }

    fn open(&self, name: &str, record: &ExportRecord) -> Result<Arc<Export>, Failed> {
        let failed = |why: String| Failed { why, at: Instant::now() };
        let config = ExportConfig::of_record(name, record).map_err(|error| failed(error.to_string()))?;
        refuse_local(std::slice::from_ref(&config)).map_err(|error| failed(error.to_string()))?;
        // Remove the source that previously had this name.
        if self.network.source(name).is_some() {
            self.network.remove(name);
        }
        let opened = open(&config, &self.network).map_err(|error| failed(format!("{error:#}")))?;
        let access = if opened.options.read_only { "ro" } else { "rw" };
        tracing::info!(%name, source = record.source, access, "serving export");
        Ok(Arc::new(opened))
    }

    /// Waits until a change is applied on this node.
    async fn applied_here(&self, name: &str, record: Option<&ExportRecord>) -> Answer {
        let begun = Instant::now();
        loop {
            let now = self.in_force.lock().get(name).cloned();
            if now.as_ref().map(|known| &known.record) == record {
                return Answer::InForce(now.and_then(|known| known.outcome.err()).map(|failed| failed.why));
            }
            if begun.elapsed() > APPLY_MAX {
                return Answer::Behind;
            }
            tokio::time::sleep(LOOK / 4).await;
        }
    }

    fn opens_here(&self, name: &str) -> u64 {
        let export = self.in_force.lock().get(name).and_then(|known| known.outcome.as_ref().ok().cloned());
        let Some(export) = export else { return 0 };
        let fsids = self.server.namespace.indices(&export).into_iter().collect();
        self.server.files.opens_on(&fsids) as u64
    }

    /// The state of a committed change on every node that has not failed. `record` is `None` for a removal.
    pub async fn applied(&self, name: &str, record: Option<&ExportRecord>) -> Vec<Applied> {
        let question = Question::InForce { name: name.to_owned(), record: record.cloned() };
        let answers = self.ask_all(&question).await;
        let applied = |(node, answer): (NodeId, Option<Answer>)| {
            let (state, why) = match answer {
                Some(Answer::InForce(None)) => (AppliedState::Applied, None),
                Some(Answer::InForce(why)) => (AppliedState::Failed, why),
                Some(Answer::Behind) => (AppliedState::Behind, None),
                Some(Answer::Opens(_)) | None => (AppliedState::Silent, None),
            };
            Applied { node: node.0, state, why }
        };
        answers.into_iter().map(applied).collect()
    }

    /// The number of opens in an export, by node; `None` for a node that does not respond.
    pub async fn opens(&self, name: &str) -> Vec<(u64, Option<u64>)> {
        let answers = self.ask_all(&Question::Opens { name: name.to_owned() }).await;
        let opens = |answer| if let Some(Answer::Opens(opens)) = answer { Some(opens) } else { None };
        answers.into_iter().map(|(node, answer)| (node.0, opens(answer))).collect()
    }

    async fn ask_all(&self, question: &Question) -> Vec<(NodeId, Option<Answer>)> {
        let nodes: Vec<NodeId> = self.plane.read(|state| {
            let there = state.nodes.iter().filter(|(_, node)| node.state != NodeState::Lost);
            there.map(|(id, _)| id).collect()
        });
        let ask = async |node: NodeId| {
            if node == self.me {
                return (node, Some(self.answer(question.clone()).await));
            }
            let asked = self.control.call(node, Topic::Exports, encode(question), ASK_MAX).await;
            (node, asked.ok().and_then(|answer| decode(&answer, MESSAGE_MAX)))
        };
        futures_util::future::join_all(nodes.into_iter().map(ask)).await
    }

    async fn answer(&self, question: Question) -> Answer {
        match question {
            Question::InForce { name, record } => self.applied_here(&name, record.as_ref()).await,
            Question::Opens { name } => Answer::Opens(self.opens_here(&name)),
        }
    }
}

/// Handles requests from peers.
struct Answers(Weak<Exports>);

#[async_trait]
impl Answerer for Answers {
    async fn answer(&self, _from: NodeId, message: Bytes) -> Option<Bytes> {
        let question = decode(&message, MESSAGE_MAX)?;
        Some(encode(&self.0.upgrade()?.answer(question).await))
    }
}

/// Creates an export with its source. A remote source starts to connect.
///
/// # Errors
/// The local directory cannot be served, or there is no cache for a remote source.
pub fn open(config: &ExportConfig, network: &Network) -> anyhow::Result<Export> {
    let source = match &config.source {
        SourceConfig::Local(path) => {
            let source = LocalSource::open(path, LocalOptions::default());
            Source::Local(Arc::new(source.with_context(|| format!("cannot serve export {}", config.name))?))
        }
        SourceConfig::Nfs4(_) | SourceConfig::Nfs3(_) => {
            let source =
                network.add(config).context("no cache or TLS configuration is available for the NFS source")?;
            Source::Cached(source.cached.clone())
        }
    };
    Ok(Export::new(config.name.clone(), config.url.clone(), config.options.clone(), source))
}
