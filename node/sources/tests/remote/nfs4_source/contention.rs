//! Calls that compete for slots or share a COMPOUND do not fail each other, and mutations fit a small reply cache.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use bytes::Bytes;
use forebay_fixtures::link::{Link, by_record};
use forebay_proto::{
    nfs4::{CompoundHeader, FileHandle, Op, Status},
    rpc::Call,
    xdr::{Reader, Xdr},
};
use forebay_sources::nfs4::Nfs4Source;
use forebay_vfs::{
    ObjectId, SourceError,
    remote::{LookupOptions, LookupTarget, RemoteSource, SourceCalls as _},
};
use futures_util::future::join_all;

use crate::{
    common::Lab,
    nfs4_source::{Bench, connect_to, user, wait_until_up},
};

const ACCESS: LookupOptions = LookupOptions { access: true, read: 0, open: false, recalls: false };

/// Creates files that only root may read.
async fn private_files(bench: &Bench, count: usize) -> Vec<ObjectId> {
    let (root, mut files) = (bench.root().await, Vec::new());
    let set = forebay_vfs::SetAttributes { mode: Some(0o600), ..Default::default() };
    for number in 0..count {
        let created = bench.source.create(&user(0), &root, number.to_string().as_bytes(), true, &set).await;
        files.push(created.unwrap().object.id);
    }
    files
}

/// A second source for the bench's server. `edit` changes its operations, and `NFS4ERR_BADHANDLE` becomes `NFS4ERR_DELAY`.
/// The server does not pass for a Forebay.
async fn edited(bench: &Bench, edit: impl Fn(&mut Op) + Send + Sync + 'static) -> (Link, Arc<Nfs4Source>) {
    let edit = Arc::new(edit);
    let link = Link::start(([127, 0, 0, 1], 0).into(), &[bench.running.as_ref().unwrap().address], move |_, _| {
        let edit = edit.clone();
        let calls = by_record(move |record| {
            let Ok(Call { header, mut arguments }) = Call::decode(Reader::new(record.clone())) else {
                return Some(record);
            };
            let Ok(compound) = CompoundHeader::decode(&mut arguments) else { return Some(record) };
            let mut ops: Vec<_> = (0..compound.operations).map(|_| Op::decode(&mut arguments).unwrap()).collect();
            ops.iter_mut().for_each(&*edit);
            Some(
                forebay_client::compound_record(header.xid, &header.credential, compound.minor_version, &ops)
                    .to_bytes(),
            )
        });
        let replies = by_record(|record| {
            let (mut reply, end) = (record.to_vec(), record.len());
            if reply.get(24..28) == Some(&Status::BadHandle.number().to_be_bytes()) {
                for at in [24, end - 4] {
                    reply[at..at + 4].copy_from_slice(&Status::Delay.number().to_be_bytes());
                }
            }
            if let Some(at) = reply.windows(8).position(|it| it == b"forebay ") {
                reply[at..at + 7].copy_from_slice(b"another");
            }
            Some(Bytes::from(reply))
        });
        [calls, replies]
    })
    .unwrap();
    let source = connect_to(link.address, |options| options.owner = "another node".into());
    wait_until_up(&source).await;
    source.root(&user(0)).await.unwrap();
    (link, source)
}

/// Makes the server of an [`edited`] source delay the calls for a file.
fn delay(op: &mut Op, file: ObjectId) {
    if let Op::PutFh(args) = op
        && args.handle[..] == *file.handle.as_bytes()
    {
        args.handle = FileHandle::new(Bytes::from_static(b"bad")).unwrap();
    }
}

#[tokio::test]
async fn waiting_revalidations_of_one_user_share_a_compound_and_survive_a_stale_one() {
    let bench = Bench::with(Lab::default(), |options| options.slots = 1).await;
    let files = private_files(&bench, 40).await;
    let stale = 36;
    bench.source.remove(&user(0), &bench.root().await, stale.to_string().as_bytes()).await.unwrap();
    let before = bench.proxy.records();
    let uid_of = |index: usize| if index.is_multiple_of(2) { 0 } else { 1000 };
    let lookups = files.iter().enumerate().map(async |(index, file)| {
        bench.source.lookup_attributes(&user(uid_of(index)), &LookupTarget::Object(*file), ACCESS).await.unwrap().object
    });
    for (index, object) in join_all(lookups).await.into_iter().enumerate() {
        let expected = if index == stale { Err(SourceError::Stale) } else { Ok((files[index], uid_of(index) == 0)) };
        assert_eq!(object.map(|object| (object.id, object.access.unwrap().read)), expected, "file {index}");
    }
    // The first, one for each user, the one behind the stale file, and possibly a renewal of the lease.
    assert!(bench.proxy.records() - before <= 5, "{} calls", bench.proxy.records() - before);
}

#[tokio::test]
async fn checks_share_a_compound_whatever_their_files_and_users() {
    let bench = Bench::new().await;
    let files = private_files(&bench, 10).await;
    let before = bench.proxy.records();
    let checks = (0..200).map(async |uid: u32| {
        let file = files[uid as usize % files.len()];
        let result =
            bench.source.lookup_attributes(&user(uid), &LookupTarget::Object(file), LookupOptions::default()).await;
        assert_eq!(result.unwrap().object.map(|object| (object.id, object.access)), Ok((file, None)));
    });
    join_all(checks).await;
    // One, and possibly a renewal of the lease.
    assert!(bench.proxy.records() - before <= 2, "{} calls", bench.proxy.records() - before);
}

