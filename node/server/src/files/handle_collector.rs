//! Removes the rows of the handle table whose files are gone.
//!
//! A row is removed only after the source has answered STALE for its handle, so a file that is still open or has
//! another link keeps its row. Candidates are the files that this node has unlinked. Files that were removed at the
//! source, or whose node failed first, are found by a sweep that the leader runs over random slices of the table.

use std::{collections::HashMap, time::Duration};

use forebay_meta::{
    Command,
    state::{HandleKey, Table},
};
use forebay_vfs::{Credentials, ObjectId, SourceError, SourceHandle};
use tokio::time::sleep;

use super::{
    ExportObject, Namespace,
    handle_candidates::{BATCH, DELAYS, Row},
};

const TICK: Duration = Duration::from_millis(250);
/// The sweep checks this many rows per [`SWEEP_IDLE`], and [`BATCH`] rows per tick while a tenth of them is stale.
const SWEEP_SAMPLE: usize = 64;
const SWEEP_IDLE: Duration = Duration::from_secs(60);
/// How long candidates wait after their source did not answer.
const RETRY: Duration = Duration::from_secs(5);

/// Makes a candidate of an object that has lost a name, if the directory's own handle is in the table.
pub(crate) fn on_unlinked(namespace: &Namespace, directory: &ExportObject, object: Option<&ExportObject>) {
    let (table, fsid) = (&namespace.table, directory.fsid);
    if let Some(object) = object.filter(|_| namespace.is_tabled(fsid, &directory.file.handle())) {
        table.candidates.witnesses.lock().insert(fsid, directory.file.handle());
        table.candidates.add(fsid, table.key(fsid, &object.file.handle()));
    }
}

/// Runs the collector. Never returns.
pub async fn run(namespace: &Namespace) {
    tokio::join!(follow_removals(namespace), check_candidates(namespace), sweep(namespace));
}

async fn follow_removals(namespace: &Namespace) {
    let mut seen = 0;
    loop {
        let removals = namespace.metadata.read(|state| state.exports.handle_removals());
        if std::mem::replace(&mut seen, removals) != removals {
            namespace.table.clear_cache();
        }
        sleep(TICK).await;
    }
}

async fn check_candidates(namespace: &Namespace) {
    let candidates = &namespace.table.candidates;
    loop {
        let mut is_behind = false;
        for round in 0..DELAYS.len() {
            let rows = candidates.take_due(round);
            if rows.is_empty() {
                continue;
            }
            let Outcome { alive, unchecked, .. } = collect(namespace, &rows).await;
            is_behind |= rows.len() == BATCH && unchecked.is_empty();
            unchecked.into_iter().for_each(|row| candidates.push(round, row, RETRY));
            if let Some(delay) = DELAYS.get(round + 1) {
                alive.into_iter().for_each(|row| candidates.push(round + 1, row, *delay));
            }
        }
        if is_behind { tokio::task::yield_now().await } else { sleep(TICK).await }
    }
}

async fn sweep(namespace: &Namespace) {
    let (mut delay, mut count) = (SWEEP_IDLE, SWEEP_SAMPLE);
    loop {
        sleep(delay).await;
        let is_leader = namespace.metadata.group().status().leads;
        let rows = if is_leader { random_slice(namespace, count) } else { Vec::new() };
        let removed = collect(namespace, &rows).await.removed;
        (delay, count) = if removed * 10 > rows.len() { (TICK, BATCH) } else { (SWEEP_IDLE, SWEEP_SAMPLE) };
    }
}

/// Keys are hashes, so consecutive rows are a random sample. Rows of exports that are not served are left out.
fn random_slice(namespace: &Namespace, count: usize) -> Vec<Row> {
    let rows_from = |start: &[u8]| namespace.metadata.rows_from(Table::Handles, start, count).unwrap_or_default();
    let start = uuid::Uuid::new_v4().into_bytes();
    let wrapped = rows_from(&[]).into_iter().filter(|(key, _)| key[..] < start[..]);
    let fsids: Vec<u32> = namespace.tree().exports().iter().flat_map(|export| namespace.indices(export)).collect();
    let with_fsid = |(key, handle): (Vec<u8>, Vec<u8>)| {
        let handle = SourceHandle::new(&handle)?;
        fsids.iter().map(|fsid| (*fsid, namespace.table.key(*fsid, &handle))).find(|(_, found)| found[..] == key[..])
    };
    rows_from(&start).into_iter().chain(wrapped).take(count).filter_map(with_fsid).collect()
}

