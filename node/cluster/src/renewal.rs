//! Renews this node's certificate before it expires.
//!
//! A new certificate is written to disk before it is presented. Existing connections are unaffected.

use std::time::{Duration, SystemTime};

use forebay_meta::MetadataStore;
use forebay_proto::cluster::ClusterId;

use super::enter::{Files, Membership, authority, seconds};
use crate::identity::{NODE_LIFE, NodeKey, PeerIdentity};

/// How often to check whether renewal is due.
const LOOK: Duration = Duration::from_secs(3600);
const DAY: u64 = 86_400;

/// The certificate renewal task.
pub(super) struct Renewal {
    pub plane: MetadataStore,
    pub files: Files,
    pub key: NodeKey,
    pub identity: PeerIdentity,
    pub membership: Membership,
}

impl Renewal {
    /// Checks every [`LOOK`], and renews the certificate when it is due. Never returns.
    pub async fn run(mut self) {
        loop {
            if is_due(self.membership.issued, SystemTime::now()) {
                match self.renew().await {
                    Ok(()) => tracing::info!("node certificate renewed"),
                    Err(why) => {
                        tracing::warn!(why, "cannot renew the node certificate; retrying in an hour")
                    }
                }
            }
            let days = days_left(self.membership.issued, SystemTime::now());
            ::metrics::gauge!("forebay_certificate_days").set(days as f64);
            tokio::time::sleep(LOOK).await;
        }
    }

    async fn renew(&mut self) -> Result<(), String> {
        let authority = authority(&self.plane, ClusterId(self.membership.cluster.into_bytes())).await?;
        let now = SystemTime::now();
        let issued = authority.issue(self.identity.node, self.key.public_key(), now);
        let certificate = issued.map_err(|error| error.to_string())?;
        let membership = Membership { certificate, issued: seconds(now), ..self.membership.clone() };
        self.files.keep(&membership).map_err(|error| error.to_string())?;
        self.identity.renew(&membership.certificate, &self.key).map_err(|error| error.to_string())?;
        self.membership = membership;
        Ok(())
    }
}

/// Renewal is due after two thirds of the validity period, which leaves more than a year to notice failures.
fn is_due(issued: u64, now: SystemTime) -> bool {
    seconds(now) >= issued + NODE_LIFE.as_secs() / 3 * 2
}

fn days_left(issued: u64, now: SystemTime) -> u64 {
    (issued + NODE_LIFE.as_secs()).saturating_sub(seconds(now)) / DAY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_renewed_at_two_thirds_of_its_validity() {
        let issued = 1_700_000_000;
        let after = |days: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(issued + days * DAY);
        let life = NODE_LIFE.as_secs() / DAY;
        assert!(!is_due(issued, after(life / 3 * 2 - 1)) && is_due(issued, after(life / 3 * 2 + 1)));
        assert!(is_due(0, after(0)), "a certificate of release 0.1.0 has no issue time");
        assert_eq!([days_left(issued, after(0)), days_left(issued, after(life + 9))], [life, 0]);
        // The clock was wrong when the certificate was issued.
        assert!(!is_due(issued, SystemTime::UNIX_EPOCH));
    }
}
