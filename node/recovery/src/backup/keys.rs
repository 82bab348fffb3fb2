//! A node's recovery key: the stated one, or in a cluster one that is derived from the join token.

use std::sync::Arc;

use forebay_cluster::{join::JOIN_TOKEN, options::Token};
use forebay_meta::{MetadataStore, State, state::Feature};

use super::RecoveryKey;

#[derive(Debug)]
pub enum Keys {
    Stated(RecoveryKey),
    Derived(Derivation),
}

pub struct Derivation {
    cluster: String,
    configured: Token,
    /// The last result, after the rotated token for which it holds.
    last: tokio::sync::Mutex<Option<(Option<Vec<u8>>, RecoveryKey)>>,
}

impl std::fmt::Debug for Derivation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Derivation").finish_non_exhaustive()
    }
}

impl Keys {
    pub fn derived(cluster: String, configured: Token) -> Arc<Self> {
        Arc::new(Self::Derived(Derivation { cluster, configured, last: Default::default() }))
    }

    /// Whether the key may encrypt the backups of this state.
    pub fn may_write(&self, state: &State) -> bool {
        matches!(self, Self::Stated(_)) || state.supports(Feature::Base) && !state.exports.choices.has_stated_key
    }

    /// The key of the current join token, which a member has in its `replica`. It also opens backups under the configured one.
    pub(crate) async fn current(&self, replica: Option<&MetadataStore>) -> Result<RecoveryKey, String> {
        let derivation = match self {
            Self::Stated(key) => return Ok(key.clone()),
            Self::Derived(derivation) => derivation,
        };
        let mut last = derivation.last.lock().await;
        let rotated = replica.and_then(|it| it.read(|state| state.secrets.secret(JOIN_TOKEN).map(<[u8]>::to_vec)));
        if let Some((_, key)) = last.as_ref().filter(|(token, _)| *token == rotated) {
            return Ok(key.clone());
        }
        let mut tokens: Vec<_> =
            rotated.iter().cloned().chain([derivation.configured.0.clone().into_bytes()]).collect();
        tokens.dedup();
        let cluster = derivation.cluster.clone();
        let key = tokio::task::spawn_blocking(move || RecoveryKey::of_tokens(&tokens, &cluster)).await;
        Ok(last.insert((rotated, key.map_err(|error| error.to_string())?)).1.clone())
    }
}
