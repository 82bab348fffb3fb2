//! What clients see of out-of-band changes and outages, by the freshness rule of `docs/consistency.md`.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use forebay_cache::{CachedOptions, Consistency, Policy};
use forebay_client::Session;
use forebay_fixtures::{
    Lab, Running, apply, credential, credential_of, done,
    holder::{Holder, OnRecall},
    model::Content,
    nfs3_client::{Client, dir_op},
    nlm_host::Host,
    no_squash,
    ops::*,
    status,
};
use forebay_proto::{
    nfs3::{self, nlm},
    nfs4::{Attr, Attributes, LockType, Stateid, Status, attr::KNOWS_REMOVED, ops::open::OpenDelegation},
    xdr::Opaque,
};
use forebay_server::files::{Delegations, ExportOptions};
use forebay_vfs::remote::MACHINE_NAME;
use tokio::time::sleep;

const DEFAULT: Consistency = Consistency::CloseToOpen;
const READ_MOSTLY: Consistency = Consistency::Scratch;
const RW: bool = false;
const RO: bool = true;
/// Longer than the one-second rule, and shorter than any attribute timeout.
const A_WHILE: Duration = Duration::from_millis(1_100);
const LARGE: usize = 3 << 20;

/// Serves a quiet tree with `file`, `large` and `shot/out/frame`, also in an outage.
async fn start(consistency: Consistency, read_only: bool) -> (Lab, Running) {
    let options = ExportOptions { read_only, delegations: Delegations::Read, ..no_squash() };
    let preset = Policy::preset(consistency);
    let policy = Policy { serve_stale: preset.serve_stale.max(Duration::from_secs(60)), ..preset };
    let cached = CachedOptions { policy, readahead: 0, ..CachedOptions::default() };
    let lab = Lab::new(vec![("/data", options)]).in_memory().cached(cached);
    lab.files().put("file", "one");
    lab.files().put("large", vec![1; LARGE]);
    lab.files().put("shot/out/frame", "one");
    sleep(Duration::from_secs(61)).await;
    let running = lab.start().await;
    (lab, running)
}

async fn size_of(client: &Session, path: &str) -> Option<u64> {
    let replies = done(client, at_then(path, [getattr(&[Attr::Size])])).await;
    Attributes::from_fattr(&value!(replies, GetAttr)).unwrap().size
}

async fn opened(client: &Session, name: &str, access: u32) -> Stateid {
    value!(done(client, at_then("data", [open("o", name, access, 0)])).await, Open).stateid
}

async fn version3(running: &Running) -> (Client, nfs3::FileHandle) {
    let client = Client::connect(running.address, credential(0)).await;
    let root = client.mount("/data").await;
    (client, root)
}

#[apply(in_virtual_time)]
async fn names_are_current_within_a_second_except_for_readers_under_read_mostly() {
    for (consistency, read_only, is_current) in
        [(DEFAULT, RW, true), (DEFAULT, RO, true), (READ_MOSTLY, RW, true), (READ_MOSTLY, RO, false)]
    {
        let (lab, running) = start(consistency, read_only).await;
        let client = running.client("a").await;
        let count = async || {
            let listed = done(&client, at_then("data/shot", [readdir(0, [0; 8], 9000, &[Attr::Size])])).await;
            value!(listed, ReadDir).entries.len()
        };
        assert_eq!((count().await, status(&client, at("data/shot/out/frame")).await), (1, Status::Ok));
        lab.files().rename("shot/out", "shot/kept");
        lab.files().create("shot/out", Content::EMPTY_DIRECTORY);
        sleep(A_WHILE).await;
        let expected = if is_current { (Status::NoEnt, 2) } else { (Status::Ok, 1) };
        let seen = (status(&client, at("data/shot/out/frame")).await, count().await);
        assert_eq!(seen, expected, "{consistency:?}, read-only: {read_only}");
    }
}