#[tokio::test]
async fn lookup_that_recalls_waits_for_the_holder_and_shows_what_it_has_written() {
    for (is_by_name, read) in [(false, 0), (false, 100), (true, 0), (true, 100)] {
        let bench = Bench::new().await;
        let (root, file) = (bench.root().await, private_files(&bench, 1).await[0]);
        let (recalls, mut recalled) = tokio::sync::watch::channel(false);
        let is_held = Arc::new(AtomicBool::new(true));
        let holds = is_held.clone();
        let (_link, source) = edited(&bench, move |op| {
            if matches!(op, Op::Read(_)) && holds.load(SeqCst) {
                recalls.send_replace(true);
                *op = forebay_fixtures::ops::putfh(&FileHandle::new(Bytes::from_static(b"bad")).unwrap());
            }
        })
        .await;
        let target = if is_by_name { LookupTarget::Name(root, "0".into()) } else { LookupTarget::Object(file) };
        let holder = async {
            recalled.wait_for(|it| *it).await.unwrap();
            let set = forebay_vfs::SetAttributes { size: Some(5), ..Default::default() };
            bench.source.set_attributes(&user(0), &file, &set).await.unwrap();
            is_held.store(false, SeqCst);
        };
        let (by, options) = (user(0), LookupOptions { read, recalls: true, ..LookupOptions::default() });
        let (found, ()) = tokio::join!(source.lookup_attributes(&by, &target, options), holder);
        assert_eq!(found.unwrap().object.unwrap().attributes.size, 5, "by name: {is_by_name}, {read} bytes");
    }
}

#[tokio::test]
async fn delayed_file_holds_up_no_other_check() {
    let bench = Bench::new().await;
    let files = private_files(&bench, 10).await;
    let delayed = files[0];
    let (_link, source) = edited(&bench, move |op| delay(op, delayed)).await;
    let check = async |file: &ObjectId| {
        source.lookup_attributes(&user(0), &LookupTarget::Object(*file), LookupOptions::default()).await?.object
    };
    tokio::select! {
        biased;
        result = check(&delayed) => panic!("the delayed file came first: {result:?}"),
        others = join_all(files[1..].iter().map(check)) => {
            assert_eq!(others.into_iter().map(|it| it.unwrap().id).collect::<Vec<_>>(), files[1..]);
        }
    }
}

#[tokio::test]
async fn delayed_file_fails_alone_in_a_batch() {
    let bench = Bench::new().await;
    let files = private_files(&bench, 20).await;
    let delayed = files[7];
    let (_link, source) = edited(&bench, move |op| delay(op, delayed)).await;
    let targets: Vec<_> = files.iter().copied().map(LookupTarget::Object).collect();
    let results = source.lookup_attributes_many(&user(0), &targets, ACCESS).await.unwrap();
    for (file, result) in files.iter().zip(results) {
        let expected = if *file == delayed { Err(SourceError::Unavailable) } else { Ok(*file) };
        assert_eq!(result.and_then(|result| result.object).map(|object| object.id), expected);
    }
}

#[tokio::test]
async fn batch_gives_up_on_a_server_that_delays_everything() {
    let bench = Bench::new().await;
    let (file, calls) = (private_files(&bench, 1).await[0], Arc::new(parking_lot::Mutex::new(0)));
    let counted = calls.clone();
    let (_link, source) = edited(&bench, move |op| match op {
        Op::Sequence(_) => *counted.lock() += 1,
        op => delay(op, file),
    })
    .await;
    let results = source.lookup_attributes_many(&user(0), &vec![LookupTarget::Object(file); 1000], ACCESS).await;
    assert!(results.unwrap().iter().all(|result| result.as_ref().err() == Some(&SourceError::Unavailable)));
    assert!(*calls.lock() < 100, "{} calls", calls.lock());
}

#[tokio::test]
async fn call_on_a_withdrawn_slot_is_sent_again_in_the_same_session() {
    let bench = Bench::new().await;
    let (root, server) = (bench.root().await, &bench.running.as_ref().unwrap().server);
    let sessions = Arc::new(parking_lot::Mutex::new((std::collections::HashSet::new(), 0)));
    let seen = sessions.clone();
    let (_link, source) = edited(&bench, move |op| {
        let Op::Sequence(args) = op else { return };
        seen.lock().0.insert(args.session);
        if args.slot >= 2 {
            args.slot += 10_000;
            seen.lock().1 += 1;
        }
    })
    .await;
    let create = async |number: u32| {
        source.create(&user(0), &root, number.to_string().as_bytes(), true, &Default::default()).await.unwrap().created
    };
    assert!(join_all((0..8).map(create)).await.into_iter().all(|created| created));
    let (sessions, refusals) = sessions.lock().clone();
    assert!(refusals > 0 && sessions.iter().all(|session| server.sessions.find(session).is_ok()));
}

#[tokio::test]
async fn creations_fetch_what_fits_into_the_reply_cache() {
    let bench = Bench::new().await;
    let root = bench.root().await;
    let mut outcomes = Vec::new();
    for bytes in (400..=800).step_by(40) {
        let (_link, source) = edited(&bench, move |op| {
            if let Op::CreateSession(args) = op {
                args.fore.max_response_size_cached = bytes;
            }
        })
        .await;
        let created = source.create(&user(0), &root, bytes.to_string().as_bytes(), true, &Default::default()).await;
        let created = created.unwrap();
        assert!(created.created, "{bytes} bytes");
        outcomes.push((bytes, created.object.access.is_some(), created.directory.attributes.is_some()));
        source.close().await;
    }
    assert!(outcomes.iter().all(|(bytes, has_access, _)| *has_access || *bytes < 640), "{outcomes:?}");
    assert!(outcomes.iter().all(|(bytes, _, has_directory)| *has_directory || *bytes < 720), "{outcomes:?}");
}
