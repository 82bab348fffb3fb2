use forebay_vfs::{ObjectId, SourceHandle};

use super::*;
use crate::file::{CachedFile, FileIdentity, ReplyOrigin, RequestStamp};

const MANUAL: &str = include_str!("../../../../docs/consistency.md");
const HEADER: &str = "| Call | `close-to-open` (default) | `one-second` | `read-mostly` | `read-mostly,ro` |";
const CURRENT: Standing =
    Standing { is_coherent: true, is_expired: false, is_quiet: true, is_source_down: false, is_vouched_for: false };
const LARGE: u64 = SMALL_FILE_MAX + 1;

/// One of the calls that a row of the manual's table stands for.
#[derive(Clone, Copy)]
struct Row {
    label: &'static str,
    operation: fn(Client) -> Operation,
    kind: FileKind,
    size: u64,
    is_quiet: bool,
}

fn rows() -> Vec<Row> {
    use Operation::*;
    let file = |label, size, operation| Row { label, operation, kind: FileKind::Regular, size, is_quiet: true };
    let directory = |label, operation| Row { kind: FileKind::Directory, ..file(label, LARGE, operation) };
    let link = |label, operation| Row { kind: FileKind::Symlink, ..file(label, 1, operation) };
    let (small, other) = ("Open of a small, wholly cached file", "Any other open of a file");
    let asked = [
        "Open of a directory; attributes and permissions of a directory or link",
        "Attributes and permissions of a file",
    ];
    let names = "Names in a listing; a directory's or link's attributes that accompany another call";
    let attributes = "A file's attributes that accompany another call";
    vec![
        file("NFSv4 open for writing; exclusive lock", 1, |_| OpenToWrite),
        file("NFSv4 open for writing; exclusive lock", 1, |_| Exact),
        file("Shared lock", 1, |_| SharedLock),
        file(small, SMALL_FILE_MAX, |_| Open { is_whole: true }),
        file(small, 1, |_| StatelessOpen { is_whole: true, may_modify: false }),
        file("The same over NFSv3, if the user may modify it", 1, |client| StatelessOpen {
            is_whole: true,
            may_modify: client == Client::Writer,
        }),
        file("NFSv4 open of a partly cached, quiet file", LARGE, |_| Open { is_whole: false }),
        Row { is_quiet: false, ..file("The same, if it is not quiet", LARGE, |_| Open { is_whole: false }) },
        file(other, LARGE, |_| Open { is_whole: true }),
        file(other, LARGE, |_| StatelessOpen { is_whole: true, may_modify: false }),
        directory(asked[0], Ask),
        link(asked[0], Ask),
        file(asked[1], LARGE, Ask),
        directory("Missing name in a quiet directory", MissingName),
        Row { is_quiet: false, ..directory("Missing name in any other directory", MissingName) },
        link("Target of a symbolic link", |_| StatelessOpen { is_whole: true, may_modify: false }),
        directory(names, Attributes),
        link(names, Attributes),
        file(attributes, LARGE, Attributes),
        file(attributes, LARGE, |_| StatelessListing { may_modify: false }),
        file("The same in an NFSv3 listing, if the user may modify it", LARGE, |client| StatelessListing {
            may_modify: client == Client::Writer,
        }),
        file("Data that the client has read before in this open", LARGE, |_| Reread),
        file("Other data of an open file", LARGE, |_| Data),
    ]
}

impl Row {
    fn entry(self, policy: &Policy, at: Instant) -> CachedFile {
        let attributes = crate::policy::tests::attributes(self.kind, self.size);
        let fsid = attributes.fsid;
        let identity =
            FileIdentity { id: ObjectId { fsid, handle: SourceHandle::new(b"f").unwrap() }, key: 1, is_root: false };
        let stamp = RequestStamp { at, wall: 1 << 62, received: at, epoch: 0, origin: ReplyOrigin::Source };
        CachedFile::new(identity, attributes, stamp, None, 1, policy)
    }

    /// The verdict on an entry that was validated `age_ms` before the call.
    fn verdict(self, policy: Policy, client: Client, standing: Standing, age_ms: u64) -> Verdict {
        let at = Instant::now();
        let entry = self.entry(&policy, at);
        let standing = Standing { is_quiet: self.is_quiet, ..standing };
        decide(&entry.state(), (self.operation)(client), &policy, standing, at + Duration::from_millis(age_ms))
    }

