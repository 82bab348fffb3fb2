//! The directory of a nested export is never served with the options of the enclosing export.

use std::sync::atomic::Ordering;

use forebay_cache::CachedOptions;
use forebay_fixtures::{Lab, done, no_squash, ops::*, status};
use forebay_proto::nfs4::{Attr, Op, Status, ops::create::CreateType};
use forebay_server::files::ExportOptions;

fn lab() -> Lab {
    let read_only = ExportOptions { read_only: true, ..no_squash() };
    Lab::new(vec![("/show", no_squash()), ("/show/a/secret", read_only), ("/show/a/secret/b/open", no_squash())])
}

#[tokio::test]
async fn other_spelling_at_case_insensitive_source_enters_the_nested_export() {
    for ignores_case in [false, true] {
        let lab = lab().cached(CachedOptions::default());
        std::fs::create_dir(lab.path("a/SECRET")).unwrap();
        let running = lab.start().await;
        running.upstreams[0].ignores_case.store(ignores_case, Ordering::Relaxed);
        let session = running.client("a").await;
        let made = status(&session, at_then("show/a/SECRET", [make(CreateType::Directory, "new")])).await;
        let renamed = status(&session, at_then("show/a", [Op::SaveFh(()), rename("SECRET", "x")])).await;
        assert_eq!([made, renamed], if ignores_case { [Status::Rofs, Status::Access] } else { [Status::Ok; 2] });
    }
}

#[tokio::test]
async fn export_that_the_node_cannot_serve_is_closed() {
    let lab = lab();
    std::fs::write(lab.path("a/secret/file"), "content").unwrap();
    let running = lab.start().await;
    let (session, namespace) = (running.client("a").await, &running.server.namespace);
    let all = namespace.tree().exports().to_vec();
    let file = || at("show/a/secret/file");

    namespace.replace_withholding(vec![all[0].clone()], &["/show/a/secret"]).unwrap();
    assert_eq!(status(&session, file()).await, Status::Access);
    assert_eq!(status(&session, at_then("show/a", [Op::SaveFh(()), rename("secret", "x")])).await, Status::Access);
    let listing = done(&session, at_then("show/a", [readdir(0, [0; 8], 8192, &[Attr::FileHandle])])).await;
    assert!(!value!(listing, ReadDir).entries[0].attributes.mask.has(Attr::FileHandle));

    namespace.replace_withholding(vec![all[0].clone(), all[2].clone()], &["/show/a/secret"]).unwrap();
    let from_below = at_then("show/a/secret/b/open", [Op::LookupP(()), Op::LookupP(()), lookup("file")]);
    assert_eq!([status(&session, file()).await, status(&session, from_below).await], [Status::NoEnt; 2]);
    done(&session, at("show/a/secret/b/open")).await;

    namespace.replace(all).unwrap();
    done(&session, file()).await;
}