#[apply(in_virtual_time)]
async fn locks_and_opens_for_writing_revalidate_under_every_policy() {
    for consistency in [DEFAULT, READ_MOSTLY] {
        let (lab, running) = start(consistency, RW).await;
        let (client, host) = (running.client("a").await, Host::start(running.address, ("/data", "file")).await);
        let stateid = opened(&client, "file", BOTH).await;
        done(&client, at_then("data/file", [write(stateid, 0, "two")])).await;
        let mut text = String::from("two");
        let mut append = async |pause| {
            size_of(&client, "data/file").await;
            text += "x";
            lab.files().put("file", &text);
            sleep(pause).await;
            Some(text.len() as u64)
        };
        let moment = Duration::from_millis(1);
        let size = append(moment).await;
        let stateid = opened(&client, "file", BOTH).await;
        assert_eq!(size_of(&client, "data/file").await, size, "{consistency:?}: an open for writing");
        for (offset, kind, pause) in
            [(0, LockType::Write, moment), (1, LockType::Read, if consistency == DEFAULT { moment } else { A_WHILE })]
        {
            let size = append(pause).await;
            done(&client, at_then("data/file", [lock(stateid, &offset.to_string(), kind, offset, 1)])).await;
            assert_eq!(size_of(&client, "data/file").await, size, "{consistency:?}: {kind:?}");
        }
        let size = append(moment).await;
        assert_eq!(host.lock(5..6, true).await, nlm::Status::Granted);
        assert_eq!(size_of(&client, "data/file").await, size, "{consistency:?}: an NFSv3 lock");
    }
}

#[apply(in_virtual_time)]
async fn nfs3_writer_opens_the_current_file_under_read_mostly() {
    for (read_only, size) in [(RW, 7), (RO, 3)] {
        let (lab, running) = start(READ_MOSTLY, read_only).await;
        let (client, root) = version3(&running).await;
        let file = client.find(&root, "file").await;
        client.call::<nfs3::Read>(nfs3::ReadArgs { file: file.clone(), offset: 0, count: 9 }).await.unwrap();
        lab.files().put("file", "one two");
        sleep(A_WHILE).await;
        assert_eq!(client.call::<nfs3::GetAttr>(file).await.unwrap().size, size);
    }
}

#[apply(in_virtual_time)]
async fn getattr_of_another_cache_counts_as_an_open() {
    let (lab, running) = start(READ_MOSTLY, RW).await;
    let client = running.client("a").await;
    let file = value!(done(&client, at_then("data/file", [getfh()])).await, GetFh).handle;
    lab.files().put("file", "one two");
    sleep(A_WHILE).await;
    for (attributes, size) in [(&[Attr::Size][..], 3), (&[Attr::Size, KNOWS_REMOVED], 7)] {
        let replies = done(&client, [putfh(&file), getattr(attributes)]).await;
        assert_eq!(Attributes::from_fattr(&value!(replies, GetAttr)).unwrap().size, Some(size));
    }
}

#[apply(in_virtual_time)]
async fn open_of_a_partly_cached_file_does_not_wait_and_reads_one_version_or_fails() {
    for is_overwritten in [false, true] {
        let (lab, running) = start(READ_MOSTLY, RO).await;
        let (first, second) = (running.client("a").await, running.client("b").await);
        let stateid = opened(&first, "large", READ).await;
        done(&first, at_then("data/large", [read(stateid, 0, 4096)])).await;
        if is_overwritten {
            lab.files().put("large", vec![2; LARGE + 1]);
        }
        let round_trip = Duration::from_millis(300);
        running.upstreams[0].delay_us.store(round_trip.as_micros() as u64, Relaxed);
        let began = tokio::time::Instant::now();
        let stateid = opened(&second, "large", READ).await;
        let head = value!(done(&second, at_then("data/large", [read(stateid, 0, 1)])).await, Read);
        assert!(head.data[..] == [1] && began.elapsed() < round_trip);
        let tail = status(&second, at_then("data/large", [read(stateid, LARGE as u64 - 1, 1)])).await;
        assert_eq!(tail, if is_overwritten { Status::Stale } else { Status::Ok });
        let stateid = opened(&second, "large", READ).await;
        let head = value!(done(&second, at_then("data/large", [read(stateid, 0, 1)])).await, Read);
        assert_eq!(head.data[..], [1 + u8::from(is_overwritten)], "the next open works");
    }
}

#[apply(in_virtual_time)]
async fn read_mostly_grants_no_delegation_that_would_defeat_the_one_second_rule() {
    for (read_only, name, is_granted) in [(RO, "file", true), (RO, "large", false), (RW, "file", false)] {
        let (_lab, running) = start(READ_MOSTLY, read_only).await;
        let holder = Holder::connect(running.options("a", 0), OnRecall::Return).await;
        for offset in [0, 1 << 20, 2 << 20] {
            done(&holder.session, at_then(&format!("data/{name}"), [read(Stateid::ANONYMOUS, offset, 1 << 19)])).await;
        }
        let granted = matches!(holder.open_close(name, READ).await, OpenDelegation::Read(_));
        assert_eq!(granted, is_granted, "{name}, read-only: {read_only}");
    }
}

