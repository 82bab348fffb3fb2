//! What REMOVE and RENAME share: each name is resolved once, before anything that depends on its object.

use forebay_proto::nfs4::Status;
use forebay_vfs::volume::Basis;

/// Runs a mutation with what the cache takes its names to lead to. If the source refutes that, runs it again after lookups.
pub(super) async fn verified<T, F>(attempt: impl Fn(Basis) -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    match attempt(Basis::Expectation).await {
        Err(Status::NotSame) => attempt(Basis::Lookup).await,
        result => result,
    }
}
