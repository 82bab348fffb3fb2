//! A file owner's lookups that bring the data of small files. It [searches](crate::cluster::search) other nodes first.

use forebay_coherence::coherence::Route;
use forebay_vfs::remote::{Data, LookupOptions, LookupResult, LookupTarget, Purpose, RequestContext, SourceCalls as _};

use super::{ClusterSource, Result};
use crate::{
    cluster::search::{Among, Wanted},
    policy::version_of,
};

type Results = Vec<Result<LookupResult>>;

impl ClusterSource {
    pub(in crate::cluster) fn take_found(&self, file: u128) -> bool {
        self.found.remove(&file).is_some()
    }

    /// Looks up targets at the source, without the data of those files that another node has. Those whose data turns out
    /// to be of another version are looked up again, together.
    pub(super) async fn lookup_with_peers_data(
        &self,
        ctx: &RequestContext,
        targets: &[LookupTarget],
        opts: LookupOptions,
    ) -> Result<Results> {
        let owned = |(at, target): (usize, &LookupTarget)| {
            let LookupTarget::Object(id) = target else { return None };
            let key = Some(self.key(id)).filter(|key| self.coherence.route(*key) == Route::Mine)?;
            Some((at, Wanted { file: key.to_u128(), index: 0, version: None }))
        };
        let (positions, wanted): (Vec<_>, Vec<_>) =
            targets.iter().enumerate().filter(|_| opts.read > 0).filter_map(owned).unzip();
        let mut found = vec![None; targets.len()];
        if !wanted.is_empty() {
            // This node's own copy is often outdated, which would cost a waiting client a second round trip.
            let among = if ctx.purpose == Purpose::Ahead { Among::All } else { Among::Others };
            let fetched = self.search.fetch(&wanted, among, opts.read).await;
            for ((at, wanted), data) in positions.into_iter().zip(&wanted).zip(fetched) {
                found[at] = data.map(|(version, bytes)| (wanted.file, version, bytes));
            }
        }
        let part = |is_found: bool| -> Vec<LookupTarget> {
            targets.iter().zip(&found).filter(|(_, it)| it.is_some() == is_found).map(|(it, _)| it.clone()).collect()
        };
        let (without, with) = tokio::try_join!(
            self.lookup_directly(ctx, part(true), LookupOptions { read: 0, ..opts }),
            self.lookup_directly(ctx, part(false), opts)
        )?;
        let (mut without, mut with) = (without.into_iter(), with.into_iter());
        let (mut results, mut outdated) = (Results::new(), Vec::new());
        for found in found {
            let Some(mut result) = (if found.is_some() { without.next() } else { with.next() }) else { break };
            if let (Some((file, version, bytes)), Ok(LookupResult { object: Ok(object), .. })) = (found, &mut result) {
                if (version_of(&object.attributes), object.attributes.size) != (version, bytes.len() as u64) {
                    outdated.push(results.len());
                } else if object.access.is_none_or(|access| access.read || access.execute) {
                    object.data = Some(Data { bytes, eof: true });
                    self.found.insert(file, ());
                }
            }
            results.push(result);
        }
        let again = self.lookup_directly(ctx, outdated.iter().map(|at| targets[*at].clone()).collect(), opts).await;
        outdated.into_iter().zip(again.unwrap_or_default()).for_each(|(at, result)| results[at] = result);
        Ok(results)
    }

    async fn lookup_directly(
        &self,
        ctx: &RequestContext,
        targets: Vec<LookupTarget>,
        opts: LookupOptions,
    ) -> Result<Results> {
        match &targets[..] {
            [] => Ok(Vec::new()),
            [target] => Ok(vec![self.direct.lookup_attributes(ctx, target, opts).await]),
            targets => self.direct.lookup_attributes_many(ctx, targets, opts).await,
        }
    }
}