#[apply(in_virtual_time)]
async fn outage_answers_readers_from_stale_entries_and_never_writers() {
    let (_lab, running) = start(DEFAULT, RW).await;
    let client = running.client("a").await;
    let stateid = opened(&client, "file", BOTH).await;
    let calls = [
        (at("data/missing"), Status::NoEnt),
        (at_then("data", [readdir(0, [0; 8], 9000, &[Attr::Size])]), Status::Ok),
        (at_then("data", [getattr(&[Attr::SpaceAvail])]), Status::Ok),
        (at_then("data", [getattr(&[Attr::SupportedAttrs])]), Status::Ok),
        (at_then("data/file", [read(stateid, 0, 9)]), Status::Ok),
    ];
    for is_down in [false, true] {
        running.upstreams[0].down.store(is_down, Relaxed);
        sleep(Duration::from_secs(20)).await;
        for (call, expected) in &calls {
            assert_eq!(status(&client, call.clone()).await, *expected, "{call:?}, down: {is_down}");
        }
    }
    let locking = |who, kind, offset| at_then("data/file", [lock(stateid, who, kind, offset, 1)]);
    assert_eq!(status(&client, locking("p", LockType::Read, 0)).await, Status::Ok);
    assert_eq!(status(&client, locking("q", LockType::Write, 0)).await, Status::Denied, "needs no source");
    assert_eq!(status(&client, locking("q", LockType::Write, 1)).await, Status::Delay);
    assert_eq!(status(&client, at_then("data", [open("r", "file", WRITE, 0)])).await, Status::Delay);
}

#[apply(in_virtual_time)]
async fn nfs3_write_after_stale_attributes_fails_if_the_source_returns_with_another_version() {
    for is_changed in [false, true] {
        let (lab, running) = start(DEFAULT, RW).await;
        let (client, root) = version3(&running).await;
        let file = client.find(&root, "file").await;
        let size = async || client.call::<nfs3::GetAttr>(file.clone()).await.unwrap().size;
        let append = async |offset| write3(&client, &file, offset, "!").await;
        running.upstreams[0].down.store(true, Relaxed);
        if is_changed {
            lab.files().put("file", "one two");
        }
        sleep(A_WHILE).await;
        let stale = size().await;
        running.upstreams[0].down.store(false, Relaxed);
        assert_eq!(append(stale).await, is_changed.then_some(nfs3::Status::Stale));
        if is_changed {
            size().await;
            assert_eq!(append(stale + 1).await, Some(nfs3::Status::Stale), "a write that was queued behind it");
            sleep(Duration::from_secs(11)).await;
        }
        assert_eq!(append(size().await).await, None, "after a new open");
        assert_eq!(lab.files().get("file"), if is_changed { "one two!" } else { "one!!" });
    }
}

#[apply(in_virtual_time)]
async fn nfs3_reply_has_pre_operation_attributes_only_if_nothing_else_changed_the_directory() {
    let (lab, running) = start(DEFAULT, RW).await;
    let (client, root) = version3(&running).await;
    let known = client.call::<nfs3::GetAttr>(root.clone()).await.unwrap();
    let created = client.create(&root, "new").await.directory;
    assert_eq!(created.before.map(|before| before.changed), Some(known.changed));
    lab.files().put("other", "");
    assert_eq!(client.call::<nfs3::Remove>(dir_op(&root, "new")).await.unwrap().before, None);
}

#[apply(in_virtual_time)]
async fn ctime_of_a_directory_stays_as_its_parents_listing_has_shown_it_to_an_nfs3_client() {
    let (lab, running) = start(DEFAULT, RW).await;
    running.upstreams[0].is_not_atomic.store(true, Relaxed);
    lab.files().put("dir/old", "");
    let (client, root) = version3(&running).await;
    let dir = client.call::<nfs3::Lookup>(dir_op(&root, "dir")).await.unwrap().file;
    sleep(A_WHILE).await;
    assert!(client.create(&dir, "new").await.directory.before.is_some());
    let list = async |directory| {
        let args =
            nfs3::ReadDirPlusArgs { directory, cookie: 0, verifier: [0; 8], directory_count: 4096, max_count: 4096 };
        client.call::<nfs3::ReadDirPlus>(args).await.unwrap().entries.0
    };
    let listed = list(root).await.into_iter().find(|entry| entry.name.as_bytes() == "dir").unwrap();
    list(dir.clone()).await;
    assert_eq!(client.call::<nfs3::GetAttr>(dir).await.unwrap().changed, listed.attributes.unwrap().changed);
}

