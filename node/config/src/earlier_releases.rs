//! What the exports of releases before 0.4.0 have meant, in today's options.

use crate::{ConfigError, ExportSettings, changed_options};

/// Stored options that those releases gave the meaning of an unstated one.
const FORMER_DEFAULTS: [&str; 2] = ["policy=close-to-open", "locks=on"];

impl ExportSettings {
    /// The options that spell out the access that those releases have assumed.
    pub fn former_access(&self) -> Vec<String> {
        let mut others = self.others.clone();
        others.extend((!self.is_local() && self.follows_clients.is_none()).then(|| "follow_clients=off".to_owned()));
        self.clients.or(true, false).stored_as_typed(others, &self.given)
    }

    /// The export with what those releases have assumed for all that it leaves unstated: the same clients and access, the
    /// same load on the source, the same behaviour in an outage, and local locks.
    ///
    /// # Errors
    /// The options that result contradict each other.
    pub fn as_assumed(&self) -> Result<Self, ConfigError> {
        let lacks = |key: &str| !self.is_local() && !self.others.iter().any(|option| option.starts_with(key));
        let freshness = [
            (lacks("policy=") && self.remote.cached.policy.checks_opens, "policy=one-second"),
            (lacks("policy=") && lacks("serve_stale="), "serve_stale=60"),
        ];
        let freshness: Vec<_> = freshness.into_iter().filter(|(is_due, _)| *is_due).map(|it| it.1.to_owned()).collect();
        let export = self.with_options(&changed_options(&self.former_access(), &freshness))?;
        match lacks("locks=") && export.needs_source_locks() {
            true => export.with_options(&changed_options(&export.given, &["locks=local".to_owned()])),
            false => Ok(export),
        }
    }

    /// As [`ExportSettings::as_assumed`], for an export that one of those releases has stored.
    ///
    /// # Errors
    /// The same.
    pub fn as_stored_earlier(&self) -> Result<Self, ConfigError> {
        let stated: Vec<_> = self.given.iter().filter(|it| !FORMER_DEFAULTS.contains(&it.as_str())).cloned().collect();
        self.with_options(&stated)?.as_assumed()
    }

    /// Whether the line would be refused today, or would mean something else than [it has](ExportSettings::as_assumed).
    pub fn relies_on_assumptions(&self) -> bool {
        let meaning =
            |export: Self| (export.rules(), export.others.into_iter().collect::<std::collections::BTreeSet<_>>());
        self.with_defaults().ok().map(meaning) != self.as_assumed().ok().map(meaning)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn export(options: &str) -> ExportSettings {
        format!("/t=nfs://filer/t,{options}").parse().unwrap()
    }

    #[test]
    fn assumptions_fill_only_what_is_unstated() {
        let sorted = |options: &[String]| options.iter().cloned().collect::<std::collections::BTreeSet<_>>();
        for (stored, expected) in [
            ("", "*,rw,insecure,follow_clients=off,policy=one-second,serve_stale=60,locks=local"),
            (
                "locks=on,policy=close-to-open",
                "*,rw,insecure,follow_clients=off,policy=one-second,serve_stale=60,locks=local",
            ),
            (
                "10.0.0.0/8,ro,secure,serve_stale=0",
                "10.0.0.0/8,ro,secure,follow_clients=off,policy=one-second,serve_stale=0",
            ),
            ("policy=read-mostly,locks=off", "*,rw,insecure,follow_clients=off,policy=read-mostly,locks=off"),
            ("source_writers=none", "*,rw,insecure,follow_clients=off,source_writers=none,serve_stale=60"),
        ] {
            let migrated = export(stored).as_stored_earlier().unwrap();
            assert_eq!(sorted(&migrated.given), sorted(&export(expected).given), "{stored}");
            let access = |export: &ExportSettings| -> Vec<_> {
                export.rules().iter().map(|it| (it.clients.clone(), it.read_only, it.is_secure)).collect()
            };
            assert_eq!(access(&migrated), access(&export(stored)), "{stored}");
            assert!(export(stored).relies_on_assumptions() && !migrated.relies_on_assumptions(), "{stored}");
        }
    }

    #[test]
    fn line_relies_on_assumptions_until_it_states_each() {
        let options = ["10.0.0.0/8", "rw", "secure", "follow_clients=on", "policy=close-to-open", "locks=on"];
        assert!(!export(&options.join(",")).relies_on_assumptions());
        for left_out in options {
            let rest: Vec<_> = options.into_iter().filter(|option| *option != left_out).collect();
            assert!(export(&rest.join(",")).relies_on_assumptions(), "{left_out}");
        }
    }
}
