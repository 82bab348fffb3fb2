//! OPEN, share reservations, OPEN_DOWNGRADE, CLOSE (§9.7, §18.2, §18.16, §18.18).

use std::{sync::atomic::Ordering, time::Duration};

use forebay_fixtures::{Lab, Mode, apply, done, no_squash, ops::*, run, status};
use forebay_proto::nfs4::{
    Op, Stateid, Status,
    ops::{create::CreateType, open::CreateHow},
};

/// Two open-owners conflict if one requests an access that the other denies.
#[apply(in_each_mode)]
async fn share_reservations_are_enforced_within_and_between_clients(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::write(lab.path("file"), "x").unwrap();
    let running = lab.start().await;
    let (one, other) = (running.client("one").await, running.client("other").await);
    for first in 0..12 {
        let (access, deny) = (first / 4 + 1, first % 4);
        let opened = value!(done(&one, at_then("data", [open("a", "file", access, deny)])).await, Open);
        for second in 0..12 {
            let (access2, deny2) = (second / 4 + 1, second % 4);
            let excluded = access2 & deny != 0 || deny2 & access != 0;
            let expected = if excluded { Status::ShareDenied } else { Status::Ok };
            for client in [&one, &other] {
                let replies = run(client, at_then("data", [open("b", "file", access2, deny2)])).await;
                let found = replies.last().unwrap().status();
                assert_eq!(found, expected, "{access}/{deny}, then {access2}/{deny2}");
                if found == Status::Ok {
                    let stateid = value!(replies, Open).stateid;
                    done(client, at_then("data/file", [close(stateid)])).await;
                }
            }
        }
        done(&one, at_then("data/file", [close(opened.stateid)])).await;
    }
    assert_eq!(running.server.files.counts(), (0, 0));
}

#[apply(in_each_mode)]
async fn deny_mode_blocks_anonymous_io_but_not_bypass_read(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::write(lab.path("file"), "x").unwrap();
    let running = lab.start().await;
    let (one, other) = (running.client("one").await, running.client("other").await);
    done(&one, at_then("data", [open("a", "file", READ, BOTH)])).await;
    for (op, expected) in [
        (read(Stateid::ANONYMOUS, 0, 1), Status::Locked),
        (write(Stateid::ANONYMOUS, 0, "y"), Status::Locked),
        (setattr(Stateid::ANONYMOUS, &size(0)), Status::Locked),
        (read(Stateid::READ_BYPASS, 0, 1), Status::Ok),
        (write(Stateid::READ_BYPASS, 0, "y"), Status::Locked),
    ] {
        assert_eq!(status(&other, at_then("data/file", [op.clone()])).await, expected, "{op:?}");
    }
}

#[apply(in_each_mode)]
async fn open_upgrade_and_downgrade_share_one_stateid(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::write(lab.path("file"), "x").unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    let read_only = value!(done(&session, at_then("data", [open("o", "file", READ, 0)])).await, Open).stateid;
    let both = value!(done(&session, at_then("data", [open("o", "file", BOTH, WRITE)])).await, Open).stateid;
    assert_eq!((read_only.other, read_only.seqid, both.seqid), (both.other, 1, 2));
    let at_file = |op| at_then("data/file", [op]);
    for (op, expected) in [
        (downgrade(read_only, READ, 0), Status::OldStateid),
        (downgrade(both, 0, 0), Status::Inval),
        (downgrade(both, READ, 4), Status::Inval),
        // The file was never opened with these modes.
        (downgrade(both, WRITE, 0), Status::Inval),
        (downgrade(both, READ, READ), Status::Inval),
        (write(both, 0, "y"), Status::Ok),
    ] {
        assert_eq!(status(&session, at_file(op.clone())).await, expected, "{op:?}");
    }
    let down = value!(done(&session, at_file(downgrade(both, READ, 0))).await, OpenDowngrade);
    assert_eq!((down.other, down.seqid), (both.other, 3));
    assert_eq!(status(&session, at_file(write(down, 0, "y"))).await, Status::OpenMode);
    assert_eq!(status(&session, at_file(downgrade(down, BOTH, WRITE))).await, Status::Inval, "only OPEN upgrades");
    assert_eq!(status(&session, at_file(close(both))).await, Status::OldStateid);
    assert_eq!(value!(done(&session, at_file(close(down))).await, Close), Stateid::INVALID);
    assert_eq!(status(&session, at_file(close(down))).await, Status::BadStateid);
}

