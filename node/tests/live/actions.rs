//! The live page's actions in a real browser. They share one cluster, which the last of them drains.

use std::{fs, os::unix::fs::PermissionsExt as _};

use forebay_proto::nfs4::{Status, open};

use crate::{
    common::{ops, retry_status},
    farm::Farm,
    live::{ADMIN_TOKEN, browser::Browser, node_id, operations::run},
};

/// The latest result, of each kind.
const GOOD: &str = "#said li:first-child.good";
const BAD: &str = "#said li:first-child.bad";
const QUESTION: &str = "#question[open]";
/// The Enter key in WebDriver.
const ENTER: char = '\u{e007}';

fn cluster() -> Farm {
    let mut farm = Farm::new(3);
    let tree = farm.home.path().join("tree");
    // `large` exceeds the stores of all nodes.
    for (name, size) in [("my scene/a", 9), ("mixed/a", 9), ("mixed/secret", 9), ("new/a", 9), ("large/a", 200 << 20)] {
        fs::create_dir_all(tree.join(name).parent().unwrap()).unwrap();
        forebay_fixtures::write_old(tree.join(name), vec![1; size]).unwrap();
    }
    fs::set_permissions(tree.join("mixed/secret"), fs::Permissions::from_mode(0o000)).unwrap();
    for node in 0..3 {
        let extra = [
            format!("--cache={}", farm.home.path().join(format!("store-{node}")).display()),
            "--cache-size=48MiB".into(),
            // The test's client does not renew its lease.
            "--lease-seconds=300".into(),
            format!("--export=/mixed={},root_squash", farm.source_url("/tree/mixed")),
        ];
        farm.start_with(node, &extra);
    }
    farm.wait_for_ring();
    farm.wait_for_voters();
    farm
}

#[test]
fn actions_give_the_verdicts_of_the_commands() {
    let (farm, browser) = (cluster(), Browser::start());
    // A short screen.
    browser.resize(800, 400, "light");
    browser.open(&format!("http://{}/", farm.admin(0)));
    browser.open_token_form();
    browser.write("#token", "not-the-tökén-of-this-node-€");
    press(&browser, "unlock");
    browser.wait_for(BAD, "wrong admin token");
    browser.unlock(ADMIN_TOKEN);
    browser.click("#act");

    warming_survives_a_reload(&farm, &browser);
    eviction_of_a_pin_is_confirmed(&farm, &browser);
    failed_warming_is_a_failure(&browser);
    node_judges_exports(&farm, &browser);
    question_belongs_to_its_target(&farm, &browser);
    removal_with_open_files_needs_force(&farm, &browser);
    drains_are_followed_to_their_end(&farm, &browser);
    assert_eq!(browser.console().iter().find(|line| !line.contains("Failed to load resource")), None);
}

fn press(browser: &Browser, action: &str) {
    let button = format!("#actions button[value={action}]");
    browser.wait_for_element(&format!("{button}:not([aria-disabled])"));
    browser.click(&button);
}

/// Waits for a question that contains `part`, and presses `button`.
fn answer(browser: &Browser, part: &str, button: &str) {
    browser.wait_for(QUESTION, part);
    browser.click(button);
}

fn warm(browser: &Browser, path: &str) {
    browser.write("#paths", path);
    press(browser, "warm");
}

fn drain(browser: &Browser, node: u64) {
    let option = format!("#drained option[value='{node}']");
    browser.wait_for_element(&option);
    browser.click(&option);
    press(browser, "drain");
}

fn warming_survives_a_reload(farm: &Farm, browser: &Browser) {
    farm.freeze_source(true);
    warm(browser, "/tree/my scene");
    browser.wait_for("#said .busy", "warming /tree/my scene");
    browser.open(&format!("http://{}/", farm.admin(0)));
    browser.click("#act");
    browser.wait_for("#said .busy", "warming /tree/my scene");
    farm.freeze_source(false);
    browser.wait_for(GOOD, "/tree/my scene: 1 file,");
}

fn eviction_of_a_pin_is_confirmed(farm: &Farm, browser: &Browser) {
    run(farm, 0, &["pin", "/tree/my scene"]);
    browser.write("#paths", "/tree/my scene");
    press(browser, "evict");
    answer(browser, "pins of /tree/my scene", "#no");
    assert!(run(farm, 0, &["pin", "--list"]).contains("/tree/my scene"));
    press(browser, "evict");
    answer(browser, "Evict /tree/my scene?", "#yes");
    browser.wait_for(GOOD, "evicted");
    assert_eq!(run(farm, 0, &["pin", "--list"]), "no pins\n");
    assert_eq!(browser.value("document.activeElement.value"), "evict");
    let is_in_view = "(({ x, y }) => document.elementFromPoint(x + 2, y + 12)?.matches('#said li'))\
        (document.querySelector('#said li').getBoundingClientRect())";
    assert_eq!(browser.value(is_in_view), true);
}

