//! Prefetches a [fact](crate::facts) of an object's siblings, as `ls -l` and `rsync -X` read one for each.

use std::sync::Arc;

use forebay_vfs::{Credentials, FileKind};

use super::Prefetcher;
use crate::{
    CachedFile,
    context::Fact,
    facts::Facts,
    file::digest,
    prefetch::ledger::{CALL_COST, Mechanism, Price},
    speculative,
};

/// Each miss in a directory but the first prefetches this many more siblings than the one before it.
const SIBLINGS_PER_MISS: usize = 8;

impl Prefetcher {
    pub(crate) fn on_fact_miss(
        self: &Arc<Self>,
        facts: &Arc<Facts>,
        user: &Credentials,
        file: &CachedFile,
        fact: &Fact,
    ) {
        self.context.ledger.record_miss(user.machine, Price::of_metadata(CALL_COST));
        let is_predictable = !matches!(fact, Fact::Seek(..)) && self.context.policy().caches_attributes();
        let Some((page, position)) = file.state().listed().filter(|_| is_predictable) else { return };
        let earlier = {
            let (misses, key) = (&mut self.state.lock().fact_misses, (page.dir, fact.clone(), digest(user)));
            let earlier = misses.get(&key).filter(|(_, of)| *of == page.requested_at).map_or(0, |(count, _)| *count);
            misses.insert(key, (earlier + 1, page.requested_at));
            earlier
        };
        let lacks_fact = |sibling: &Arc<CachedFile>| {
            let is_alike = (sibling.kind() == FileKind::Symlink) == (file.kind() == FileKind::Symlink);
            is_alike && sibling.state().version.is_stable() && !facts.has(user, sibling, fact)
        };
        let siblings = (position + 1..page.len()).chain(0..position);
        let siblings =
            siblings.filter_map(|index| self.attributes.table.peek(page.key(index).ok()?)).filter(lacks_fact);
        for sibling in siblings.take(earlier * SIBLINGS_PER_MISS) {
            let (this, facts, ctx, fact) = (self.clone(), facts.clone(), speculative(user), fact.clone());
            tokio::spawn(async move {
                let Some(_permit) = this.admit(1).await else { return };
                let (ledger, item) = (&this.context.ledger, fact.item(&sibling));
                if facts.has(&ctx.user, &sibling, &fact) || ledger.is_outstanding(item) {
                    return;
                }
                if this.context.issue(&ctx.user, item, Mechanism::Siblings, Price::of_metadata(CALL_COST)) {
                    let _ = facts.fetch(&ctx, &sibling, &fact).await;
                    if !facts.has(&ctx.user, &sibling, &fact) {
                        ledger.record_failure(item);
                    }
                }
            });
        }
    }
}
