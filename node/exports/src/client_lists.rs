//! Reads the client lists of a server's exports, for `follow_clients=on`.

use std::{collections::BTreeMap, sync::Arc};

use forebay_config::{ExportSettings, SourceConfig};
use forebay_proto::nfs3::mount::ExportNode;
use forebay_server::files::{clients::Clients, export::ClientList};
use forebay_vfs::SourceError;
use ipnet::IpNet;

use crate::{scan, source::network::RemoteSources, table};

/// The clients of a list's entries. An entry of another kind admits no client.
pub(super) fn parse(entries: &[String]) -> ClientList {
    let mut list = Vec::new();
    for text in entries {
        match text.parse::<Clients>() {
            _ if matches!(text.as_str(), "" | "*" | "(everyone)") => return None,
            Ok(clients) => list.push(clients),
            Err(error) => tracing::debug!(?error, "an entry of the server's client lists admits no client"),
        }
    }
    // MOUNT lists no client for an export that is open to all.
    (!entries.is_empty()).then(|| merged(list))
}

fn merged(list: Vec<Clients>) -> Arc<[Clients]> {
    let (networks, mut named): (Vec<_>, Vec<_>) = list.into_iter().partition(|it| it.names().is_empty());
    named.sort();
    named.dedup();
    let networks = IpNet::aggregate(&networks.iter().filter_map(|it| it.network).collect());
    networks.into_iter().map(Clients::from).chain(named).collect()
}

/// The entries of a server's client lists, by the path of the export.
pub(super) type Listed = BTreeMap<String, Vec<String>>;

/// A MOUNT export list, with the paths of an export's protocol. `None` if it does not describe that namespace.
pub(super) async fn by_source_path(
    network: &RemoteSources,
    export: &ExportSettings,
    nodes: Vec<ExportNode>,
) -> Result<Option<Listed>, String> {
    let mut listed = Listed::new();
    for node in nodes {
        let clients = node.groups.0.iter().map(|client| String::from_utf8_lossy(client).into_owned());
        if let Some(path) = scan::valid_paths(vec![node.path.to_vec()]).pop_first() {
            listed.entry(path).or_default().extend(clients);
        }
    }
    if matches!(export.source, SourceConfig::Nfs3(_)) {
        return Ok(Some(listed));
    }
    let names = match network.with_source(export, "/", |source| async move { scan::root_names(&*source).await }).await {
        // Root may not list the server's root, so the paths cannot be compared.
        Err(SourceError::Errno(libc::EACCES)) => return Ok(Some(listed)),
        names => names.map_err(|error| format!("cannot list the NFSv4 root: {error}"))?,
    };
    let mount_paths = listed.keys().cloned().collect();
    let with_clients = |root, path: String| {
        Some((listed.get(&table::join(root, &path))?.clone(), path)).map(|(clients, path)| (path, clients))
    };
    Ok(scan::to_nfs4_paths(&mount_paths, &names)
        .map(|(root, paths)| paths.into_iter().filter_map(|path| with_clients(root, path)).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_admits_the_entries_that_an_export_could_name() {
        for (entries, expected) in [
            (&[][..], None),
            (&["10.0.0.0/8", "*"], None),
            (&["@farm", "10.2.0.0/255.255.0.0", "10.2.3.4", "Pub01"], Some("10.2.0.0/16 pub01 @farm")),
            (&["gss/krb5", "a b"], Some("")),
        ] {
            let entries: Vec<_> = entries.iter().map(|entry| (*entry).to_owned()).collect();
            let list = parse(&entries).map(|list| list.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "));
            assert_eq!(list.as_deref(), expected, "{entries:?}");
        }
    }
}