#[apply(in_virtual_time)]
async fn nfs3_client_keeps_its_names_across_changes_that_are_not_atomic_until_it_revalidates() {
    let (lab, running) = start(DEFAULT, RW).await;
    running.upstreams[0].is_not_atomic.store(true, Relaxed);
    let (client, root) = version3(&running).await;
    let ctime = async || client.call::<nfs3::GetAttr>(root.clone()).await.unwrap().changed;
    let mut known = ctime().await;
    for name in ["one", "two", "three"] {
        sleep(A_WHILE).await;
        let created = client.create(&root, name).await.directory;
        assert_eq!(created.before.map(|before| before.changed), Some(known), "{name}");
        known = created.after.unwrap().changed;
        assert_eq!(client.call::<nfs3::Lookup>(dir_op(&root, name)).await.unwrap().directory, None);
        assert!(client.call::<nfs3::acl::GetAcl>((root.clone(), nfs3::acl::ALL)).await.is_err());
    }
    let revalidated = ctime().await;
    assert_ne!(revalidated, known, "another change may have hidden behind those");
    sleep(A_WHILE).await;
    assert_eq!(ctime().await, revalidated);
    lab.files().put("other", "");
    assert_eq!(client.create(&root, "four").await.directory.before, None);
}

#[apply(in_virtual_time)]
async fn provisional_ctime_passes_the_guard_of_setattr_until_the_directory_changes() {
    let (_lab, running) = start(DEFAULT, RW).await;
    running.upstreams[0].is_not_atomic.store(true, Relaxed);
    let (client, root) = version3(&running).await;
    client.call::<nfs3::GetAttr>(root.clone()).await.unwrap();
    sleep(A_WHILE).await;
    let created = client.create(&root, "one").await.directory;
    assert!(created.before.is_some());
    let attributes = nfs3::Sattr { mode: Some(0o777), ..nfs3::Sattr::default() };
    let set = || nfs3::SetAttrArgs { file: root.clone(), attributes, guard: created.after.map(|it| it.changed) };
    sleep(A_WHILE).await;
    client.call::<nfs3::SetAttr>(set()).await.unwrap();
    assert_eq!(client.call::<nfs3::SetAttr>(set()).await.unwrap_err().status, nfs3::Status::NotSync);
}

#[apply(in_virtual_time)]
async fn client_keeps_its_names_across_its_own_changes_only_while_the_node_does() {
    let (lab, running) = start(DEFAULT, RW).await;
    running.upstreams[0].is_not_atomic.store(true, Relaxed);
    let client = running.client("a").await;
    let change = async || {
        let replies = done(&client, at_then("data", [getattr(&[Attr::Change])])).await;
        Attributes::from_fattr(&value!(replies, GetAttr)).unwrap().change.unwrap()
    };
    let mut known = change().await;
    for name in ["file", "large"] {
        let info = value!(done(&client, at_then("data", [remove(name)])).await, Remove);
        assert_eq!((info.atomic, info.before), (true, known));
        known = info.after;
    }
    sleep(A_WHILE).await;
    assert_ne!(change().await, known, "another change may have hidden behind those");
    assert!(!lab.files().exists("large"));
}

#[apply(in_virtual_time)]
async fn source_decides_the_removal_of_a_name_that_has_become_a_directory() {
    let (lab, running) = start(DEFAULT, RW).await;
    let (client, root) = version3(&running).await;
    client.find(&root, "file").await;
    lab.files().remove("file");
    lab.files().create("file", Content::Directory(Default::default()));
    let refused = client.call::<nfs3::Remove>(dir_op(&root, "file")).await.unwrap_err();
    assert_eq!((refused.status, lab.files().exists("file")), (nfs3::Status::IsDir, true));
}

