//! What is known of a call once it has ended, and how traces select calls.

use forebay_proto::rpc::Credential;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::files::Caller;

/// `docs/tracing.md` describes the fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallRecord {
    /// When it began, since the Unix epoch.
    pub time_us: u64,
    pub node: u64,
    /// Its ID in the log, in hexadecimal.
    pub call: Option<String>,
    pub client: String,
    /// The machine name of AUTH_SYS, or the Kerberos principal.
    pub host: String,
    /// Before squashing.
    pub uid: Option<u32>,
    pub operation: String,
    pub export: String,
    /// See [`forebay_telemetry::path_text::encode_path`].
    pub path: Option<String>,
    /// Otherwise `…` stands for names in `path`.
    pub is_path_known: bool,
    /// Of the file, or of its directory if the call has named it.
    pub file_id: Option<u64>,
    /// The new name of a rename or a link, and the file ID of its directory.
    pub new_path: Option<String>,
    pub new_file_id: Option<u64>,
    pub offset: Option<u64>,
    pub length: Option<u64>,
    pub result: String,
    pub duration_us: u64,
    /// The tier that a READ's data came from.
    pub tier: Option<String>,
    /// The label of the cause of the longest wait.
    pub waited_for: Option<String>,
    pub waited_us: u64,
}

/// The calls that a trace wants: those that match all that is given.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CallFilter {
    #[serde(with = "client_text")]
    pub client: Option<ClientPattern>,
    pub uid: Option<u32>,
    /// A file, or a directory with all that is below it.
    pub path: Option<String>,
}

#[derive(Clone, Debug)]
pub enum ClientPattern {
    Network(IpNet),
    /// A machine name, with or without its domain.
    Host(String),
}

impl From<&str> for ClientPattern {
    fn from(text: &str) -> Self {
        let network = text.parse().ok().or_else(|| text.parse::<std::net::IpAddr>().ok().map(IpNet::from));
        network.map_or_else(|| Self::Host(text.into()), Self::Network)
    }
}

mod client_text {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::ClientPattern;

    pub(super) fn serialize<S: Serializer>(client: &Option<ClientPattern>, to: S) -> Result<S::Ok, S::Error> {
        let text = |client: &ClientPattern| match client {
            ClientPattern::Network(network) => network.to_string(),
            ClientPattern::Host(name) => name.clone(),
        };
        client.as_ref().map(text).serialize(to)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Option<ClientPattern>, D::Error> {
        Ok(Option::<String>::deserialize(from)?.as_deref().map(ClientPattern::from))
    }
}

impl CallFilter {
    pub(super) fn has_caller(&self, Caller { address, credential, .. }: &Caller) -> bool {
        let is_client = |client: &ClientPattern| match (client, credential) {
            (ClientPattern::Network(network), _) => network.contains(&address.to_canonical()),
            (ClientPattern::Host(name), Credential::Sys(sys)) => {
                matches!(sys.machine_name.strip_prefix(name.as_bytes()), Some([] | [b'.', ..]))
            }
            (ClientPattern::Host(_), _) => false,
        };
        self.client.as_ref().is_none_or(is_client)
            && self.uid.is_none_or(|uid| credential.user().is_some_and(|it| it.0 == uid))
    }

    pub(super) fn has_path(&self, record: &CallRecord) -> bool {
        self.path.as_deref().map(|top| top.trim_end_matches('/')).is_none_or(|top| {
            let mut below = record.path.iter().chain(&record.new_path).filter_map(|path| path.strip_prefix(top));
            below.any(|rest| rest.is_empty() || rest.starts_with('/'))
        })
    }
}
