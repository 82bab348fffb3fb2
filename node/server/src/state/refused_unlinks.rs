//! The REMOVEs and RENAMEs that have come with a session that no longer exists. The module reads no clock.
//!
//! Their clients will repeat them in a new session, where nothing else tells a retry from the same call made again. A client
//! that uses the name in another way has given the call up, as when its process was killed.

use std::collections::HashMap;

use forebay_proto::nfs4::{
    ClientId, Op, SessionId,
    ops::open::{OpenArgs, OpenClaim},
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Now, sessions::Transmission};

/// A client has at most one call on each slot, and few of them are of this kind.
const PER_CLIENT_MAX: usize = 64;
const CLIENTS_MAX: usize = 4_096;
/// As long as the records that the calls refer to.
const TTL_MS: u64 = 180_000;

/// A hash of a directory's filehandle and a name in it.
type Name = u64;

/// The name that a COMPOUND takes away, and the others that it uses.
pub(crate) fn names_in(operations: impl Iterator<Item = Op>) -> (Option<Name>, Vec<Name>) {
    let (mut current, mut saved, mut unlinked, mut used) = (0, 0, None, Vec::new());
    for op in operations {
        match op {
            Op::PutFh(args) => current = xxh3_64(&args.handle),
            Op::SaveFh(()) => saved = current,
            Op::Remove(args) => unlinked = Some(xxh3_64_with_seed(&args.name, current)),
            Op::Rename(args) => {
                unlinked = Some(xxh3_64_with_seed(&args.old_name, saved));
                used.push(xxh3_64_with_seed(&args.new_name, current));
            }
            Op::Link(args) => used.push(xxh3_64_with_seed(&args.name, current)),
            Op::Lookup(args) => used.push(xxh3_64_with_seed(&args.name, current)),
            Op::Create(args) => used.push(xxh3_64_with_seed(&args.name, current)),
            Op::Open(OpenArgs { claim: OpenClaim::Null(name), .. }) => used.push(xxh3_64_with_seed(&name, current)),
            _ => {}
        }
    }
    (unlinked, used)
}

#[derive(Debug)]
struct Refused {
    transmission: Transmission,
    name: Name,
    at: Now,
}

/// By the lower half of the client ID, which a session ID contains.
#[derive(Debug, Default)]
pub(crate) struct RefusedUnlinks(HashMap<u32, Vec<Refused>>);

impl RefusedUnlinks {
    /// `name` is the one that the call takes away.
    pub(crate) fn insert(&mut self, session: &SessionId, (transmission, name): (Transmission, Name), now: Now) {
        self.0.retain(|_, calls| {
            calls.retain(|call| now.since(call.at) < TTL_MS && call.transmission != transmission);
            !calls.is_empty()
        });
        if self.0.len() < CLIENTS_MAX {
            let calls = self.0.entry((u128::from_be_bytes(session.0) >> 64) as u32).or_default();
            calls.extend((calls.len() < PER_CLIENT_MAX).then_some(Refused { transmission, name, at: now }));
        }
    }

    pub(crate) fn has_any(&self, client: ClientId) -> bool {
        self.0.get(&(client.0 as u32)).is_some_and(|calls| !calls.is_empty())
    }

    /// The ID under which a COMPOUND with this content was refused.
    pub(crate) fn find(&self, client: ClientId, content: u64) -> Option<u64> {
        let calls = self.0.get(&(client.0 as u32))?.iter();
        calls.map(|call| call.transmission).rfind(|it| it.content == content).map(|it| it.id)
    }

    /// The call with this content has been answered in the new session.
    pub(crate) fn forget(&mut self, client: ClientId, content: u64) {
        self.retain(client, |call| call.transmission.content != content);
    }

    pub(crate) fn forget_names(&mut self, client: ClientId, used: &[Name]) {
        self.retain(client, |call| !used.contains(&call.name));
    }

    fn retain(&mut self, client: ClientId, keep: impl Fn(&Refused) -> bool) {
        self.0.entry(client.0 as u32).and_modify(|calls| calls.retain(keep));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_is_found_by_its_client_until_it_is_answered_or_given_up() {
        let (client, other) = (ClientId(9 << 32 | 5), ClientId(9 << 32 | 6));
        let session = SessionId((3_u128 << 96 | 5 << 64 | 77).to_be_bytes());
        let mut refused = RefusedUnlinks::default();
        for content in 1..=3 {
            refused.insert(&session, (Transmission { id: 10 * content, content }, 100 + content), Now(0));
        }
        assert_eq!([client, other].map(|it| refused.find(it, 1)), [Some(10), None]);
        refused.forget(client, 1);
        refused.forget_names(client, &[102]);
        assert_eq!([1, 2, 3].map(|content| refused.find(client, content)), [None, None, Some(30)]);
        refused.insert(&session, (Transmission { id: 40, content: 4 }, 104), Now(TTL_MS));
        assert_eq!([3, 4].map(|content| refused.find(client, content)), [None, Some(40)]);
    }
}
