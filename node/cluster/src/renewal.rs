//! Renews this node's certificate before it expires.
//!
//! A new certificate is written to disk before it is presented. Existing connections are unaffected.

use std::time::{Duration, SystemTime};

use forebay_meta::MetadataStore;
use forebay_proto::cluster::ClusterId;

use super::join::{Membership, MembershipFiles, load_authority, unix_seconds};
use crate::identity::{NODE_VALIDITY, NodeKey, PeerIdentity};

/// How often to check whether renewal is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const DAY: u64 = 86_400;

/// The certificate renewal task.
pub(super) struct Renewal {
    pub metadata: MetadataStore,
    pub files: MembershipFiles,
    pub key: NodeKey,
    pub identity: PeerIdentity,
    pub membership: Membership,
}

impl Renewal {
    /// Checks every [`CHECK_INTERVAL`], and renews the certificate when it is due. Never returns.
    pub async fn run(mut self) {
        loop {
            if is_due(self.membership.issued, SystemTime::now()) {
                match self.renew().await {
                    Ok(()) => tracing::info!("node certificate renewed"),
                    Err(error) => {
                        tracing::warn!(error, "cannot renew the node certificate; retrying in an hour")
                    }
                }
            }
            let days = days_left(self.membership.issued, SystemTime::now());
            ::metrics::gauge!("forebay_certificate_days").set(days as f64);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn renew(&mut self) -> Result<(), String> {
        let authority = load_authority(&self.metadata, ClusterId(self.membership.cluster.into_bytes())).await?;
        let now = SystemTime::now();
        let issued = authority.issue(self.identity.node, self.key.public_key(), now);
        let certificate = issued.map_err(|error| error.to_string())?;
        let membership = Membership { certificate, issued: unix_seconds(now), ..self.membership.clone() };
        self.files.save(&membership).map_err(|error| error.to_string())?;
        self.identity.renew(&membership.certificate, &self.key).map_err(|error| error.to_string())?;
        self.membership = membership;
        Ok(())
    }
}

/// Renewal is due after two thirds of the validity period, which leaves more than a year to notice failures.
fn is_due(issued: u64, now: SystemTime) -> bool {
    unix_seconds(now) >= issued + NODE_VALIDITY.as_secs() / 3 * 2
}

fn days_left(issued: u64, now: SystemTime) -> u64 {
    (issued + NODE_VALIDITY.as_secs()).saturating_sub(unix_seconds(now)) / DAY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_renewed_at_two_thirds_of_its_validity() {
        let issued = 1_700_000_000;
        let after = |days: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(issued + days * DAY);
        let validity = NODE_VALIDITY.as_secs() / DAY;
        assert!(!is_due(issued, after(validity / 3 * 2 - 1)) && is_due(issued, after(validity / 3 * 2 + 1)));
        assert!(is_due(0, after(0)), "a certificate of release 0.1.0 has no issue time");
        assert_eq!([days_left(issued, after(0)), days_left(issued, after(validity + 9))], [validity, 0]);
        // The clock was wrong when the certificate was issued.
        assert!(!is_due(issued, SystemTime::UNIX_EPOCH));
    }
}