#[apply(in_virtual_time)]
async fn open_file_can_be_locked_after_the_source_has_removed_it() {
    let (lab, running) = start(DEFAULT, RW).await;
    let client = running.client("a").await;
    let file = value!(done(&client, at_then("data/file", [getfh()])).await, GetFh).handle;
    let stateid = opened(&client, "file", BOTH).await;
    lab.files().remove("file");
    for (owner, offset) in [("p", 0), ("q", 1)] {
        sleep(Duration::from_millis(1)).await;
        assert_eq!(
            status(&client, vec![putfh(&file), lock(stateid, owner, LockType::Write, offset, 1)]).await,
            Status::Ok
        );
    }
}

async fn write3(client: &Client, file: &nfs3::FileHandle, offset: u64, text: &'static str) -> Option<nfs3::Status> {
    let (data, stable, count) = (Opaque::new(text).unwrap(), nfs3::StableHow::FileSync, text.len() as u32);
    let written = client.call::<nfs3::Write>(nfs3::WriteArgs { file: file.clone(), offset, count, stable, data });
    written.await.err().map(|failed| failed.status)
}

#[apply(in_virtual_time)]
async fn append_that_was_buffered_during_an_outage_fails_and_a_later_one_succeeds() {
    for (offset, text, error, content) in [
        (3, "!", Some(nfs3::Status::Stale), "one two"),
        (0, "one and more", Some(nfs3::Status::Stale), "one two"),
        (7, "!", None, "one two!"),
        (0, "one two!", None, "one two!"),
    ] {
        let (lab, running) = start(DEFAULT, RW).await;
        let (client, root) = version3(&running).await;
        let file = client.find(&root, "file").await;
        lab.files().put("file", "one two");
        for (is_down, size) in [(true, 3), (false, 7)] {
            running.upstreams[0].down.store(is_down, Relaxed);
            sleep(A_WHILE).await;
            assert_eq!(client.call::<nfs3::GetAttr>(file.clone()).await.unwrap().size, size);
        }
        assert_eq!(write3(&client, &file, offset, text).await, error, "{text} at {offset}");
        assert_eq!(lab.files().get("file"), content);
    }
}

#[apply(in_virtual_time)]
async fn other_clients_write_after_an_outage_does_not_count_as_another_version() {
    let (lab, running) = start(DEFAULT, RW).await;
    let (client, root) = version3(&running).await;
    let file = client.find(&root, "file").await;
    let other = Client::connect_from(Some([127, 0, 0, 2].into()), running.address, credential(0)).await;
    running.upstreams[0].down.store(true, Relaxed);
    sleep(A_WHILE).await;
    client.call::<nfs3::GetAttr>(file.clone()).await.unwrap();
    running.upstreams[0].down.store(false, Relaxed);
    assert_eq!((write3(&other, &file, 0, "O").await, write3(&client, &file, 2, "E").await), (None, None));
    assert_eq!(lab.files().get("file"), "OnE");
}

#[apply(in_virtual_time)]
async fn write_of_another_cache_after_stale_attributes_fails_if_the_source_returns_with_another_version() {
    let (lab, running) = start(DEFAULT, RW).await;
    let cache = running.client("a").await;
    size_of(&cache, "data/file").await;
    running.upstreams[0].down.store(true, Relaxed);
    lab.files().put("file", "one two");
    sleep(A_WHILE).await;
    done(&cache, at_then("data/file", [getattr(&[Attr::Size, KNOWS_REMOVED])])).await;
    running.upstreams[0].down.store(false, Relaxed);
    assert_eq!(status(&cache, at_then("data/file", [write(Stateid::ANONYMOUS, 3, "!")])).await, Status::Stale);
    assert_eq!(lab.files().get("file"), "one two");
}

#[apply(in_virtual_time)]
async fn another_cache_gets_current_attributes_for_all_its_users_under_read_mostly() {
    for (read_only, size) in [(RW, 7), (RO, 3)] {
        for is_listing in [false, true] {
            let (lab, running) = start(READ_MOSTLY, read_only).await;
            lab.files().chmod("shot/out/frame", 0o644);
            sleep(Duration::from_secs(3)).await;
            let (cache, mask) = (running.client_as("a", 4321).await, [Attr::Size, KNOWS_REMOVED]);
            let look = async || {
                let fattr = if is_listing {
                    let listed = done(&cache, at_then("data/shot/out", [readdir(0, [0; 8], 9000, &mask)])).await;
                    value!(listed, ReadDir).entries[0].attributes.clone()
                } else {
                    let replies = done(&cache, at_then("data/shot/out/frame", [getattr(&mask)])).await;
                    value!(replies, GetAttr).clone()
                };
                Attributes::from_fattr(&fattr).unwrap().size
            };
            done(&cache, at_then("data/shot/out/frame", [read(Stateid::ANONYMOUS, 0, 9)])).await;
            look().await;
            lab.files().put("shot/out/frame", "one two");
            sleep(A_WHILE).await;
            assert_eq!(look().await, Some(size), "read-only: {read_only}, listing: {is_listing}");
        }
    }
}