#[derive(Debug, Default)]
struct Outcome {
    removed: usize,
    alive: Vec<Row>,
    /// The source or the metadata store did not answer.
    unchecked: Vec<Row>,
}

/// Removes those of the rows whose files are gone.
async fn collect(namespace: &Namespace, rows: &[Row]) -> Outcome {
    let mut by_fsid: HashMap<u32, Vec<(HandleKey, SourceHandle)>> = HashMap::new();
    for (fsid, key) in rows {
        by_fsid.entry(*fsid).or_default().extend(namespace.table.find(key).map(|handle| (*key, handle)));
    }
    let (mut outcome, mut stale) = (Outcome::default(), Vec::new());
    for (fsid, handles) in by_fsid {
        let rows = handles.iter().map(|(key, _)| (fsid, *key));
        match are_stale(namespace, fsid, &handles).await {
            None => outcome.unchecked.extend(rows),
            Some(are_stale) => rows.zip(are_stale).for_each(|(row, is_stale)| match is_stale {
                true => stale.push(row),
                false => outcome.alive.push(row),
            }),
        }
    }
    if stale.is_empty() {
        return outcome;
    }
    match namespace.metadata.propose(Command::RemoveHandles(stale.iter().map(|(_, key)| *key).collect())).await {
        Ok(_) => outcome.removed = stale.len(),
        Err(_) => outcome.unchecked.extend(stale),
    }
    metrics::counter!("forebay_handles_removed_total").increment(outcome.removed as u64);
    outcome
}

/// Checks which handles are stale at the source. `None` means that the check has to be retried.
async fn are_stale(namespace: &Namespace, index: u32, handles: &[(HandleKey, SourceHandle)]) -> Option<Vec<bool>> {
    let Some((export, fsid)) = namespace.cached_fsid(index).filter(|_| !handles.is_empty()) else {
        return Some(Vec::new());
    };
    let user = Credentials::root();
    let root = match export.volume.root_now() {
        Some(root) => root.id(),
        None => export.volume.root(&user).await.ok()?.id(),
    };
    let witnesses = &namespace.table.candidates.witnesses;
    let witness = if root.fsid == fsid { Some(root.handle) } else { witnesses.lock().get(&index).copied() };
    let all = handles.iter().map(|(_, handle)| *handle).chain(witness).map(|handle| ObjectId { fsid, handle });
    let probe = |objects: Vec<ObjectId>| {
        let (volume, user) = (&export.volume, &user);
        async move { volume.probe(user, &objects).await.ok() }
    };
    let (mut are_stale, witness) = find_stale(all.collect(), probe).await?;
    witnesses.lock().extend(witness.map(|witness| (index, witness.handle)));
    are_stale.truncate(handles.len());
    Some(are_stale)
}

/// Which objects of one file system are gone, and one that exists. A file system that is unmounted or unexported at the
/// source answers STALE for every handle, so STALE counts only if some object exists during the check and after it.
async fn find_stale<F: Future<Output = Option<Vec<Result<(), SourceError>>>>>(
    objects: Vec<ObjectId>,
    probe: impl Fn(Vec<ObjectId>) -> F,
) -> Option<(Vec<bool>, Option<ObjectId>)> {
    let results = probe(objects.clone()).await?;
    let witness = objects.iter().zip(&results).rfind(|(_, result)| result.is_ok()).map(|(object, _)| *object);
    let is_present = match witness {
        Some(witness) if results.contains(&Err(SourceError::Stale)) => probe(vec![witness]).await? == [Ok(())],
        _ => false,
    };
    Some((results.iter().map(|result| is_present && *result == Err(SourceError::Stale)).collect(), witness))
}

#[cfg(test)]
mod tests {
    use forebay_vfs::SourceFsid;

    use super::*;

    #[tokio::test]
    async fn stale_counts_only_while_the_file_system_is_present() {
        let object = ObjectId { fsid: SourceFsid(1), handle: SourceHandle::new(b"h").unwrap() };
        let (stale, denied) = (Err(SourceError::Stale), Err(SourceError::Errno(libc::EACCES)));
        for (during, after, expected) in
            [(Ok(()), Ok(()), true), (Ok(()), stale, false), (stale, Ok(()), false), (denied, denied, false)]
        {
            let probe = |objects: Vec<_>| async move {
                Some(if objects.len() == 1 { vec![after] } else { vec![stale, denied, during] })
            };
            let (are_stale, _) = find_stale(vec![object; 3], probe).await.unwrap();
            assert_eq!(are_stale, [expected, false, false], "{during:?}, then {after:?}");
        }
    }
}
