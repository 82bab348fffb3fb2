//! Findings about TLS for clients: expired, expiring or unusable certificates, wrong names, and a missing client CA.
//!
//! The functions are pure: they read neither files nor the clock.

use std::time::Duration;

use forebay_server::files::ExportOptions;

use super::{Finding, Severity, say};
use crate::encryption::{Examined, Life};

const DAY: u64 = 86_400;
/// Warning thresholds for long-lived certificates, which are renewed manually.
const SOON: u64 = 30 * DAY;
const URGENT: u64 = 7 * DAY;
/// Thresholds for short-lived certificates, as divisors of the validity period. Automated renewal usually happens when
/// a third is left.
const SOON_PART: u64 = 3;
const URGENT_PART: u64 = 12;

/// The state of the node's TLS configuration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CertificateSample {
    /// Time since the Unix epoch.
    pub now: Duration,
    /// `None`: TLS is not configured.
    pub examined: Option<Examined>,
    /// A CA for client certificates is configured.
    pub believes_clients: bool,
    /// Exports that require TLS but no client certificate. Those that require one are in `by_certificate`.
    pub encrypted: Vec<String>,
    pub by_certificate: Vec<String>,
}

impl CertificateSample {
    /// Adds an export that the node serves.
    pub fn serves(&mut self, name: &str, options: &ExportOptions) {
        if !options.certificates.is_empty() {
            self.by_certificate.push(name.to_owned());
        } else if options.encrypted {
            self.encrypted.push(name.to_owned());
        }
    }
}

pub fn judge(sample: &CertificateSample, found: &mut Vec<Finding>) {
    let of = |exports: &[String]| exports.join(", ");
    let Some(examined) = &sample.examined else {
        let unseen = [&sample.encrypted[..], &sample.by_certificate[..]].concat();
        if !unseen.is_empty() {
            let why = format!("TLS is required for {}, but is off on this node", of(&unseen));
            say(
                found,
                Severity::Critical,
                "no-certificate",
                why,
                "Start the node with --tls-certificate and --tls-key.",
            );
        }
        return;
    };
    if !sample.believes_clients && !sample.by_certificate.is_empty() {
        let why = format!(
            "no client can access {}: client certificates are required, but no client CA is configured",
            of(&sample.by_certificate)
        );
        let advice = "Start the node with --tls-clients and the CA that signed the clients' certificates.";
        say(found, Severity::Critical, "no-client-authority", why, advice);
    }
    match &examined.life {
        Err(why) if examined.is_offered => {
            let advice = "Install a matching certificate and key; they are reloaded automatically. Until then the \
                node uses those that it loaded earlier, but only until it restarts.";
            say(found, Severity::Warning, "certificate-unusable", why.clone(), advice);
        }
        Err(why) => {
            let why = format!("TLS is unavailable: {why}");
            let advice = "Install a matching certificate and key; they are reloaded automatically.";
            say(found, Severity::Critical, "certificate-unusable", why, advice);
        }
        Ok(life) => ends(*life, sample.now.as_secs(), found),
    }
    if let [first, rest @ ..] = &examined.wrong_names[..] {
        let others = if rest.is_empty() { String::new() } else { format!(", and as {}", of(rest)) };
        let why = format!(
            "clients mount this node as {first}{others}, which its certificate does not cover, so they reject it"
        );
        let advice = "Reissue the certificate with every name that clients mount, or mount a name that it covers.";
        say(found, Severity::Warning, "certificate-name", why, advice);
    }
}