#[apply(in_each_mode)]
async fn only_regular_files_are_opened(through: Mode) {
    let lab = Lab::default().mode(through);
    std::fs::create_dir(lab.path("directory")).unwrap();
    std::os::unix::fs::symlink("file", lab.path("link")).unwrap();
    let running = lab.start().await;
    let session = running.client("a").await;
    done(&session, at_then("data", [make(CreateType::Fifo, "fifo")])).await;
    for (file, expected) in [
        ("directory", Status::IsDir),
        ("link", Status::Symlink),
        ("fifo", Status::WrongType),
        ("nothing", Status::NoEnt),
    ] {
        assert_eq!(status(&session, at_then("data", [open("o", file, READ, 0)])).await, expected, "{file}");
        if file != "nothing" {
            let by_handle = at_then(&format!("data/{file}"), [open_fh("o", READ, 0)]);
            assert_eq!(status(&session, by_handle).await, expected, "{file} by handle");
            let made = status(&session, at_then("data", [create("o", file, READ)])).await;
            assert!(made == expected || made == Status::Exist, "creating {file}: {made:?}");
        }
    }
    assert_eq!(status(&session, at_then("data/fifo", [lookup("x")])).await, Status::NotDir);
    assert_eq!(status(&session, at_then("data/link", [lookup("x")])).await, Status::Symlink);
    for bad in [0, 4, 7] {
        assert_eq!(status(&session, at_then("data", [open("o", "x", bad, 0)])).await, Status::Inval, "access {bad}");
    }
    assert_eq!(status(&session, at_then("data", [open("o", "x", READ, 4)])).await, Status::Inval);
    assert_eq!(running.server.files.counts(), (0, 0));
}

#[apply(in_each_mode)]
async fn unchecked_create_opens_existing_file_and_guarded_fails(through: Mode) {
    let lab = Lab::default().mode(through);
    let running = lab.start().await;
    let session = running.client("a").await;
    assert_eq!(status(&session, at_then("data", [guarded("o", "file")])).await, Status::Ok);
    assert_eq!(status(&session, at_then("data", [guarded("o", "file")])).await, Status::Exist);
    std::fs::write(lab.path("file"), "content").unwrap();
    let found = value!(done(&session, at_then("data", [create("o", "file", BOTH)])).await, Open);
    assert!(found.attributes_set.is_empty(), "the mode of an existing file is unchanged");
    assert_eq!(std::fs::read(lab.path("file")).unwrap(), b"content");
    let truncate = CreateHow::Unchecked(fattr(&size(0)));
    done(&session, at_then("data", [create_how("o", "file", BOTH, truncate)])).await;
    assert_eq!(std::fs::read(lab.path("file")).unwrap(), b"");
}

#[apply(in_each_mode)]
async fn unlinked_open_file_works_until_last_close(through: Mode) {
    let lab = Lab::default().mode(through);
    let running = lab.start().await;
    let session = running.client("a").await;
    for (file, unlink) in [("one", remove("one")), ("two", rename("other", "two"))] {
        std::fs::write(lab.path("other"), "").unwrap();
        let replies = done(&session, at_then("data", [create("o", file, BOTH), getfh()])).await;
        let (stateid, handle) = (value!(replies, Open).stateid, value!(replies, GetFh).handle);
        done(&session, at_then("data", [Op::SaveFh(()), unlink])).await;
        done(&session, [putfh(&handle), write(stateid, 0, "still")]).await;
        let replies = done(&session, [putfh(&handle), read(stateid, 0, 9)]).await;
        assert_eq!(&value!(replies, Read).data[..], b"still");
        done(&session, [putfh(&handle), close(stateid)]).await;
        running.server.tick().await;
        // A cache removes the silly-renamed file in the background.
        let gone = async { while status(&session, [putfh(&handle), getattr(&[])]).await != Status::Stale {} };
        tokio::time::timeout(forebay_fixtures::HANG_TIMEOUT, gone).await.expect(file);
    }
}

#[apply(in_virtual_time)]
async fn small_file_is_pinned_for_a_long_open_but_not_for_brief_ones_that_overlap() {
    let lab = Lab::default().in_memory().mode(Mode::Cached);
    lab.files().put("file", "x");
    // A file that has just changed is pinned at once.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let running = lab.start().await;
    let use_file = async |number: u64, milliseconds| {
        let session = running.client(&number.to_string()).await;
        tokio::time::sleep(Duration::from_millis(50 * number)).await;
        let opened = value!(done(&session, at_then("data", [open("o", "file", READ, 0)])).await, Open);
        tokio::time::sleep(Duration::from_millis(milliseconds)).await;
        done(&session, at_then("data/file", [close(opened.stateid)])).await;
    };
    let pin_requests = || running.upstreams[0].pin_requests.load(Ordering::Relaxed);
    futures_util::future::join_all((0..20).map(|number| use_file(number, 100))).await;
    assert_eq!(pin_requests(), 0);
    use_file(20, 1_000).await;
    assert_eq!(pin_requests(), 1);
}

#[apply(in_virtual_time)]
async fn hung_source_delays_no_pin_of_another_export() {
    let lab = Lab::new(vec![("/sick", no_squash()), ("/well", no_squash())]).in_memory().mode(Mode::Cached);
    let running = lab.start().await;
    running.upstreams[0].pins_hang.store(true, Ordering::Relaxed);
    let session = running.client("client").await;
    for (export, files) in [("sick", 100), ("well", 1)] {
        for name in 0..files {
            done(&session, at_then(export, [create("o", &name.to_string(), BOTH)])).await;
        }
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let pin_requests = [0, 1].map(|export| running.upstreams[export].pin_requests.load(Ordering::Relaxed));
    assert_eq!(pin_requests, [64, 1]);
}
