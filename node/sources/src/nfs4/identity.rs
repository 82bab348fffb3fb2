//! Maps `name@domain` owners and groups to numeric IDs through this system's user and group databases.
//!
//! Results are cached, and lookups run on a blocking thread.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_proto::nfs4::attr::Principal;
use parking_lot::Mutex;

/// The ID for names that are unknown on this system.
const NOBODY: u32 = 65_534;
/// Capacity of the cache, which is cleared when it is full.
const NAMES_MAX: usize = 4096;

/// Which table a name is looked for in.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Table {
    Users,
    Groups,
}

/// A name in a table, and its number.
type IdCache = HashMap<(Table, Vec<u8>), CachedId>;

/// How long a failed lookup is cached.
const NEGATIVE_TTL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
enum CachedId {
    Found(u32),
    NotFound { checked_at: Instant },
}

/// The cache of lookups, including failed ones.
#[derive(Debug, Default, Clone)]
pub(super) struct Identities {
    cache: Arc<Mutex<IdCache>>,
}

impl Identities {
    /// The numeric ID of an owner or group. `NOBODY` if it is absent or unknown.
    pub async fn numeric_id(&self, table: Table, principal: Option<&Principal>) -> u32 {
        let name = match principal {
            None => return NOBODY,
            Some(Principal::Id(id)) => return *id,
            Some(Principal::Name(name)) => name.to_vec(),
        };
        let key = (table, name);
        match self.cache.lock().get(&key) {
            Some(CachedId::Found(id)) => return *id,
            Some(CachedId::NotFound { checked_at }) if checked_at.elapsed() < NEGATIVE_TTL => return NOBODY,
            _ => {}
        }
        let (name, table) = (key.1.clone(), key.0);
        // The lookup may go to a slow directory service.
        let found = tokio::task::spawn_blocking(move || resolve_name(table, &name)).await.unwrap_or_default();
        let number = found.map_or_else(|| CachedId::NotFound { checked_at: Instant::now() }, CachedId::Found);
        let mut cache = self.cache.lock();
        if cache.len() >= NAMES_MAX {
            cache.clear();
        }
        cache.insert(key, number);
        found.unwrap_or(NOBODY)
    }
}

fn resolve_name(table: Table, name: &[u8]) -> Option<u32> {
    let text = String::from_utf8_lossy(name);
    let local = text.split('@').next().unwrap_or_default();
    let found = match table {
        Table::Users => uzers::get_user_by_name(local).map(|user| user.uid()),
        Table::Groups => uzers::get_group_by_name(local).map(|group| group.gid()),
    };
    if found.is_none() {
        tracing::warn!(name = %text, ?table, "unknown user or group from the source; mapping it to nobody ({NOBODY})");
    }
    found
}

#[cfg(test)]
mod tests {
    use forebay_proto::xdr::Opaque;

    use super::*;

    #[tokio::test]
    async fn numeric_ids_pass_through_and_names_are_resolved_locally() {
        let identities = Identities::default();
        let name = |name: &'static str| Principal::Name(Opaque::new(name).unwrap());
        assert_eq!(identities.numeric_id(Table::Users, Some(&Principal::Id(7))).await, 7);
        for _ in 0..2 {
            assert_eq!(identities.numeric_id(Table::Users, Some(&name("root@example.org"))).await, 0);
            assert_eq!(identities.numeric_id(Table::Groups, Some(&name("root"))).await, 0);
            assert_eq!(identities.numeric_id(Table::Users, Some(&name("no such user@x"))).await, NOBODY);
        }
        assert_eq!(identities.numeric_id(Table::Users, None).await, NOBODY);
        assert_eq!(identities.cache.lock().len(), 3);
    }
}
