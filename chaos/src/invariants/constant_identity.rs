//! Invariant: a file's fsid, fileid and filehandle never change, whichever node returns them.

use std::collections::BTreeMap;

use super::{Verdict, first_few};
use crate::record::{Identity, Record};

pub fn check(record: &Record) -> Verdict {
    let mut files: BTreeMap<&str, Vec<&Identity>> = BTreeMap::new();
    record.identities.iter().for_each(|identity| files.entry(&identity.path).or_default().push(identity));
    let changed: Vec<&Vec<&Identity>> = files.values().filter(|identities| identities.len() > 1).collect();
    match (changed.is_empty(), files.len()) {
        (false, _) => Verdict::Broken(format!("files whose identity changed, {}", first_few(&changed))),
        (true, 0) => Verdict::Inconclusive("no file was checked".into()),
        (true, files) => Verdict::Holds(format!("{files} files")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_fileid_handle_or_fsid_is_detected() {
        let file = Identity { path: "a".into(), fsid: (1, 2), fileid: 3, handle: "04".into() };
        let verdict = |other| {
            let identities = [file.clone(), other].into();
            check(&Record { identities, ..Record::default() })
        };
        assert!(!verdict(Identity { path: "b".into(), ..file.clone() }).is_broken());
        assert!(verdict(Identity { fileid: 4, ..file.clone() }).is_broken());
        assert!(verdict(Identity { handle: "05".into(), ..file.clone() }).is_broken());
        assert!(verdict(Identity { fsid: (1, 3), ..file.clone() }).is_broken());
    }
}
