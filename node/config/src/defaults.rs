//! What an operator must state, and what applies where nothing is stated.
//!
//! A stored export record keeps the meaning of release 0.3.0 for what it leaves out. Input therefore gets today's defaults
//! spelled out before it is served or stored (decision 69).

use forebay_cache::Consistency;
use forebay_server::files::Locking;

use crate::{ConfigError, ExportSettings};

/// The settings whose defaults depend on the cluster's history, as the operator has stated them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stated {
    /// SIGTERM stops a cluster node, and does not make it leave.
    pub has_persistent_disks: Option<bool>,
    pub has_balancer: Option<bool>,
    pub id_domain: Option<String>,
    /// `--backup off`, without another destination.
    pub refuses_backups: bool,
}

/// What each export means, such as by [`ExportSettings::with_defaults`].
///
/// # Errors
/// The message has each one that is refused.
pub fn all_meant(
    exports: &[ExportSettings],
    meaning: impl Fn(&ExportSettings) -> Result<ExportSettings, ConfigError>,
) -> Result<Vec<ExportSettings>, ConfigError> {
    let mut errors = Vec::new();
    let all = exports.iter().filter_map(|export| meaning(export).map_err(|error| errors.push(error.0)).ok()).collect();
    if errors.is_empty() { Ok(all) } else { Err(ConfigError(errors.join("\n"))) }
}

impl ExportSettings {
    /// The export with today's defaults spelled out.
    ///
    /// # Errors
    /// It does not state its clients, or `ro` or `rw`, or admits more clients than it seems to. The message has a line to use.
    pub fn with_defaults(&self) -> Result<Self, ConfigError> {
        self.check_widenings()?;
        let mut others = self.others.clone();
        others.extend((self.is_rule() && self.follows_clients.is_none()).then(|| "follow_clients=on".to_owned()));
        let options = self.clients.or(false, true).stored_as_typed(others, &self.given);
        if self.names_clients && self.clients.states_writability() {
            return self.with_options(&options);
        }
        let example = |option: String| if option == "*" && !self.names_clients { "10.0.0.0/8".into() } else { option };
        Err(ConfigError(format!(
            "export `{}` must state its clients (a network, an address, a name, or `*` for all), and `ro` or `rw`. For example:\n  {}\n\
             This grants what releases before 0.4.0 granted:\n  {}",
            self.name,
            self.line(&options.into_iter().map(example).collect::<Vec<_>>()),
            self.line(&self.former_access()),
        )))
    }

    /// Fails if the line names some clients, and admits all.
    pub fn check_widenings(&self) -> Result<(), ConfigError> {
        self.widenings.first().map_or(Ok(()), |why| Err(ConfigError(format!("export `{}`: {why}", self.name))))
    }

    /// Whether `locks=on` sends the locks of some of the export's clients to the source.
    pub(crate) fn needs_source_locks(&self) -> bool {
        let is_exact = matches!(self.remote.cached.policy.consistency, Consistency::CloseToOpen | Consistency::Strict);
        let is_writable = !self.options.read_only || self.rules().iter().any(|rule| !rule.read_only);
        !self.is_local()
            && self.options.locks == Locking::On
            && !self.remote.is_sole_writer
            && (is_exact || is_writable)
    }

    /// The argument of `--export` for this export with these options.
    pub fn line(&self, options: &[String]) -> String {
        [&[format!("{}={}", self.name, self.url.replace(',', "%2C"))], options].concat().join(",")
    }

    pub(crate) fn with_options(&self, options: &[String]) -> Result<Self, ConfigError> {
        Self::new(&self.name, &self.url, options.iter().map(String::as_str))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn export(options: &str) -> ExportSettings {
        format!("/t=nfs://filer/t,{options}").parse().unwrap()
    }

    #[test]
    fn input_gets_reserved_ports_and_the_servers_lists() {
        for (typed, stored) in [
            ("10.0.0.0/8,ro", "10.0.0.0/8,ro,secure"),
            ("rw,*,insecure", "rw,*,insecure"),
            ("*(no_root_squash)", "*,no_root_squash,ro,secure"),
            ("10.0.0.1(rw,insecure),10.0.0.0/8(ro)", "10.0.0.1/32(insecure,rw),10.0.0.0/8(ro,secure)"),
            ("*,ro,discover=on", "*,ro,discover=on,follow_clients=on,secure"),
        ] {
            let export = export(typed).with_defaults().unwrap();
            assert_eq!(export.given.join(","), stored);
            assert_eq!(export.with_defaults().unwrap(), export);
        }
    }

    #[test]
    fn refusal_prints_a_safe_line_and_one_with_the_former_meaning() {
        for typed in ["", "ro", "10.0.0.0/8,secure", "*", "discover=on,rw", "all_squash,10.0.0.0/8"] {
            let message = export(typed).with_defaults().unwrap_err().0;
            let lines = message.lines().filter_map(|line| line.strip_prefix("  "));
            let lines: Vec<_> =
                lines.map(|line| line.parse::<ExportSettings>().unwrap().with_defaults().unwrap()).collect();
            assert!(lines[0].options.is_secure && (lines[0].options.read_only || typed.contains("rw")), "{message}");
            assert_eq!((lines[1].rules(), lines[1].follows_clients), (export(typed).rules(), Some(false)), "{message}");
        }
    }

    #[test]
    fn line_that_names_some_clients_and_admits_all_is_refused() {
        for typed in ["10.0.0.0/8 (rw)", "10.0.0.0/8,*,rw"] {
            assert!(export(typed).with_defaults().unwrap_err().0.contains("remove"), "{typed}");
        }
        assert_eq!(export("10.0.0.0/8,*,rw").rules(), export("10.0.0.0/8,rw").rules());
    }
}
