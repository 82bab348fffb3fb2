//! Under the default policy each open sees what was closed at the source before it, and costs one call there. So does each
//! call that bypasses its client's cache.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use forebay_cache::{CachedOptions, Consistency, Policy};
use forebay_client::Session;
use forebay_fixtures::{
    Lab, Running, apply, credential, done,
    model::Content,
    nfs3_client::{Client, dir_op},
    no_squash,
    ops::*,
    status,
};
use forebay_proto::{
    nfs3,
    nfs4::{Attr, Attributes, FileHandle, Op, Stateid, Status, access as rights, attr::KNOWS_REMOVED},
};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

const ROUND_TRIP: Duration = Duration::from_millis(20);

/// A node with a quiet tree, and a client of each protocol.
struct Site {
    lab: Lab,
    running: Running,
    four: Session,
    three: Client,
    dir: (FileHandle, nfs3::FileHandle),
    file: (FileHandle, nfs3::FileHandle),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Opening {
    ByName,
    ByHandle,
    Getattr3,
    Lookup3,
}

const OPENINGS: [Opening; 4] = [Opening::ByName, Opening::ByHandle, Opening::Getattr3, Opening::Lookup3];

impl Site {
    async fn start(consistency: Consistency) -> Self {
        Self::with(Policy::preset(consistency)).await
    }

    async fn with(policy: Policy) -> Self {
        let cached = CachedOptions { policy, atime: false, ..CachedOptions::default() };
        let lab = Lab::new(vec![("/data", no_squash())]).in_memory().cached(cached);
        ["dir/file", "dir/secret", "dir/sub/frame"].iter().for_each(|name| lab.files().put(name, "one"));
        sleep(Duration::from_secs(61)).await;
        let running = lab.start().await;
        running.upstreams[0].delay_us.store(ROUND_TRIP.as_micros() as u64, Relaxed);
        running.upstreams[0].rejects_prefetch.store(true, Relaxed);
        let (four, three) = (running.client("a").await, Client::connect(running.address, credential(0)).await);
        let root = three.mount("/data").await;
        let handles = async |path: &str| {
            let replies = done(&four, at_then(&format!("data/{path}"), [access(rights::READ), getfh()])).await;
            (value!(replies, GetFh).handle, three.find(&root, path).await)
        };
        let (dir, file) = (handles("dir").await, handles("dir/file").await);
        let site = Self { lab, running, four, three, dir, file };
        site.size(Opening::ByName).await;
        site
    }

    async fn attributes(&self, ops: impl IntoIterator<Item = Op>) -> Attributes {
        let ops = ops.into_iter().chain([getattr(&[Attr::Size, Attr::Change, Attr::FileId])]);
        Attributes::from_fattr(&value!(done(&self.four, ops.collect::<Vec<_>>()).await, GetAttr)).unwrap()
    }

    /// Opens the file as Linux does, and returns its size.
    async fn size(&self, how: Opening) -> u64 {
        let size = match how {
            Opening::ByName => {
                self.attributes([putfh(&self.dir.0), open("o", "file", READ, 0), access(rights::READ)]).await.size
            }
            Opening::ByHandle => {
                self.attributes([putfh(&self.file.0), open_fh("o", READ, 0), access(rights::READ)]).await.size
            }
            Opening::Getattr3 => Some(self.three.call::<nfs3::GetAttr>(self.file.1.clone()).await.unwrap().size),
            Opening::Lookup3 => {
                self.three.call::<nfs3::Lookup>(dir_op(&self.dir.1, "file")).await.unwrap().attributes.map(|it| it.size)
            }
        };
        if matches!(how, Opening::Getattr3 | Opening::Lookup3) {
            self.three.call::<nfs3::Access>(nfs3::AccessArgs { file: self.file.1.clone(), access: 1 }).await.unwrap();
        }
        size.unwrap()
    }

    /// The calls of clients' requests at the source, and the round trips that `work` waits for.
    async fn cost<T>(&self, work: impl Future<Output = T>) -> (u64, u32) {
        self.running.upstreams[0].take_calls();
        let began = Instant::now();
        work.await;
        let calls = self.running.upstreams[0].take_calls().into_iter().filter(|(kind, _)| !kind.ends_with("_ahead"));
        (calls.map(|(_, count)| count).sum(), began.elapsed().div_duration_f64(ROUND_TRIP).round() as u32)
    }