#[apply(in_virtual_time)]
async fn another_cache_gets_current_attributes_in_every_nfs3_reply() {
    for (machine, size) in [(MACHINE_NAME, 7), ("test", 3)] {
        for is_listing in [false, true] {
            let (lab, running) = start(Consistency::OneSecond, RW).await;
            let client = Client::connect(running.address, credential_of(machine, 0)).await;
            let directory = client.find(&client.mount("/data").await, "shot/out").await;
            let file = client.find(&directory, "frame").await;
            let look = async || {
                let (file, directory, verifier) = (file.clone(), directory.clone(), [0; 8]);
                let list =
                    nfs3::ReadDirPlusArgs { directory, cookie: 0, verifier, directory_count: 9000, max_count: 9000 };
                let attributes = match is_listing {
                    true => client.call::<nfs3::ReadDirPlus>(list).await.unwrap().entries.0.last().unwrap().attributes,
                    false => {
                        client
                            .call::<nfs3::Read>(nfs3::ReadArgs { file, offset: 0, count: 9 })
                            .await
                            .unwrap()
                            .attributes
                    }
                };
                attributes.unwrap().size
            };
            look().await;
            lab.files().put("shot/out/frame", "one two");
            sleep(A_WHILE).await;
            assert_eq!(look().await, if is_listing { 7 } else { size }, "{machine}, listing: {is_listing}");
        }
    }
}

#[apply(in_virtual_time)]
async fn nfs3_writer_lists_current_attributes_under_read_mostly() {
    for (read_only, size) in [(RW, 7), (RO, 3)] {
        let (lab, running) = start(READ_MOSTLY, read_only).await;
        let (client, root) = version3(&running).await;
        let directory = client.find(&root, "shot/out").await;
        let list = async || {
            let (directory, verifier) = (directory.clone(), [0; 8]);
            let args = nfs3::ReadDirPlusArgs { directory, cookie: 0, verifier, directory_count: 9000, max_count: 9000 };
            client.call::<nfs3::ReadDirPlus>(args).await.unwrap().entries.0.last().unwrap().attributes.unwrap().size
        };
        list().await;
        lab.files().put("shot/out/frame", "one two");
        sleep(A_WHILE).await;
        assert_eq!(list().await, size, "read-only: {read_only}");
    }
}

#[apply(in_virtual_time)]
async fn lock_of_an_expired_client_is_not_passed_on_before_the_source_returns() {
    let (lab, running) = start(DEFAULT, RW).await;
    let (dead, client) = (running.client("a").await, running.client("b").await);
    let locking = |stateid| at_then("data/file", [lock(stateid, "p", LockType::Write, 0, 1)]);
    done(&dead, locking(opened(&dead, "file", BOTH).await)).await;
    let stateid = opened(&client, "file", BOTH).await;
    for _ in 0..10 {
        sleep(Duration::from_secs(20)).await;
        size_of(&client, "data/file").await;
    }
    running.upstreams[0].down.store(true, Relaxed);
    lab.files().put("file", "one two");
    let outage = async {
        sleep(Duration::from_secs(2)).await;
        running.upstreams[0].down.store(false, Relaxed);
    };
    let locked = async {
        done(&client, locking(stateid)).await;
        size_of(&client, "data/file").await
    };
    assert_eq!(tokio::join!(locked, outage).0, Some(7));
}

#[apply(in_virtual_time)]
async fn beginning_of_a_file_that_was_being_overwritten_does_not_keep_the_timeout_of_small_files() {
    let (lab, running) = start(READ_MOSTLY, RO).await;
    let client = running.client("a").await;
    lab.files().put("large", "");
    opened(&client, "large", READ).await;
    lab.files().put("large", vec![2; LARGE]);
    sleep(A_WHILE).await;
    opened(&client, "large", READ).await;
    assert_eq!(size_of(&client, "data/large").await, Some(LARGE as u64));
}
