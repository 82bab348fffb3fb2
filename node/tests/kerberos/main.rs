//! Kerberos authentication against a real KDC. `with_a_realm` sets up the realm and runs the other tests in child
//! processes.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

#[path = "../common/mod.rs"]
#[macro_use]
#[allow(unused_macros, unused_imports, reason = "each test file uses what it needs")]
mod common;
#[path = "../../../chaos/src/lab/kdc.rs"]
mod kdc;

#[path = "../members/farm.rs"]
#[allow(dead_code, reason = "each test file uses what it needs")]
mod farm;

mod exports;
mod hostile;
mod nodes;
mod principals;

use std::sync::Arc;

use forebay_node::{
    client::{CallError, Session, SessionOptions},
    kerberos,
};
use forebay_proto::rpc::GssService;

use crate::{
    common::{Lab, Running, kerberos::GssClient},
    kdc::keytab,
};

/// Users that exist on every Debian system, with their user IDs. A machine principal follows.
const USERS: [(&str, u32); 2] = [("daemon", 1), ("bin", 2)];
const MACHINE: &str = "host/render7.example";

#[test]
fn with_a_realm() {
    let users = ["root", "daemon", "bin", "outsider", MACHINE];
    let services = ["nfs/cache.example"];
    kdc::run_ignored_tests(&[("nfs", &services), ("host", &["host/other.example"]), ("users", &users)]).unwrap();
}

/// A server that accepts Kerberos.
async fn start(lab: &Lab) -> Running {
    let running = lab.start().await;
    kerberos::enable(&running.server, &keytab("nfs")).unwrap();
    running
}

async fn authenticate(server: std::net::SocketAddr, who: &str, service: GssService) -> Arc<GssClient> {
    Arc::new(GssClient::establish(server, who, &keytab("users"), service).await.unwrap())
}

/// Opens a session whose calls are all authenticated as `who`.
async fn session(server: std::net::SocketAddr, who: &str, service: GssService) -> Result<Session, CallError> {
    let connection = authenticate(server, who, service).await.connect(server).await;
    Session::over(connection, &SessionOptions::new(server, format!("client of {who}"), 0, 0)).await
}