    /// The stateid of an NFSv4 open, or `None` after an NFSv3 one.
    async fn opened(&self, is_nfs3: bool) -> Option<Stateid> {
        if is_nfs3 {
            self.size(Opening::Getattr3).await;
            return None;
        }
        Some(value!(done(&self.four, [putfh(&self.file.0), open_fh("o", READ, 0)]).await, Open).stateid)
    }

    async fn byte(&self, open: Option<Stateid>, offset: u64) -> u8 {
        match open {
            Some(open) => value!(done(&self.four, [putfh(&self.file.0), read(open, offset, 1)]).await, Read).data[0],
            None => {
                let args = nfs3::ReadArgs { file: self.file.1.clone(), offset, count: 1 };
                self.three.call::<nfs3::Read>(args).await.unwrap().data[0]
            }
        }
    }

    /// As [`Site::start`], with a file of 100 zeros that no client has open.
    async fn of_zeros(consistency: Consistency) -> Self {
        let site = Self::start(consistency).await;
        let open = site.opened(false).await.unwrap();
        done(&site.four, [putfh(&site.file.0), close(open)]).await;
        site.lab.files().put("dir/file", [0; 100]);
        sleep(Duration::from_secs(3)).await;
        site
    }

    async fn names(&self, client: &Session) -> Vec<String> {
        let listed = done(client, [putfh(&self.dir.0), readdir(0, [0; 8], 9000, &[Attr::Size])]).await;
        let mut names: Vec<_> =
            value!(listed, ReadDir).entries.iter().map(|it| it.name.escape_ascii().to_string()).collect();
        names.sort();
        names
    }
}

#[apply(in_virtual_time)]
async fn next_open_of_a_young_file_sees_a_mapped_write() {
    for is_nfs3 in [false, true] {
        let site = Site::of_zeros(Consistency::CloseToOpen).await;
        site.lab.files().write_at("dir/file", 0, &[1]);
        sleep(Duration::from_secs(3)).await;
        for value in 2..5 {
            site.lab.files().write_mapped("dir/file", 0, &[value; 100]);
            let open = site.opened(is_nfs3).await;
            assert_eq!(site.byte(open, value.into()).await, value, "NFSv3: {is_nfs3}");
            assert_eq!(site.cost(site.byte(open, 50 + u64::from(value))).await, (0, 0), "the open's data is cached");
        }
    }
}

#[apply(in_virtual_time)]
async fn nfs3_creation_is_a_check_of_its_directory_for_a_moment() {
    let site = Site::start(Consistency::CloseToOpen).await;
    let access = || site.three.call::<nfs3::Access>(nfs3::AccessArgs { file: site.dir.1.clone(), access: 1 });
    access().await.unwrap();
    sleep(Duration::from_millis(300)).await;
    site.three.create(&site.dir.1, "new").await;
    assert_eq!(site.cost(access()).await, (0, 0));
    sleep(Duration::from_millis(300)).await;
    assert_eq!(site.cost(access()).await, (1, 1));
}

#[apply(in_virtual_time)]
async fn open_sees_a_change_at_once_unless_the_policy_allows_a_second() {
    for (consistency, expected) in [(Consistency::CloseToOpen, 7), (Consistency::OneSecond, 3)] {
        for how in OPENINGS {
            let site = Site::start(consistency).await;
            site.lab.files().put("dir/file", "one two");
            assert_eq!(site.size(how).await, expected, "{consistency:?}, {how:?}");
            sleep(Duration::from_secs(1)).await;
            assert_eq!(site.size(how).await, 7, "{consistency:?}, {how:?}");
        }
    }
}

#[apply(in_virtual_time)]
async fn open_finds_what_has_replaced_a_file_or_a_directory_also_beside_other_opens() {
    for (how, beside) in [Opening::ByName, Opening::Lookup3].into_iter().flat_map(|how| [(how, 0), (how, 30)]) {
        let site = Site::start(Consistency::CloseToOpen).await;
        let others = || join_all((0..beside).map(|_| site.size(Opening::Getattr3)));
        let later = || sleep(Duration::from_millis(1));
        let sub = || site.attributes([putfh(&site.dir.0), lookup("sub")]);
        let old = sub().await.fileid;
        site.lab.files().rename("dir/sub", "dir/kept");
        site.lab.files().create("dir/sub", Content::EMPTY_DIRECTORY);
        let (_, new) = tokio::join!(others(), async {
            later().await;
            sub().await
        });
        assert_ne!(new.fileid, old, "beside {beside}");
        sleep(Duration::from_secs(3)).await;
        site.size(how).await;
        site.lab.files().rename("dir/file", "dir/old");
        site.lab.files().put("dir/file", "one two");
        let (_, size) = tokio::join!(others(), async {
            later().await;
            site.size(how).await
        });
        assert_eq!(size, 7, "{how:?} beside {beside}");
    }
}

#[apply(in_virtual_time)]
async fn directory_that_is_opened_lists_a_new_name() {
    for is_nfs3 in [false, true] {
        let site = Site::start(Consistency::CloseToOpen).await;
        assert_eq!(site.names(&site.four).await.len(), 3);
        site.lab.files().put("dir/new", "");
        match is_nfs3 {
            true => drop(site.three.call::<nfs3::GetAttr>(site.dir.1.clone()).await.unwrap()),
            false => drop(site.attributes([putfh(&site.dir.0)]).await),
        }
        assert_eq!(site.names(&site.four).await.len(), 4);
    }
}

#[apply(in_virtual_time)]
async fn stat_and_then_open_find_the_successor_of_a_file_that_was_renamed_away() {
    let site = Site::start(Consistency::CloseToOpen).await;
    site.lab.files().rename("dir/file", "dir/file.bak");
    site.lab.files().put("dir/file", "one two");
    let found = value!(done(&site.four, [putfh(&site.dir.0), lookup("file"), getfh()]).await, GetFh).handle;
    assert_eq!(site.attributes([putfh(&found), open_fh("o", READ, 0)]).await.size, Some(7));
}

#[apply(in_virtual_time)]
async fn open_costs_one_call_and_its_access_none() {
    let site = Site::start(Consistency::CloseToOpen).await;
    for pause in [0, 2, 20] {
        for how in OPENINGS {
            sleep(Duration::from_secs(pause)).await;
            if site.cost(site.size(how)).await != (1, 1) {
                // Rights expire after a minute, and then cost an NFSv3 client one call.
                assert!(pause == 20 && site.cost(site.size(how)).await == (1, 1), "{how:?} after {pause} s");
            }
        }
    }
    let open_directory = async |first: Vec<Op>| {
        site.attributes(first).await;
        site.attributes([putfh(&site.dir.0), access(rights::READ)]).await;
    };
    open_directory(at("data/dir")).await;
    assert_eq!(site.cost(open_directory(vec![putfh(&site.dir.0)])).await, (1, 1));
    site.attributes([putfh(&site.dir.0), lookup("sub")]).await;
    assert_eq!(site.cost(site.attributes([putfh(&site.dir.0), lookup("sub")])).await, (1, 1));
    let missing = status(&site.four, [putfh(&site.dir.0), lookup("missing")]);
    assert_eq!(site.cost(missing).await, (1, 1));
}

#[apply(in_virtual_time)]
async fn client_that_asks_gets_the_attributes_and_permissions_of_the_source() {
    for (consistency, is_exact) in [(Consistency::CloseToOpen, true), (Consistency::OneSecond, false)] {
        let site = Site::start(consistency).await;
        site.lab.files().put("dir/file", "one two");
        assert_eq!(site.attributes([putfh(&site.file.0)]).await.size == Some(7), is_exact, "{consistency:?}");

        let user = Client::connect(site.running.address, credential(1000)).await;
        let may_read = async || {
            let args = nfs3::AccessArgs { file: site.file.1.clone(), access: rights::READ };
            user.call::<nfs3::Access>(args).await.unwrap().access != 0
        };
        sleep(Duration::from_secs(3)).await;
        assert!(may_read().await);
        site.lab.files().chmod("dir/file", 0o600);
        assert_eq!(may_read().await, !is_exact, "{consistency:?}");
    }
}

#[apply(in_virtual_time)]
async fn attributes_that_accompany_a_close_cost_nothing() {
    let site = Site::start(Consistency::CloseToOpen).await;
    let open = site.opened(false).await.unwrap();
    let closing = done(&site.four, [putfh(&site.file.0), getattr(&[Attr::Change]), close(open)]);
    assert_eq!(site.cost(closing).await, (0, 0));
}

#[apply(in_virtual_time)]
async fn repeated_read_is_exact_and_a_first_one_a_second_old() {
    for is_nfs3 in [false, true] {
        let site = Site::of_zeros(Consistency::CloseToOpen).await;
        let open = site.opened(is_nfs3).await;
        site.byte(open, 0).await;
        assert_eq!(site.cost(site.byte(open, 1)).await, (0, 0), "NFSv3: {is_nfs3}");
        assert_eq!(site.cost(site.byte(open, 1)).await, (1, 1), "NFSv3: {is_nfs3}");
        site.lab.files().put("dir/file", [1; 100]);
        assert_eq!([site.byte(open, 2).await, site.byte(open, 2).await], [0, 1], "NFSv3: {is_nfs3}");
        site.lab.files().put("dir/file", [2; 100]);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(site.byte(open, 3).await, 2, "NFSv3: {is_nfs3}");

        let site = Site::of_zeros(Consistency::OneSecond).await;
        let open = site.opened(is_nfs3).await;
        site.byte(open, 0).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(site.cost(site.byte(open, 0)).await, (0, 0), "NFSv3: {is_nfs3}");
    }
}

#[apply(in_virtual_time)]
async fn steady_reader_never_waits_for_the_renewal_of_its_file() {
    let site = Site::of_zeros(Consistency::CloseToOpen).await;
    let open = site.opened(true).await;
    site.byte(open, 0).await;
    let (pause, reads) = (5 * ROUND_TRIP, 50);
    let reading = async {
        for offset in 1..=reads {
            sleep(pause).await;
            site.byte(open, offset.into()).await;
        }
    };
    assert_eq!(site.cost(reading).await, (6, 5 * reads));
}

#[apply(in_virtual_time)]
async fn listing_is_as_new_as_the_open_of_its_directory_and_shares_its_round_trip() {
    let site = Site::start(Consistency::CloseToOpen).await;
    let size_in_listing = async || {
        site.attributes([putfh(&site.dir.0)]).await;
        let listed = done(&site.four, [putfh(&site.dir.0), readdir(0, [0; 8], 9000, &[Attr::Size])]).await;
        let entry = value!(listed, ReadDir).entries.into_iter().find(|it| &it.name[..] == b"file").unwrap();
        Attributes::from_fattr(&entry.attributes).unwrap().size
    };
    assert_eq!(size_in_listing().await, Some(3));
    site.lab.files().write_at("dir/file", 3, b" two");
    assert_eq!(size_in_listing().await, Some(7));
    assert_eq!(site.cost(size_in_listing()).await, (1, 1));
}

#[apply(in_virtual_time)]
async fn open_waits_out_an_outage() {
    let site = Site::start(Consistency::CloseToOpen).await;
    site.running.upstreams[0].down.store(true, Relaxed);
    assert_eq!(status(&site.four, [putfh(&site.dir.0), open("o", "file", READ, 0)]).await, Status::Delay);
    assert_eq!(status(&site.four, [putfh(&site.file.0), open_fh("o", READ, 0)]).await, Status::Delay);
}

#[apply(in_virtual_time)]
async fn missing_name_is_exact_by_default_and_a_second_old_under_one_second() {
    for (consistency, calls, at_once) in
        [(Consistency::CloseToOpen, 1, Status::Ok), (Consistency::OneSecond, 0, Status::NoEnt)]
    {
        let site = Site::start(consistency).await;
        let find = |name| status(&site.four, [putfh(&site.dir.0), lookup(name)]);
        assert_eq!(find("new").await, Status::NoEnt);
        assert_eq!(site.cost(find("new")).await.0, calls, "{consistency:?}");
        ["dir/new", "dir/never-denied"].iter().for_each(|name| site.lab.files().put(name, ""));
        assert_eq!(find("new").await, at_once, "{consistency:?}");
        assert_eq!((find("never-denied").await, find("new").await), (Status::Ok, Status::Ok), "{consistency:?}");
    }
}

#[apply(in_virtual_time)]
async fn listings_and_denials_count_only_for_their_user() {
    for consistency in [Consistency::CloseToOpen, Consistency::OneSecond, Consistency::Scratch] {
        let site = Site::start(consistency).await;
        *site.running.upstreams[0].hidden_name.lock().unwrap() = Some("secret");
        let users =
            join_all([("b", 1000), ("c", 1000), ("d", 1001)].map(|(name, uid)| site.running.client_as(name, uid)))
                .await;
        if consistency != Consistency::Scratch {
            let find = |client| status(client, [putfh(&site.dir.0), lookup("secret")]);
            assert_eq!((find(&users[0]).await, find(&site.four).await), (Status::NoEnt, Status::Ok), "{consistency:?}");
            if consistency == Consistency::CloseToOpen {
                for (user, beside) in [(&users[2], 0), (&site.running.client_as("e", 1002).await, 30)] {
                    done(user, [putfh(&site.dir.0), access(rights::READ)]).await;
                    let others = join_all((0..beside).map(|_| site.size(Opening::Getattr3)));
                    let late = async {
                        sleep(Duration::from_millis(1)).await;
                        status(user, [putfh(&site.dir.0), lookup("secret")]).await
                    };
                    assert_eq!(tokio::join!(others, late).1, Status::NoEnt, "beside {beside}");
                }
            }
        }
        for _ in 0..2 {
            site.running.upstreams[0].take_calls();
            assert_eq!(site.names(&site.four).await, ["file", "secret", "sub"], "{consistency:?}");
            for user in &users {
                assert_eq!(site.names(user).await, ["file", "sub"], "{consistency:?}");
            }
        }
        let expected = (consistency == Consistency::CloseToOpen).then_some(&4);
        assert_eq!(site.running.upstreams[0].take_calls().get("readdir"), expected, "{consistency:?}");
    }
}

#[apply(in_virtual_time)]
async fn shorter_timeouts_keep_opens_exact() {
    let (default, none) = (Policy::preset(Consistency::CloseToOpen), Duration::ZERO);
    let for_directories = Policy { acdirmin: none, acdirmax: none, ..default };
    for policy in [
        for_directories,
        Policy { acregmin: none, acregmax: none, ..default },
        Policy { acregmin: none, acregmax: none, ..for_directories },
    ] {
        for how in OPENINGS {
            let site = Site::with(policy).await;
            site.lab.files().put("dir/file", "one two");
            assert_eq!(site.size(how).await, 7, "{policy:?}, {how:?}");
        }
    }
}

#[apply(in_virtual_time)]
async fn another_cache_waits_once_for_many_checks_and_not_for_data() {
    let site = Site::start(Consistency::CloseToOpen).await;
    let mut handles = Vec::new();
    for path in ["dir", "dir/file", "dir/secret", "dir/sub", "dir/sub/frame"] {
        handles.push(value!(done(&site.four, at_then(&format!("data/{path}"), [getfh()])).await, GetFh).handle);
    }
    let of = |handle| [putfh(handle), getattr(&[Attr::Change, KNOWS_REMOVED])];
    assert_eq!(site.cost(done(&site.four, handles.iter().flat_map(of).collect::<Vec<_>>())).await, (5, 1));
    let fetch = of(&site.file.0).into_iter().chain([read(Stateid::ANONYMOUS, 0, 9)]);
    assert_eq!(site.cost(done(&site.four, fetch.collect::<Vec<_>>())).await, (0, 0));
}

#[apply(in_virtual_time)]
async fn small_file_that_is_removed_before_its_pin_stays_readable() {
    let site = Site::start(Consistency::CloseToOpen).await;
    let opened = value!(done(&site.four, [putfh(&site.file.0), open_fh("p", READ, 0)]).await, Open).stateid;
    site.lab.files().remove("dir/file");
    // This call finds that the file is gone.
    assert_eq!(status(&site.four, [putfh(&site.file.0), open_fh("q", READ, 0)]).await, Status::Stale);
    let read =
        forebay_fixtures::retry(&site.four, &[Status::Delay], || vec![putfh(&site.file.0), read(opened, 0, 9)]).await;
    assert_eq!(&value!(read, Read).data[..], b"one");
}

#[apply(in_virtual_time)]
async fn file_that_is_replaced_during_its_check_stays_readable_or_fails_to_open() {
    for (is_by_name, lead) in
        [false, true].into_iter().flat_map(|by_name| (1..20).step_by(3).map(move |ms| (by_name, ms)))
    {
        let site = Site::start(Consistency::CloseToOpen).await;
        site.lab.files().put("dir/large", vec![7; 1 << 20]);
        sleep(Duration::from_secs(3)).await;
        let large =
            value!(done(&site.four, at_then("data/dir/large", [access(rights::READ), getfh()])).await, GetFh).handle;
        let writer = site.running.client("writer").await;
        let opening = match is_by_name {
            true => vec![putfh(&site.dir.0), open("p", "large", READ, 0), getfh()],
            false => vec![putfh(&large), open_fh("p", READ, 0), getfh()],
        };
        let replace = async {
            sleep(Duration::from_millis(lead)).await;
            done(&writer, [putfh(&site.dir.0), Op::SaveFh(()), rename("secret", "large")]).await;
        };
        let (replies, ()) = tokio::join!(forebay_fixtures::run(&site.four, opening), replace);
        if replies.last().unwrap().status() == Status::Ok {
            let (opened, handle) = (value!(replies.clone(), Open).stateid, value!(replies, GetFh).handle);
            assert_eq!(
                status(&site.four, [putfh(&handle), read(opened, 0, 9)]).await,
                Status::Ok,
                "{is_by_name}, {lead} ms"
            );
        }
    }
}
