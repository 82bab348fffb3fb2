//! Selects the backup to restore from a directory. It is an error if there are backups of several clusters.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail, ensure};
use forebay_server::files::HIDDEN_DIRECTORY;

use super::status::duration;
use crate::backup::{keeper::wall_ms, sealed::Head};

/// Returns `path` if it is not a directory. Otherwise returns the latest backup in it, or in its `.forebay`.
pub fn latest(path: &Path) -> anyhow::Result<PathBuf> {
    if !path.is_dir() {
        return Ok(path.to_owned());
    }
    let hidden = path.join(std::str::from_utf8(HIDDEN_DIRECTORY)?);
    let directory = if hidden.is_dir() { &hidden } else { path };
    let mut of_cluster: BTreeMap<String, (Head, PathBuf)> = BTreeMap::new();
    for entry in fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let copy = entry?.path();
        if copy.extension().is_none_or(|extension| extension != "copy") || !copy.is_file() {
            continue;
        }
        match File::open(&copy).map_err(Into::into).and_then(Head::read) {
            Ok(head) => {
                let latest = of_cluster.get(&head.cluster);
                if latest.is_none_or(|(before, _)| before.made_ms < head.made_ms) {
                    of_cluster.insert(head.cluster.clone(), (head, copy));
                }
            }
            Err(error) => eprintln!("skipping {}: {error}", copy.display()),
        }
    }
    let mut found: Vec<_> = of_cluster.into_values().collect();
    ensure!(
        !found.is_empty(),
        "no backup found in {}: nodes write backups to .forebay/plane-….copy in the root of each writable source",
        directory.display()
    );
    if found.len() == 1 {
        return Ok(found.remove(0).1);
    }
    found.sort_by_key(|(head, _)| std::cmp::Reverse(head.made_ms));
    let lines = found.iter().map(|(head, copy)| {
        let name = if head.name.is_empty() { "standalone node" } else { &head.name };
        let age = duration(wall_ms().saturating_sub(head.made_ms) / 1000);
        format!("\n  {}   {name:?} {}, {age} old", copy.display(), head.cluster)
    });
    bail!(
        "{} contains backups of several clusters; specify the file to restore:{}",
        directory.display(),
        lines.collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{RecoveryKey, sealed::Sealer};

    #[test]
    fn latest_backup_is_selected_unless_there_are_several_clusters() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join(".forebay");
        fs::create_dir(&directory).unwrap();
        let keep = |name: &str, cluster: &str, made_ms| {
            let key = RecoveryKey::new("a recovery key that only the test knows").unwrap();
            let head = Head { cluster: cluster.into(), name: "farm".into(), made_ms };
            fs::write(directory.join(name), Sealer::begin(&key, &head).unwrap().1).unwrap();
        };
        assert!(latest(home.path()).unwrap_err().to_string().contains("no backup found"));
        // Both the current and the earlier name format.
        keep("plane-000000000000005.copy", "lost", 5);
        keep("plane-000000000000009-lost.copy", "lost", 9);
        keep("plane-000000000000007.copy", "lost", 7);
        fs::write(directory.join("plane-000000000000010-lost.copy"), "cut short").unwrap();
        fs::write(directory.join("plane-x-lost.new"), "not whole").unwrap();
        let found = directory.join("plane-000000000000009-lost.copy");
        for given in [home.path(), &directory, &found] {
            assert_eq!(latest(given).unwrap(), found);
        }
        keep("plane-000000000000011-new.copy", "new", 11);
        let several = latest(&directory).unwrap_err().to_string();
        assert!(
            several.contains("000000000000009-lost.copy   \"farm\" lost, ") && several.contains("-new.copy"),
            "{several}"
        );
        let absent = home.path().join("absent");
        assert_eq!(latest(&absent).unwrap(), absent, "a missing path is reported when it is opened");
    }
}