    /// The manual's word for the ages at which an entry answers.
    fn cell(self, policy: Policy, client: Client) -> &'static str {
        let timeout = policy.min_timeout(self.kind).as_millis().max(3_000) as u64;
        let verdicts = [1, 999, 1_000, timeout * 3 / 4, timeout].map(|age| self.verdict(policy, client, CURRENT, age));
        match verdicts.map(Verdict::is_hit) {
            [false, false, false, false, false] => "exact",
            [true, true, false, false, false] if verdicts[..2] == [Verdict::ServeAndConfirm; 2] => "1 s, confirmed",
            [true, true, false, false, false] => "1 s",
            [true, true, true, true, false] => "timeout",
            _ => panic!("{}: {verdicts:?}", self.label),
        }
    }
}

#[test]
fn manual_has_the_table_of_the_rule() {
    let in_manual = MANUAL.lines().skip_while(|line| *line != HEADER).skip(2).take_while(|line| line.starts_with('|'));
    let line = |row: Row| {
        let cells =
            |consistency| [Client::Writer, Client::Reader].map(|client| row.cell(Policy::preset(consistency), client));
        let [default, one_second, [writer, reader]] =
            [Consistency::CloseToOpen, Consistency::OneSecond, Consistency::Scratch].map(cells);
        assert!(default[0] == default[1] && one_second[0] == one_second[1], "{}", row.label);
        format!("| {} | {} | {} | {writer} | {reader} |", row.label, default[0], one_second[0])
    };
    let mut lines: Vec<_> = rows().into_iter().map(line).collect();
    lines.dedup();
    assert_eq!(in_manual.collect::<Vec<_>>(), lines);
}

#[test]
fn lookupcache_decides_only_on_missing_names() {
    for row in rows() {
        let cell =
            |consistency, lookupcache| row.cell(Policy { lookupcache, ..Policy::preset(consistency) }, Client::Reader);
        let is_missing = matches!((row.operation)(Client::Reader), Operation::MissingName(_));
        let one_second = cell(Consistency::OneSecond, LookupCache::Positive);
        let default = if is_missing { one_second } else { cell(Consistency::CloseToOpen, LookupCache::Positive) };
        assert_eq!(cell(Consistency::CloseToOpen, LookupCache::All), default, "{}", row.label);
        assert_eq!(cell(Consistency::OneSecond, LookupCache::All), one_second, "{}", row.label);
        assert!(!is_missing || cell(Consistency::Scratch, LookupCache::Positive) == "exact", "{}", row.label);
    }
}

#[test]
fn outage_is_covered_only_by_serve_stale_and_never_for_writers() {
    let down = Standing { is_source_down: true, ..CURRENT };
    for (row, consistency) in
        rows().into_iter().flat_map(|row| [(row, Consistency::CloseToOpen), (row, Consistency::OneSecond)])
    {
        let at = |seconds, age| {
            let policy = Policy { serve_stale: Duration::from_secs(seconds), ..Policy::preset(consistency) };
            row.verdict(policy, Client::Writer, down, age).is_hit()
        };
        assert!(!row.verdict(Policy::preset(consistency), Client::Writer, down, 45_000).is_hit(), "{}", row.label);
        assert_eq!(at(60, 45_000), !row.label.contains("for writing"), "{}", row.label);
        assert!(!at(60, 3_600_000), "{}: `serve_stale` has no end", row.label);
    }
}

#[test]
fn strict_policy_is_always_exact() {
    for row in rows() {
        assert_eq!(row.cell(Policy::preset(Consistency::Strict), Client::Reader), "exact", "{}", row.label);
    }
}

#[test]
fn expired_or_incoherent_entry_answers_nothing() {
    let policy = Policy::preset(Consistency::Scratch);
    let standings = [
        Standing { is_expired: true, ..CURRENT },
        Standing { is_coherent: false, ..CURRENT },
        Standing { is_coherent: false, is_source_down: true, ..CURRENT },
    ];
    for (row, standing) in rows().into_iter().flat_map(|row| standings.map(|standing| (row, standing))) {
        let policy = Policy { on_partition: OnPartition::Refuse, ..policy };
        assert!(!row.verdict(policy, Client::Reader, standing, 1).is_hit(), "{}: {standing:?}", row.label);
    }
}