fn failed_warming_is_a_failure(browser: &Browser) {
    for (path, parts) in [
        ("/tree/typo", ["/tree/typo", "1 failed"]),
        ("/mixed", ["/mixed/secret", "1 failed"]),
        ("/tree/large", ["/tree/large", "chunks were evicted"]),
    ] {
        warm(browser, path);
        for part in parts {
            browser.wait_for(BAD, part);
        }
    }
}

fn node_judges_exports(farm: &Farm, browser: &Browser) {
    browser.write("#export-name", "/new");
    browser.write("#export-source", &farm.source_url("/tree/typo"));
    browser.write("#export-options", &format!("127.0.0.0/8(rw,no_root_squash,insecure){ENTER}"));
    assert!(!browser.text("#said").contains("/new"), "Enter starts nothing");
    press(browser, "add");
    browser.wait_for(BAD, "/new was not added");
    assert!(!run(farm, 0, &["export", "list"]).contains("/new"));
    browser.write("#export-source", &farm.source_url("/tree/new"));
    press(browser, "add");
    browser.wait_for(GOOD, "/new added");
    browser.wait_for("#export-now", "no_root_squash");

    browser.write("#export-source", &farm.source_url("/tree/large"));
    browser.write("#export-options", "policy=scratch");
    press(browser, "set");
    browser.wait_for(BAD, "source cannot be changed");
    browser.write("#export-source", "");
    press(browser, "set");
    browser.wait_for(GOOD, "/new changed");
    browser.wait_for("#export-now", "policy=scratch");
}

fn question_belongs_to_its_target(farm: &Farm, browser: &Browser) {
    let decline = |question: String| {
        browser.wait_for(QUESTION, &question);
        browser.click_again("#yes");
        answer(browser, &question, "#no");
    };
    for node in [node_id(farm, 2), node_id(farm, 1)] {
        drain(browser, node);
        decline(format!("Drain node {node}?"));
    }
    for name in ["/new", "/mixed"] {
        browser.write("#export-name", name);
        press(browser, "rm");
        decline(format!("Remove export {name}?"));
    }
    assert!((0..3).all(|node| farm.status(node).unwrap().state == "serving"));
    let exports = run(farm, 0, &["export", "list"]);
    assert!(exports.contains("/new") && exports.contains("/mixed"), "{exports}");
}

fn removal_with_open_files_needs_force(farm: &Farm, browser: &Browser) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let session = runtime.block_on(farm.client(1, "reader"));
    let opening = || ops::at_then("/new", [ops::open("reader", "a", open::ACCESS_BOTH, 0)]);
    assert_eq!(runtime.block_on(retry_status(&session, opening)), Status::Ok);
    browser.wait_for("#client-rows", "4.");

    browser.write("#export-name", "/new");
    press(browser, "rm");
    answer(browser, "Remove export /new?", "#yes");
    browser.wait_for(BAD, &format!("node {} has 1 opens", node_id(farm, 1)));
    browser.click("#export-force");
    press(browser, "rm");
    answer(browser, "Clients lose their open files", "#yes");
    browser.wait_for(GOOD, "/new removed");
    assert!(!run(farm, 0, &["export", "list"]).contains("/new"));
    assert_eq!(browser.value("document.getElementById('export-force').checked"), false);
}

fn drains_are_followed_to_their_end(farm: &Farm, browser: &Browser) {
    let (own, other) = (node_id(farm, 0), node_id(farm, 2));
    // The progress may be gone before the test looks.
    browser.value(
        "new MutationObserver(() => (window.seen += said.innerText)).observe(said, { childList: true, subtree: true })",
    );
    drain(browser, other);
    browser.wait_for(QUESTION, &format!("Drain node {other}?"));
    assert!(!browser.text(QUESTION).contains("serves this page"));
    browser.click("#yes");
    browser.wait_for(GOOD, &format!("node {other} has left"));
    assert!(browser.value("window.seen").as_str().unwrap().contains(&format!("node {other} is draining: 0 clients")));
    browser.wait_for("#node-rows", &format!("{other}\tleft"));
    assert!(!browser.text("#troubles").contains("Restart"), "{}", browser.text("#troubles"));

    // A paused page notices that its node has gone.
    browser.click("#close");
    browser.click("#pause");
    browser.click("#act");
    drain(browser, own);
    answer(browser, "This node serves this page", "#yes");
    browser.wait_for("#health", "no response");
    browser.wait_for("#said", &format!("node {own} has"));
}
