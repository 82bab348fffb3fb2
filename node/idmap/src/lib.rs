//! Maps NFSv4 owner names (`name@domain`, RFC 8881 §5.9) to user and group IDs and back, through the machine's name
//! service. The NFS server and the NFSv4 sources share one [`IdMap`].
//!
//! Results are cached, and lookups run on a blocking thread.
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_proto::{
    nfs4::{
        acl::{AclEntry, flag},
        attr::Principal,
    },
    xdr::Opaque,
};
use parking_lot::Mutex;

use self::lookup_cache::LookupCache;

mod lookup_cache;

/// How long a name is reported after its last failed lookup.
const UNMAPPED_TTL: Duration = Duration::from_secs(3600);
const UNMAPPED_MAX: usize = 16;
const DOMAINS_MAX: usize = 16;

/// The database in which a name is looked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Table {
    Users,
    Groups,
}

impl Table {
    /// The table of an ACL entry's subject.
    pub fn of(entry: &AclEntry) -> Self {
        if entry.flags & flag::IDENTIFIER_GROUP != 0 { Self::Groups } else { Self::Users }
    }

    fn id(self, name: &str) -> Option<u32> {
        match self {
            Self::Users => uzers::get_user_by_name(name).map(|user| user.uid()),
            Self::Groups => uzers::get_group_by_name(name).map(|group| group.gid()),
        }
    }

    fn name(self, id: u32) -> Option<String> {
        match self {
            Self::Users => uzers::get_user_by_uid(id)?.name().to_str().map(str::to_owned),
            Self::Groups => uzers::get_group_by_gid(id)?.name().to_str().map(str::to_owned),
        }
    }
}

/// The mapping of one node.
#[derive(Debug)]
pub struct IdMap {
    resolver: Arc<Resolver>,
    ids: LookupCache<(Table, Vec<u8>), u32>,
    names: LookupCache<(Table, u32), String>,
}

/// Looks up names, and records the problems that `forebay doctor` reports.
#[derive(Debug, Default)]
struct Resolver {
    /// Names of other domains are not local users. `None`: every domain is accepted.
    domain: Option<String>,
    unmapped: Mutex<BTreeMap<String, Instant>>,
    /// The domains of the names that were mapped without their domain.
    ignored_domains: Mutex<BTreeSet<String>>,
}

impl Default for IdMap {
    fn default() -> Self {
        Self::new(None)
    }
}

impl IdMap {
    pub fn new(domain: Option<String>) -> Self {
        let resolver = Arc::new(Resolver { domain, ..Resolver::default() });
        let threads = lookup_cache::thread_limit();
        Self { resolver, ids: LookupCache::new(threads.clone()), names: LookupCache::new(threads) }
    }

    /// The configured domain.
    pub fn domain(&self) -> Option<&str> {
        self.resolver.domain.as_deref()
    }

    /// The ID of an owner or group. `None` if its name is unknown on this machine.
    pub async fn id(&self, table: Table, principal: &Principal) -> Option<u32> {
        let key = match principal {
            Principal::Id(id) => return Some(*id),
            Principal::Name(name) => (table, name.to_vec()),
        };
        let resolver = self.resolver.clone();
        self.ids.get(key, Instant::now(), move |(table, name)| resolver.id(*table, name)).await
    }

    /// The domains whose equal names are one user here, because no domain is configured. Empty unless there are several.
    pub fn merged_domains(&self) -> Vec<String> {
        let domains = self.resolver.ignored_domains.lock();
        if domains.len() > 1 { domains.iter().cloned().collect() } else { Vec::new() }
    }

    /// Replaces the names in an ACL by IDs. Special identifiers such as `OWNER@` and unknown names stay.
    pub async fn map_entries(&self, entries: &mut [AclEntry]) {
        for entry in entries {
            if entry.who.is_account_name()
                && let Some(id) = self.id(Table::of(entry), &entry.who).await
            {
                entry.who = Principal::Id(id);
            }
        }
    }