fn ends(life: Life, now: u64, found: &mut Vec<Finding>) {
    let (ends, whole) = (life.ends.as_secs(), life.ends.as_secs().saturating_sub(life.begins.as_secs()));
    let left = ends.saturating_sub(now);
    let severity = match left {
        0 => Severity::Critical,
        left if left < URGENT.min(whole / URGENT_PART) => Severity::Warning,
        left if left < SOON.min(whole / SOON_PART) => Severity::Info,
        _ => return,
    };
    let day = life.last_day();
    let why = match left {
        0 => format!("the TLS certificate expired on {day}; TLS clients reject it"),
        left if left < 2 * DAY => format!("the TLS certificate expires in {} hours", left / 3600),
        left => format!("the TLS certificate expires in {} days, on {day}", left / DAY),
    };
    say(
        found,
        severity,
        "certificate",
        why,
        "Replace the certificate. The node reloads it within ten seconds, without interrupting mounts.",
    );
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::UnixTime;

    use super::*;

    const NOW: u64 = 1_800_000_000;

    fn sample(left_hours: i64, whole_days: u64) -> CertificateSample {
        let ends = NOW.saturating_add_signed(left_hours * 3600);
        let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let life = Life { begins: at(ends - whole_days * DAY), ends: at(ends) };
        let examined = Some(Examined { is_offered: true, life: Ok(life), wrong_names: Vec::new() });
        CertificateSample { now: Duration::from_secs(NOW), examined, believes_clients: true, ..Default::default() }
    }

    fn judged(sample: &CertificateSample) -> Vec<(Severity, String, String)> {
        let mut found = Vec::new();
        judge(sample, &mut found);
        found.into_iter().map(|finding| (finding.severity, finding.what, finding.why)).collect()
    }

    #[test]
    fn certificate_expiry_is_reported_in_advance() {
        for (left_hours, whole_days, expected) in [
            (31 * 24, 365, None),
            (29 * 24, 365, Some((Severity::Info, "in 29 days, on 2027-02-13"))),
            (6 * 24, 365, Some((Severity::Warning, "in 6 days"))),
            (30, 365, Some((Severity::Warning, "in 30 hours"))),
            (-1, 365, Some((Severity::Critical, "expired on 2027-01-15"))),
            // A certificate that is renewed daily.
            (9, 1, None),
            (7, 1, Some((Severity::Info, "in 7 hours"))),
            (1, 1, Some((Severity::Warning, "in 1 hours"))),
        ] {
            let found = judged(&sample(left_hours, whole_days));
            match (&found[..], expected) {
                ([], None) => {}
                ([(severity, what, why)], Some((expected, part))) => {
                    assert_eq!((*severity, what.as_str()), (expected, "certificate"));
                    assert!(why.contains(part), "{why}");
                }
                _ => panic!("{left_hours}, {whole_days}: {found:?}"),
            }
        }
    }

    #[test]
    fn tls_problems_are_reported_with_the_affected_exports() {
        let of = |change: fn(&mut CertificateSample)| {
            let mut sample = sample(24 * 300, 365);
            sample.serves("/all", &ExportOptions::default());
            sample.serves("/tls", &ExportOptions { encrypted: true, ..ExportOptions::default() });
            let certificates = vec!["*.farm".into()];
            sample.serves("/farm", &ExportOptions { certificates, ..ExportOptions::default() });
            change(&mut sample);
            judged(&sample)
        };
        assert_eq!(of(|_| {}), []);
        for (change, severity, what, part) in [
            (
                (|sample| sample.examined = None) as fn(&mut CertificateSample),
                Severity::Critical,
                "no-certificate",
                "for /tls, /farm,",
            ),
            (
                |sample| sample.believes_clients = false,
                Severity::Critical,
                "no-client-authority",
                "no client can access /farm:",
            ),
            (
                |sample| sample.examined.as_mut().unwrap().life = Err("a is not the key of b".into()),
                Severity::Warning,
                "certificate-unusable",
                "a is not the key of b",
            ),
            (
                |sample| {
                    let life = Err("a is not the key of b".into());
                    sample.examined = Some(Examined { is_offered: false, life, wrong_names: Vec::new() });
                },
                Severity::Critical,
                "certificate-unusable",
                "TLS is unavailable: a is not the key of b",
            ),
            (
                |sample| sample.examined.as_mut().unwrap().wrong_names = vec!["nas".into(), "nas.farm".into()],
                Severity::Warning,
                "certificate-name",
                "as nas, and as nas.farm,",
            ),
        ] {
            let found = of(change);
            assert_eq!((found.len(), found[0].0, found[0].1.as_str()), (1, severity, what), "{found:?}");
            assert!(found[0].2.contains(part), "{found:?}");
        }
    }
}
