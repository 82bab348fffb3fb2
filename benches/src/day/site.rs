//! The farm's exports, and the netgroup that they admit.

use std::{fmt::Write as _, ops::Range, time::Duration};

use forebay_chaos::lab::cluster::light_address;

/// The export with the default policy.
pub(super) const PROJECTS: &str = "projects";
/// The read-only export with `policy=one-second`.
pub(super) const TOOLS: &str = "tools";
/// How late a change in [`TOOLS`] may be seen.
pub(super) const TOOLS_STALENESS: Duration = Duration::from_secs(1);

/// The name and options of each export. Light clients do not use reserved ports.
pub(super) fn exports() -> Vec<(&'static str, String)> {
    vec![(PROJECTS, "@farm(rw,insecure)".into()), (TOOLS, "@farm(ro,insecure),policy=one-second".into())]
}

/// The files of the nodes' name service, in which `members` are the netgroup, and `outsider` only has a name.
pub(super) fn name_service(members: Range<u16>, outsider: u16) -> Vec<(&'static str, String)> {
    let (mut hosts, mut netgroup) = (String::new(), "farm".to_owned());
    for client in members.clone().chain([outsider]) {
        let name = format!("c{client}.farm.example");
        let _ = writeln!(hosts, "{} {name}", light_address(client));
        netgroup.extend(members.contains(&client).then(|| format!(" ({name},,)")));
    }
    vec![("hosts", hosts), ("netgroup", netgroup + "\n"), ("nsswitch.conf", "hosts: files\nnetgroup: files\n".into())]
}
