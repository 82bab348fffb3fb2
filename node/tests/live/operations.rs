//! Commands that list and act on the clients, locks, nodes and caches of a whole cluster, and on a configuration.

use std::{
    fs,
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use forebay_client::Session;
use forebay_proto::{
    nfs3::{GetAttr, call_record},
    nfs4::{LockType, OpReply, Stateid, Status, open},
    rpc::marker,
    xdr::Opaque,
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpSocket,
};

use crate::{
    common::{credential, ops, run_retrying},
    farm::{Farm, admin_command},
    live::{forebay, node_id, output_text},
};

pub fn cluster(nodes: usize, options: &'static str) -> Farm {
    let mut farm = Farm::new(3);
    farm.options = options;
    (0..nodes).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    farm
}

/// The output of a command that must succeed.
pub fn run(farm: &Farm, node: usize, arguments: &[&str]) -> String {
    let output = forebay(farm.admin(node), arguments);
    assert!(output.status.success(), "{arguments:?}: {}", output_text(&output));
    output_text(&output)
}

async fn lock(session: &Session, owner: &'static str) -> Status {
    let replies =
        run_retrying(session, || ops::at_then("/tree", [ops::open(owner, "job.lock", open::ACCESS_BOTH, 0)])).await;
    let Some(OpReply::Open(Ok(opened))) = replies.last() else { panic!("{replies:?}") };
    let locking = || {
        ops::at_then(
            "/tree/job.lock",
            [ops::lock(Stateid { seqid: 0, ..opened.stateid }, owner, LockType::Write, 5, 10)],
        )
    };
    run_retrying(session, locking).await.last().unwrap().status()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_of_a_lock_is_found_and_evicted_from_any_node() {
    let farm = cluster(3, "no_root_squash");
    let path = farm.home.path().join("tree/job.lock");
    fs::write(&path, "").unwrap();
    let (holder, waiter) = (farm.client(0, "stuck\x1b[2J").await, farm.client(1, "waiter").await);
    assert_eq!((lock(&holder, "a").await, lock(&waiter, "b").await), (Status::Ok, Status::Denied));

    let inode = std::os::unix::fs::MetadataExt::ino(&fs::metadata(path).unwrap());
    let (id, home) = (holder.clientid.0.to_string(), node_id(&farm, 0));
    let words = |text: String| {
        text.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect::<Vec<_>>()
    };
    let locks = words(run(&farm, 2, &["locks"]));
    assert!(
        locks.len() == 1
            && locks[0].starts_with(&format!("/tree/job.lock {inode} lock write 5-14 yes {home} {id} 127.")),
        "{locks:?}"
    );
    assert!(locks[0].ends_with("stuck\\u{1b}[2J"), "{locks:?}");
    assert_eq!(words(run(&farm, 2, &["locks", "/tree/job.lock"])).len(), 3, "the lock and two opens");
    assert_eq!(run(&farm, 2, &["locks", "/tree"]), "none\n");
    assert!(run(&farm, 2, &["clients"]).contains(&id));

    run(&farm, 2, &["clients", "evict", &id]);
    assert_eq!(lock(&waiter, "b").await, Status::Ok);
    assert!(!run(&farm, 2, &["clients"]).contains(&id));
    assert!(farm.log(0).contains("client evicted by an operator") && !farm.log(0).contains('\x1b'));
    assert!(farm.log(2).lines().any(|line| line.contains("/v1/clients/evict") && line.contains("caller=127.")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busiest_of_500_clients_is_listed_first() {
    let farm = cluster(3, "no_root_squash");
    let call = call_record::<GetAttr>(1, &credential(0), &Opaque::new(vec![7; 32]).unwrap()).to_bytes();
    let call = [&marker(call.len())[..], &call].concat();
    let address = |number: u32| Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number);
    for number in 0..500 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((address(number), 0).into()).unwrap();
        let mut stream = socket.connect(farm.nfs(number as usize % 3)).await.unwrap();
        for _ in 0..if number == 321 { 300 } else { 1 } {
            stream.write_all(&call).await.unwrap();
            let length = stream.read_u32().await.unwrap() & 0x7fff_ffff;
            stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
        }
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let started = Instant::now();
    let list: Value = serde_json::from_str(&run(&farm, 1, &["clients", "--json"])).unwrap();
    println!("`forebay clients` took {:?}", started.elapsed());
    let clients = list["clients"].as_array().unwrap();
    assert_eq!((clients.len(), &clients[0]["total"]["operations"]), (500, &300.into()));
    assert_eq!(clients[0]["address"], address(321).to_string());
    let top = run(&farm, 1, &["top", "--once"]);
    assert!(
        top.split_once("busiest clients").unwrap().1.lines().nth(2).unwrap().contains(&address(321).to_string()),
        "{top}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busiest_user_directory_and_file_are_summed_over_the_nodes() {
    let farm = cluster(3, "no_root_squash");
    fs::create_dir_all(farm.home.path().join("tree/lib/many")).unwrap();
    let many: Vec<_> = (0..90).map(|number| format!("/tree/lib/many/{number}")).collect();
    let hot = "/tree/lib/hot\x1b".to_owned();
    many.iter()
        .chain([&hot])
        .for_each(|path| forebay_fixtures::write_old(farm.home.path().join(&path[1..]), "data").unwrap());
    let mut sessions = Vec::new();
    for node in 0..3 {
        sessions.push(farm.client(node, &format!("reader {node}")).await);
    }
    for (number, path) in many.iter().chain([&hot; 9]).cycle().take(3 * 99).enumerate() {
        let read = || ops::at_then(path, [ops::read(Stateid::ANONYMOUS, 0, 10)]);
        assert_eq!(run_retrying(&sessions[number % 3], read).await.last().unwrap().status(), Status::Ok);
    }
    let top = run(&farm, 1, &["top", "--once"]);
    // The row with the most operations. One slow call can put another row above it, for its time waited.
    let first = |title: &str| {
        let rows = top.split_once(title).unwrap().1.lines().skip(2);
        rows.map_while(|row| Some((row.split_whitespace().next()?.parse::<u64>().ok()?, row))).max().unwrap().1
    };
    assert!(first("busiest users").ends_with("  uid 0"), "{top}");
    assert!(first("busiest directories").ends_with("  /tree/lib/many"), "{top}");
    assert!(first("busiest files").ends_with("  /tree/lib/hot\\u{1b}"), "{top}");
    assert_eq!(top.matches("/tree/lib/hot").count(), 1, "{top}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_evict_makes_every_node_read_the_source() {
    let farm = cluster(3, "no_root_squash,policy=read-mostly,delegations=off");
    let write = |text: &str| {
        (0..9).for_each(|number| {
            forebay_fixtures::write_old(farm.home.path().join(format!("tree/{number}")), text).unwrap()
        })
    };
    let read_all = async || {
        let mut seen = std::collections::BTreeSet::new();
        for node in 0..3 {
            let session = farm.client(node, &format!("reader {node}")).await;
            for number in 0..9 {
                let read = || ops::at_then(&format!("/tree/{number}"), [ops::read(Stateid::ANONYMOUS, 0, 10)]);
                let Some(OpReply::Read(Ok(read))) = run_retrying(&session, read).await.pop() else {
                    panic!("{number}")
                };
                seen.insert(String::from_utf8(read.data.to_vec()).unwrap());
            }
        }
        seen.into_iter().collect::<Vec<_>>()
    };
    write("old");
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(read_all().await, ["old"]);
    write("new");
    assert!(read_all().await.contains(&"old".into()), "the policy's timeouts hide the change");
    let rows = |text: String| (0..3).all(|node| text.contains(&format!("node {}", node_id(&farm, node))));
    assert!(rows(run(&farm, 1, &["check", "/tree"])) && !rows(run(&farm, 1, &["check", "/tree", "--this-node"])));
    assert!(rows(run(&farm, 2, &["evict", "/tree"])));
    assert_eq!(read_all().await, ["new"]);

    // More paths than one request takes, in a file from Windows.
    let list = farm.home.path().join("list");
    let many = farm.home.path().join("tree/many");
    fs::create_dir(&many).unwrap();
    (0..1030).for_each(|number| fs::write(many.join(number.to_string()), "").unwrap());
    run(&farm, 0, &["refresh", "/tree"]);
    let paths: String = (0..1030).map(|number| format!("/tree/many/{number}\r\n")).collect();
    fs::write(&list, format!("\u{feff}{paths}\r\n")).unwrap();
    assert!(run(&farm, 0, &["warm", "--files-from", list.to_str().unwrap()]).contains("1030 files"));
}

#[test]
fn only_a_failed_node_without_a_vote_is_removed() {
    let mut farm = cluster(4, "no_root_squash");
    let nodes = |farm: &Farm, node| {
        serde_json::from_str::<Value>(&run(farm, node, &["node", "list", "--json"])).unwrap()["nodes"].clone()
    };
    let all = nodes(&farm, 0);
    assert!(
        all.as_array().unwrap().iter().all(|node| node["identity"]["version"] == env!("CARGO_PKG_VERSION")),
        "{all}"
    );
    let learner =
        all.as_array().unwrap().iter().find(|node| node["role"] != "voter").unwrap()["node"].as_u64().unwrap();
    let victim = (0..4).find(|node| node_id(&farm, *node) == learner).unwrap();
    let (other, number) = ((victim + 1) % 4, learner.to_string());
    let refusal = |farm: &Farm| output_text(&forebay(farm.admin(other), &["node", "rm", &number]));
    assert!(refusal(&farm).contains("it is running"));
    farm.kill(victim);
    farm.wait("the node is lost", || refusal(&farm).contains("--force"));
    run(&farm, other, &["node", "rm", &number, "--force"]);
    farm.wait("three nodes", || nodes(&farm, other).as_array().unwrap().len() == 3);
    assert_eq!(run(&farm, other, &["node", "list"]).lines().count(), 4);
}

#[test]
fn configuration_is_checked_and_reloaded() {
    let mut farm = Farm::new(0);
    let (file, source) = (farm.home.path().join("forebay.toml"), farm.source_url("/tree"));
    let export = |name: &str, path: &str, options: &str| {
        format!("[[export]]\nname = '{name}'\nsource = '{source}{path}'\noptions = '*,insecure,{options}'\n")
    };
    let check = |text: &str| {
        fs::write(&file, text).unwrap();
        let output = admin_command()
            .env_remove("FOREBAY_ADMIN_TOKEN")
            .args(["config", "check", "--config"])
            .arg(&file)
            .output()
            .unwrap();
        (output.status.success(), output_text(&output))
    };
    let (is_valid, text) = check(&format!("cache = '/dev/nvme99n1'\n{}", export("/a", "/typo", "ro")));
    assert!(!is_valid && text.contains("no such block device") && text.contains("refuses the path"), "{text}");
    let plain_file = file.display();
    for (setting, error) in [
        ("keytab = '/nonexistent'".to_owned(), "cannot read the keytab"),
        (format!("cache = '{}'\ncache_size = 500", farm.home.path().display()), "cache_size is too small"),
        (format!("cache = '{plain_file}'"), "neither a directory nor a block device"),
        (format!("data_dir = '{plain_file}'"), "is not a directory"),
        ("listen = '192.0.2.1:2049'".to_owned(), "does not have the address"),
        ("monitor = '0.0.0.0:9049'".to_owned(), "both use port 9049"),
    ] {
        let (is_valid, text) = check(&format!("{setting}\n{}", export("/a", "", "rw")));
        assert!(!is_valid && text.contains(error), "{setting}: {text}");
        let served = admin_command().args(["serve", "--config"]).arg(&file).output().unwrap();
        assert!(!served.status.success() && output_text(&served).contains(error), "{setting}: {served:?}");
    }
    let (is_valid, text) = check(&format!("admin_reads = 'token'\n{}", export("/a", "", "rw")));
    assert!(is_valid, "a node makes its own token: {text}");
    let (is_valid, text) = check(&format!("[[export]]\nname = '/a'\nsource = '{source}'\n"));
    assert!(!is_valid && text.contains("`ro` or `rw`"), "{text}");
    let (is_valid, text) = check(&format!("ram_cache = '1 gb'\n{}", export("/a", "", "rw")));
    assert!(is_valid && text.contains("1.0 GiB") && text.contains("works"), "{text}");

    farm.start_standalone(0, &[format!("--config={}", file.display())]);
    farm.wait("the node", || farm.status(0).is_some());
    let reload = |text: &str, message: &str| {
        fs::write(&file, text).unwrap();
        farm.nodes[0].as_ref().unwrap().signal(libc::SIGHUP);
        farm.wait(message, || farm.log(0).contains(message));
    };
    let exports =
        || farm.status(0).unwrap().exports.iter().map(|it| format!("{} {}", it.name, it.access)).collect::<Vec<_>>();
    reload(&export("/a", "", "readonly"), "nothing was changed");
    assert_eq!(exports(), ["/a rw"]);
    let problems = || farm.http_get(farm.admin(0), "/v1/problems").unwrap();
    farm.wait("the problem", || problems().contains("not in effect: it was rejected"));
    reload(
        &format!("nfs3 = false\n{}{}", export("/a", "", "ro"), export("/b", "", "rw")),
        "only after a restart settings=\"nfs3\"",
    );
    farm.wait("the new exports", || exports() == ["/a ro", "/b rw"]);
    farm.wait("the problem", || problems().contains("need a restart: nfs3"));
    fs::write(&file, format!("ram_cache = '1 gb'\n{}", export("/a", "", "rw"))).unwrap();
    farm.nodes[0].as_ref().unwrap().signal(libc::SIGHUP);
    farm.wait("no problem", || !problems().contains("reload-incomplete"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_is_slowed_to_its_limit_and_counted_for_its_export() {
    let mut farm = Farm::new(0);
    fs::write(farm.home.path().join("tree/file"), "").unwrap();
    let export = format!("--export=/t={},no_root_squash", farm.source_url("/tree"));
    farm.start_standalone(0, &[export, "--client-bytes-limit=1MiB".into()]);
    farm.wait("the node", || farm.status(0).is_some());
    let (session, started) = (farm.client(0, "writer").await, Instant::now());
    for _ in 0..7 {
        let write = || ops::at_then("/t/file", [ops::write(Stateid::ANONYMOUS, 0, vec![7; 512 << 10])]);
        assert_eq!(run_retrying(&session, write).await.last().unwrap().status(), Status::Ok);
    }
    assert!(started.elapsed() >= Duration::from_millis(1_990), "3 MiB precede the last write, and one is the burst");
    run_retrying(&session, || ops::at("/t/missing")).await;
    let metrics = farm.metrics(0);
    assert!(metrics.contains(&format!("forebay_export_write_bytes_total{{export=\"/t\"}} {}\n", 7 << 19)), "{metrics}");
    for name in ["call_seconds_count", "call_errors_total"] {
        let prefix = format!("forebay_export_{name}{{export=\"/t\"}} ");
        assert!(metrics.lines().any(|line| line.strip_prefix(&prefix).is_some_and(|count| count != "0")), "{metrics}");
    }
}
