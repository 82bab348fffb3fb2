//! A node with several disks: they are warmed as a named user, and the page and the doctor predict other sizes.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt as _, chown},
};

use forebay_client::{Session, SessionOptions};
use forebay_fixtures::ops;
use forebay_proto::nfs4::Stateid;

use crate::{
    farm::{Farm, done},
    live::{browser::Browser, forebay, operations::run, output_text},
};

#[tokio::test(flavor = "multi_thread")]
async fn several_disks_are_warmed_as_a_user_and_their_size_is_predicted() {
    const FILER: usize = 0;
    const NODE: usize = 1;
    let mut farm = Farm::new(0);
    let home = farm.home.path().to_owned();
    let (show, disks) = (home.join("tree/show"), ["one", "two"].map(|name| home.join(name)));
    fs::create_dir_all(&show).unwrap();
    (0..64).for_each(|file| forebay_fixtures::write_old(show.join(file.to_string()), vec![1; 200 << 10]).unwrap());
    chown(&show, Some(1000), Some(1000)).unwrap();
    fs::set_permissions(&show, Permissions::from_mode(0o770)).unwrap();
    farm.start_standalone(FILER, &[format!("--export=/vol=file://{}", home.join("tree").display())]);
    let mut flags = disks.clone().map(|disk| format!("--cache={}", disk.display())).to_vec();
    flags.extend([format!("--export=/t=nfs://{}/vol", farm.nfs(FILER)), "--cache-size=33MiB".into()]);
    farm.start_standalone(NODE, &flags);
    farm.wait("the source", || forebay(farm.admin(NODE), &["check", "/t", "--exclude=show"]).status.success());

    let refused = |arguments: &[&str]| {
        let output = forebay(farm.admin(NODE), arguments);
        assert!(!output.status.success() && output_text(&output).contains("--uid"), "{}", output_text(&output));
    };
    refused(&["warm", "/t/show"]);
    assert!(run(&farm, NODE, &["pin", "/t/show", "--uid=1000", "--gid=1000"]).contains("64 pinned"));
    refused(&["unpin", "/t"]);
    assert!(run(&farm, NODE, &["unpin", "/t/show", "--uid=1000", "--gid=1000"]).contains("64 of 64"));
    for disk in disks {
        let store = fs::read(disk.join("forebay.cache")).unwrap();
        assert!(store.chunks(4096).any(|block| block == [1; 4096]), "{} has no data", disk.display());
    }

    assert!(!run(&farm, NODE, &["doctor", "--interval=0.5"]).contains("working set is about"), "no client has read");
    let session = Session::open(&SessionOptions::new(farm.nfs(NODE), "reader", 1000, 1000)).await.unwrap();
    for file in (0..64).cycle().take(256) {
        done(&session, ops::at_then(&format!("/t/show/{file}"), [ops::read(Stateid::ANONYMOUS, 0, 200 << 10)])).await;
    }
    let report = run(&farm, NODE, &["doctor", "--interval=0.5"]);
    assert!(report.contains("working set is about 1") && report.contains("% (today)"), "{report}");
    let browser = Browser::start();
    browser.open(&format!("http://{}/", farm.admin(NODE)));
    browser.unlock(forebay_fixtures::process::ADMIN_TOKEN);
    browser.wait_for("#sizing", "Today");
}
