//! An administrator's questions to a cluster: why a job is slow, who has removed a file, and what is cached.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::unix::ffi::OsStrExt as _,
    process::{Child, Stdio},
};

use forebay_fixtures::nfs3_client::{Client, dir_op};
use forebay_proto::{
    nfs3,
    nfs4::{LockType, OpReply, Stateid, Status, open},
};
use serde_json::Value;

use crate::{
    common::{credential, ops, run_retrying},
    farm::{Farm, admin_command, done},
    live::{
        forebay,
        operations::{cluster, run},
        output_text,
    },
};

fn spawn(farm: &Farm, arguments: &[&str]) -> Child {
    let mut command = admin_command();
    command.args(arguments).arg(format!("--admin={}", farm.admin(0))).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

/// Returns once the trace has begun.
fn begin_trace(farm: &Farm, arguments: &[&str]) -> Child {
    let (mut child, mut line) = (spawn(farm, &[&["trace"], arguments].concat()), String::new());
    BufReader::new(child.stderr.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert!(line.starts_with("tracing"), "{line}");
    child
}

fn end_trace(child: Child) -> String {
    rustix::process::kill_process(rustix::process::Pid::from_child(&child), rustix::process::Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", output_text(&output));
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_shows_the_calls_of_all_nodes_and_its_list_warms_their_files() {
    let (farm, odd) = (cluster(3, "no_root_squash"), b"caf\xe9\n\x1b[2J");
    let (tree, list) = (farm.home.path().join("tree"), farm.home.path().join("list"));
    for name in [&b"plain"[..], odd, b"unread"] {
        forebay_fixtures::write_old(tree.join(std::ffi::OsStr::from_bytes(name)), vec![7; 3 << 20]).unwrap();
    }
    run(&farm, 0, &["warm", "/tree/unread"]);
    let text = begin_trace(&farm, &["--uid=0", "--save-files", list.to_str().unwrap()]);
    let (json, other_user) = (begin_trace(&farm, &["--json", "--path=/tree/plain"]), begin_trace(&farm, &["--uid=7"]));
    for (node, name) in [(1, &b"plain"[..]), (2, odd)] {
        // The empty READ waits for the file owner, so that the other waits only for data.
        let read =
            [ops::lookup(name), ops::read(Stateid::ANONYMOUS, 0, 0), ops::read(Stateid::ANONYMOUS, 1 << 20, 4096)];
        done(&farm.client(node, &format!("reader {node}")).await, ops::at_then("/tree", read)).await;
    }
    let text = end_trace(text);
    assert!(text.contains("/tree/caf\\xe9\\n\\u{1b}[2J\n") && !text.contains('\x1b'), "{text}");
    assert_eq!(end_trace(other_user), "");
    let records: Vec<Value> = end_trace(json).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(records.iter().all(|record| record["path"] == "/tree/plain"), "{records:?}");
    let read = records.iter().rfind(|record| record["operation"] == "READ" && record["result"] == "OK").unwrap();
    assert_eq!((&read["waited_for"], &read["offset"], &read["uid"]), (&"data".into(), &(1 << 20).into(), &0.into()));

    fs::write(&list, [&b"/elsewhere\0relative\0"[..], &fs::read(&list).unwrap()].concat()).unwrap();
    let warmed = output_text(&forebay(farm.admin(0), &["warm", "--files-from", list.to_str().unwrap()]));
    assert!(warmed.contains("2 files, 6.0 MiB") && warmed.contains("2 failed"), "{warmed}");
    let rows = run(&farm, 1, &["check", "/tree", "--files", "--verify"]);
    assert!(rows.matches("100%  /tree/").count() == 3 && rows.contains("MiB compared"), "{rows}");
    assert!(run(&farm, 2, &["status"]).contains("hit ratio 0 %"));

    let mut closed = spawn(&farm, &["check", "/tree", "--files"]);
    drop(closed.stdout.take());
    let output = closed.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output_text(&output)), (Some(141), String::new()));
}

#[test]
fn rows_of_a_check_show_the_data_of_each_export() {
    let farm = cluster(3, "no_root_squash");
    let tree = farm.home.path().join("tree");
    fs::create_dir(tree.join("inner")).unwrap();
    for name in ["outer", "inner/warm", "inner/cold"] {
        forebay_fixtures::write_old(tree.join(name), vec![7; 3 << 20]).unwrap();
    }
    run(
        &farm,
        0,
        &["export", "add", &format!("/other={},*,rw,insecure,no_root_squash", farm.source_url("/tree/inner"))],
    );
    farm.wait("the export on all nodes", || (0..3).all(|node| farm.status(node).unwrap().exports.len() == 2));
    run(&farm, 0, &["warm", "/tree/outer", "/other/warm"]);
    let rows = run(&farm, 1, &["check", "/tree/outer", "/other", "--files"]);
    for row in ["100%  /tree/outer", "100%  /other/warm", " 0%  /other/cold"] {
        assert!(rows.contains(row), "{row}: {rows}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_a_lock_is_listed_and_is_the_main_cause() {
    let farm = cluster(3, "no_root_squash");
    fs::write(farm.home.path().join("tree/job.lock"), "").unwrap();
    let mut clients = Vec::new();
    for (node, name) in [(1, "holder"), (2, "waiter")] {
        let session = farm.client(node, name).await;
        let opening = || ops::at_then("/tree", [ops::open(name, "job.lock", open::ACCESS_BOTH, 0)]);
        let Some(OpReply::Open(Ok(opened))) = run_retrying(&session, opening).await.pop() else { panic!() };
        clients.push((session, Stateid { seqid: 0, ..opened.stateid }));
    }
    let send = async |client: usize, op: forebay_proto::nfs4::Op| {
        run_retrying(&clients[client].0, || ops::at_then("/tree/job.lock", [op.clone()])).await.pop().unwrap()
    };
    let lock = |client: usize| ops::lock(clients[client].1, "job", LockType::WriteWait, 0, 10);
    let OpReply::Lock(forebay_proto::nfs4::ops::lock::LockReply::Ok(held)) = send(0, lock(0)).await else { panic!() };
    let trace = begin_trace(&farm, &["--summary"]);
    assert_eq!(send(1, lock(1)).await.status(), Status::Denied);
    let listed = run(&farm, 0, &["locks"]);
    assert!(listed.lines().any(|row| row.contains("waiting") && row.ends_with("waiter")), "{listed}");
    assert_eq!(send(0, ops::locku(held, 0, 10)).await.status(), Status::Ok);
    farm.wait("the lock is released", || !run(&farm, 2, &["locks"]).contains("holder"));
    assert_eq!(send(1, lock(1)).await.status(), Status::Ok);
    assert!(!run(&farm, 0, &["locks"]).contains("waiting"));
    let summary = end_trace(trace);
    assert!(summary.contains("Main cause: locks in /tree"), "{summary}");
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_log_has_each_change_once_with_its_user_and_its_current_path() {
    let farm = cluster(3, "no_root_squash,audit=on");
    let session = farm.client(1, "changer").await;
    let directory = forebay_proto::nfs4::ops::create::CreateType::Directory;
    for calls in [
        ops::at_then("/tree", [ops::make(directory, "old"), ops::setattr(Stateid::ANONYMOUS, &ops::mode(0o777))]),
        ops::at_then("/tree/old", [ops::create("owner", "a\nb", open::ACCESS_BOTH)]),
        ops::at_then("/tree/old", [ops::create("owner", "a\nb", open::ACCESS_BOTH)]),
        ops::at_then("/tree/old/a\nb", [ops::setattr(Stateid::ANONYMOUS, &ops::size(5))]),
    ] {
        done(&session, calls).await;
    }
    let client = Client::connect(farm.nfs(1), credential(1042)).await;
    let old = client.find(&client.mount("/tree").await, "old").await;
    done(&session, ops::at_then("/tree", [forebay_proto::nfs4::Op::SaveFh(()), ops::rename("old", "new")])).await;
    // The second is a retransmission.
    for xid in [1_000, 1_000, 1_001] {
        let _ = client.send::<nfs3::Remove>(xid, &dir_op(&old, "a\nb")).await;
    }
    farm.wait("the last line is written", || farm.log(1).contains("result=\"NOENT\""));
    let is_wanted =
        |field: &&str| ["action=", "uid=", "path=", "new_path=", "result="].iter().any(|it| field.starts_with(it));
    let fields = |line: &str| line.split(' ').filter(is_wanted).collect::<Vec<_>>().join(" ").replace('"', "");
    assert_eq!(
        farm.log(1).lines().filter(|line| line.contains(" audit ")).map(fields).collect::<Vec<_>>(),
        [
            "action=create uid=0 path=/tree/old result=OK",
            "action=permissions uid=0 path=/tree/old result=OK",
            "action=create uid=0 path=/tree/old/a\\nb result=OK",
            "action=truncate uid=0 path=/tree/old/a\\nb result=OK",
            "action=rename uid=0 path=/tree/old new_path=/tree/new result=OK",
            "action=remove uid=1042 path=/tree/new/a\\nb result=OK",
            "action=remove uid=1042 path=/tree/new/a\\nb result=NOENT",
        ]
    );
}