    /// `name@domain` for an ID, or the ID itself if it has no name. The configured domain overrides `domain`.
    pub async fn principal(&self, table: Table, id: u32, domain: &str) -> Principal {
        let name = self.names.get((table, id), Instant::now(), |(table, id)| table.name(*id)).await;
        let qualify = |name: String| match name.contains('@') {
            true => name,
            false => format!("{name}@{}", self.domain().unwrap_or(domain)),
        };
        name.map(qualify).and_then(Opaque::new).map_or(Principal::Id(id), Principal::Name)
    }

    /// Some of the names that could not be mapped lately.
    pub fn unmapped(&self) -> Vec<String> {
        let mut unmapped = self.resolver.unmapped.lock();
        unmapped.retain(|_, failed| failed.elapsed() < UNMAPPED_TTL);
        unmapped.keys().cloned().collect()
    }
}

impl Resolver {
    /// Blocks until the name service answers.
    fn id(&self, table: Table, name: &[u8]) -> Option<u32> {
        let name = String::from_utf8_lossy(name).into_owned();
        let candidates = local_names(&name, self.domain.as_deref());
        let found = candidates.iter().find_map(|name| Some((table.id(name)?, !name.contains('@'))));
        if let (Some((_, true)), Some((_, domain))) = (found, name.rsplit_once('@')) {
            let mut domains = self.ignored_domains.lock();
            if domains.len() < DOMAINS_MAX {
                domains.insert(domain.to_ascii_lowercase());
            }
        }
        self.record(name, found.is_some());
        found.map(|(id, _)| id)
    }

    fn record(&self, name: String, is_mapped: bool) {
        let mut unmapped = self.unmapped.lock();
        unmapped.retain(|_, failed| failed.elapsed() < UNMAPPED_TTL);
        if is_mapped {
            unmapped.remove(&name);
        } else if unmapped.len() < UNMAPPED_MAX || unmapped.contains_key(&name) {
            if !unmapped.contains_key(&name) {
                tracing::warn!(?name, "cannot map an owner name to an ID; `forebay doctor` lists the remedies");
            }
            unmapped.insert(name, Instant::now());
        }
    }
}

/// The names under which the name service may know `name@domain`. SSSD knows users of trusted domains by the whole name.
fn local_names(qualified: &str, local_domain: Option<&str>) -> Vec<String> {
    let short = qualified
        .rsplit_once('@')
        .filter(|(_, domain)| local_domain.is_none_or(|own| own.eq_ignore_ascii_case(domain)));
    [Some(qualified), short.map(|(name, _)| name)].into_iter().flatten().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Principal {
        Principal::Name(Opaque::new(text.to_owned()).expect("the name is short"))
    }

    #[tokio::test]
    async fn names_of_other_domains_and_unknown_names_have_no_id() {
        let map = IdMap::new(Some("lab.example".into()));
        assert_eq!(map.id(Table::Users, &name("root@LAB.example")).await, Some(0));
        assert_eq!(map.id(Table::Groups, &Principal::Id(7)).await, Some(7));
        for unknown in ["root@other.example", "no such user@lab.example", "ro\0ot@lab.example"] {
            assert_eq!(map.id(Table::Users, &name(unknown)).await, None, "{unknown}");
            assert!(map.unmapped().contains(&unknown.to_owned()));
        }
        assert!(map.merged_domains().is_empty());
    }

    #[tokio::test]
    async fn without_a_domain_several_domains_are_reported() {
        let map = IdMap::default();
        assert_eq!((map.id(Table::Users, &name("root@one")).await, map.merged_domains().len()), (Some(0), 0));
        assert_eq!(map.id(Table::Users, &name("root@two")).await, Some(0));
        assert_eq!(map.merged_domains(), ["one", "two"]);
    }

    #[tokio::test]
    async fn ids_are_named_in_the_configured_domain_or_else_the_peers() {
        assert_eq!(IdMap::default().principal(Table::Users, 0, "filer").await, name("root@filer"));
        assert_eq!(IdMap::new(Some("own".into())).principal(Table::Groups, 0, "filer").await, name("root@own"));
        assert_eq!(IdMap::default().principal(Table::Users, 3_999_999, "filer").await, Principal::Id(3_999_999));
    }
}
