//! Kerberos authentication against a real KDC. `with_a_realm` sets up the realm and runs the other tests in child
//! processes.

mod exports;
mod hostile;
mod nodes;
mod principals;

use std::sync::Arc;

use forebay_chaos::lab::kdc::keytab;
use forebay_client::{CallError, Session, SessionOptions};
use forebay_config::kerberos;
use forebay_proto::rpc::GssService;
use forebay_server::server::Security;

use crate::common::{Lab, Running, kerberos::GssClient};

/// Users that exist on every Debian system, with their user IDs. A machine principal follows.
const USERS: [(&str, u32); 2] = [("daemon", 1), ("bin", 2)];
const MACHINE: &str = "host/render7.example";

#[test]
fn with_a_realm() {
    let users = ["root", "daemon", "bin", "outsider", MACHINE];
    let services = ["nfs/cache.example"];
    forebay_chaos::lab::kdc::run_ignored_tests(
        "kerberos::",
        &[("nfs", &services), ("host", &["host/other.example"]), ("users", &users)],
    )
    .unwrap();
}

/// A server that accepts Kerberos.
async fn start(lab: &Lab) -> Running {
    let kerberos = |epoch| Some(kerberos::for_clients(&keytab("nfs"), epoch, None).unwrap());
    lab.start_secure(|epoch| Security { kerberos: kerberos(epoch), ..Security::default() }).await
}

async fn authenticate(server: std::net::SocketAddr, who: &str, service: GssService) -> Arc<GssClient> {
    Arc::new(GssClient::establish(server, who, &keytab("users"), service).await.unwrap())
}

/// Opens a session whose calls are all authenticated as `who`.
async fn session(server: std::net::SocketAddr, who: &str, service: GssService) -> Result<Session, CallError> {
    let connection = authenticate(server, who, service).await.connect(server).await;
    Session::over(connection, &SessionOptions::new(server, format!("client of {who}"), 0, 0)).await
}
