//! Who may read the admin routes that show clients, users and paths.

use std::io::{Read as _, Write as _};

use crate::{
    farm::Farm,
    live::{ADMIN_TOKEN, browser::Browser, forebay, output_text},
};

const PRIVATE: [&str; 6] =
    ["/v1/clients", "/v1/locks", "/v1/live", "/v1/jobs", "/v1/doctor?interval=0.5", "/v1/doctor/cluster?interval=0.5"];

fn status(farm: &Farm, node: usize, path: &str, headers: &str) -> u16 {
    let (mut stream, mut reply) = (std::net::TcpStream::connect(farm.admin(node)).unwrap(), String::new());
    write!(stream, "GET {path} HTTP/1.1\r\n{headers}Connection: close\r\n\r\n").unwrap();
    stream.read_to_string(&mut reply).unwrap();
    reply.split(' ').nth(1).unwrap().parse().unwrap()
}

#[test]
fn users_and_paths_need_an_own_host_name_and_optionally_the_token() {
    let mut farm = Farm::new(0);
    std::fs::write(farm.home.path().join("admin-token"), ADMIN_TOKEN).unwrap();
    let token = format!("--admin-token-file={}", farm.home.path().join("admin-token").display());
    let export = format!("--export=/tree={}", farm.source_url("/tree"));
    farm.start_standalone(0, &[export.clone(), token.clone()]);
    farm.start_standalone(2, &[export.clone(), "--admin-reads=open".into()]);
    farm.start_standalone(3, std::slice::from_ref(&export));
    farm.start_standalone(1, &[export, token, "--admin-reads=token".into()]);
    farm.wait("the nodes", || (0..4).all(|node| farm.status(node).is_some()));
    let (own, foreign) = ("Host: localhost:9049\r\n", "Host: site.example\r\n");
    let authorised = format!("{foreign}Authorization: Bearer {ADMIN_TOKEN}\r\n");
    for path in PRIVATE {
        let is_refused = |node, headers| Some(status(&farm, node, path, headers)).filter(|it| [401, 403].contains(it));
        assert_eq!([own, foreign, &authorised].map(|it| is_refused(0, it)), [None, Some(403), None], "{path}");
        assert_eq!([own, foreign, &authorised].map(|it| is_refused(1, it)), [Some(401), Some(403), None], "{path}");
        assert_eq!(is_refused(2, foreign), None, "{path}");
    }
    // A page of a rebound name is same-origin, so it can set this header and sends no `Origin`.
    for action in ["/v1/backup", "/v1/locks?path=/tree"] {
        let is_refused = |host| status(&farm, 3, action, &format!("{host}X-Forebay: 1\r\n")) == 403;
        assert_eq!([own, foreign].map(is_refused), [false, true], "{action}");
    }
    assert_eq!(["/", "/healthz", "/metrics", "/status"].map(|path| status(&farm, 1, path, foreign)), [200; 4]);
    for command in [&["clients"][..], &["locks"], &["jobs"], &["top", "--once"], &["doctor", "--interval=0.5"]] {
        assert!(output_text(&forebay(farm.admin(1), None, command)).contains("admin token required"), "{command:?}");
        let output = forebay(farm.admin(1), Some(ADMIN_TOKEN), command);
        assert!(output.status.success(), "{command:?}: {}", output_text(&output));
    }
    let pattern = format!("--match={}", "{a,b}".repeat(24_000));
    let refusal = output_text(&forebay(farm.admin(1), Some(ADMIN_TOKEN), &["check", "/tree", &pattern]));
    assert!(refusal.contains("longer than 4096 bytes"), "{refusal}");

    let browser = Browser::start();
    browser.open(&format!("http://{}/", farm.admin(1)));
    browser.wait_for("#health", "needs the admin token");
    browser.click("#act");
    browser.write("#token", ADMIN_TOKEN);
    browser.click("#unlock button");
    browser.wait_for("#health", "healthy");
}
