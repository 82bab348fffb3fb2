//! An in-memory file system that keeps every version of every object: the ground truth of a history check.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use forebay_node::source::Time;

/// Files are written in records of this many bytes, each of which holds a unique stamp.
pub(super) const RECORD: u64 = 8;
pub(super) const ROOT: u64 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// Stamps by offset. Everything else is a hole.
    File {
        size: u64,
        records: BTreeMap<u64, u64>,
    },
    Directory(BTreeMap<String, u64>),
}

impl Content {
    pub(super) const EMPTY_FILE: Self = Self::File { size: 0, records: BTreeMap::new() };
    pub(super) const EMPTY_DIRECTORY: Self = Self::Directory(BTreeMap::new());

    pub(super) fn write(&mut self, offset: u64, stamp: u64) {
        if let Self::File { size, records } = self {
            records.insert(offset, stamp);
            *size = (*size).max(offset + RECORD);
        }
    }

    pub(super) fn truncate(&mut self, to: u64) {
        if let Self::File { size, records } = self {
            records.retain(|offset, _| *offset < to);
            *size = to;
        }
    }

    pub(super) fn size(&self) -> u64 {
        match self {
            Self::File { size, .. } => *size,
            Self::Directory(_) => 4096,
        }
    }
}

/// The smallest thing that a client can observe of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cell {
    Size,
    /// In nanoseconds.
    Ctime,
    /// The stamp at an offset: 0 in a hole, and `None` beyond the end of the file.
    Record(u64),
    /// The inode that a name in a directory resolves to.
    Name(String),
}

/// Who made a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Cache,
    /// An out-of-band change.
    Outside,
    /// An out-of-band change whose timing hides it from a node: within one of its COMPOUNDs, or under a coarse clock.
    Hidden,
}

#[derive(Clone, Debug)]
pub(super) struct Version {
    pub(super) at_us: u64,
    pub(super) origin: Origin,
    pub(super) content: Content,
    pub(super) ctime_ns: u64,
}

impl Version {
    pub(super) fn value(&self, cell: &Cell) -> Option<u64> {
        match (cell, &self.content) {
            (Cell::Size, content) => Some(content.size()),
            (Cell::Ctime, _) => Some(self.ctime_ns),
            (Cell::Record(offset), Content::File { size, records }) => {
                (offset < size).then(|| records.get(offset).copied().unwrap_or(0))
            }
            (Cell::Name(name), Content::Directory(names)) => names.get(name).copied(),
            _ => None,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Inode {
    /// Never empty.
    pub(super) versions: Vec<Version>,
    /// The inode's first path, for reports.
    pub(super) label: String,
    pub(super) links: u32,
    pub(super) accessed: Time,
    pub(super) modified: Time,
    /// An out-of-band write (offset, stamp) to apply just before a node's next READ or WRITE.
    pub(super) racing_write: Option<(u64, u64)>,
}

impl Inode {
    pub(super) fn current(&self) -> &Version {
        self.versions.last().expect("an inode has a first version")
    }
}

/// When a change is made, and by whom.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChangeContext {
    pub(super) at_us: u64,
    pub(super) origin: Origin,
}

#[derive(Clone, Debug)]
pub(super) struct Model {
    /// Indexed by inode number minus one.
    pub(super) inodes: Vec<Inode>,
    /// Timestamp granularity. If zero, every change has a distinct ctime.
    pub(super) tick: Duration,
    pub(super) is_over_quota: bool,
    clock_ns: u64,
}

pub(super) fn time(nanoseconds: u64) -> Time {
    Time { seconds: (nanoseconds / 1_000_000_000).cast_signed(), nanoseconds: (nanoseconds % 1_000_000_000) as u32 }
}

impl Model {
    pub(super) fn new(tick: Duration) -> Self {
        let mut model = Self { inodes: Vec::new(), tick, is_over_quota: false, clock_ns: 0 };
        model.add(ChangeContext { at_us: 0, origin: Origin::Outside }, String::new(), Content::EMPTY_DIRECTORY);
        model.inode_mut(ROOT).links = 1;
        model
    }

    pub(super) fn inode(&self, number: u64) -> &Inode {
        &self.inodes[number as usize - 1]
    }

    pub(super) fn inode_mut(&mut self, number: u64) -> &mut Inode {
        &mut self.inodes[number as usize - 1]
    }

    pub(super) fn lookup(&self, directory: u64, name: &str) -> Option<u64> {
        self.inode(directory).current().value(&Cell::Name(name.to_owned()))
    }

    fn version(&mut self, context: ChangeContext, content: Content) -> Version {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
        self.clock_ns = now.max(self.clock_ns + 1);
        let tick = self.tick.as_nanos().max(1) as u64;
        let origin = if context.origin == Origin::Outside && tick > 1 { Origin::Hidden } else { context.origin };
        Version { at_us: context.at_us, origin, content, ctime_ns: self.clock_ns / tick * tick }
    }

    fn add(&mut self, context: ChangeContext, label: String, content: Content) -> u64 {
        let version = self.version(context, content);
        let now = time(version.ctime_ns);
        self.inodes.push(Inode {
            versions: vec![version],
            label,
            links: 0,
            accessed: now,
            modified: now,
            racing_write: None,
        });
        self.inodes.len() as u64
    }

    /// Makes a new version. The mtime moves only if the content does.
    pub(super) fn change(&mut self, context: ChangeContext, number: u64, change: impl FnOnce(&mut Content)) {
        let mut content = self.inode(number).current().content.clone();
        change(&mut content);
        let version = self.version(context, content);
        let inode = self.inode_mut(number);
        if version.content != inode.current().content {
            inode.modified = time(version.ctime_ns);
        }
        inode.versions.push(version);
    }

    /// Binds or unbinds names of one directory in one step.
    pub(super) fn bind(&mut self, context: ChangeContext, directory: u64, bindings: &[(&str, Option<u64>)]) {
        let mut touched = Vec::new();
        self.change(context, directory, |content| {
            let Content::Directory(names) = content else { return };
            for (name, target) in bindings {
                let before = match target {
                    Some(target) => names.insert((*name).to_owned(), *target),
                    None => names.remove(*name),
                };
                touched.extend(target.map(|target| (target, 1)).into_iter().chain(before.map(|old| (old, -1))));
            }
        });
        for (number, difference) in touched {
            let inode = self.inode_mut(number);
            inode.links = inode.links.wrapping_add_signed(difference);
            self.change(context, number, |_| ());
        }
    }

    /// Creates an object, which replaces whatever had its name.
    pub(super) fn create(&mut self, context: ChangeContext, directory: u64, name: &str, content: Content) -> u64 {
        let number = self.add(context, format!("{}/{name}", self.inode(directory).label), content);
        self.bind(context, directory, &[(name, Some(number))]);
        number
    }

    /// Returns `false` if the old name does not exist.
    pub(super) fn rename(&mut self, context: ChangeContext, (from, old): (u64, &str), (to, new): (u64, &str)) -> bool {
        let Some(object) = self.lookup(from, old) else { return false };
        if from == to {
            self.bind(context, from, &[(new, Some(object)), (old, None)]);
        } else {
            self.bind(context, to, &[(new, Some(object))]);
            self.bind(context, from, &[(old, None)]);
        }
        true
    }
}
