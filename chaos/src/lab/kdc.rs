//! A Kerberos realm for one test: an MIT KDC with all its files in a temporary directory. It does not touch /etc.
//!
//! This file may depend only on the standard library and tempfile, because tests of other crates include it directly.
#![allow(dead_code, reason = "each user of this file calls what it needs")]

use std::{
    fs, io,
    net::{SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

pub const REALM: &str = "FARM.EXAMPLE";

/// A running KDC, which is killed on drop.
#[derive(Debug)]
pub struct Kdc {
    dir: tempfile::TempDir,
    process: Child,
}

/// Builds the command for a named program, so that the caller can run the KDC in its clients' network.
pub type CommandBuilder<'a> = &'a dyn Fn(&str) -> Command;

impl Kdc {
    /// Starts a KDC for a new, empty realm.
    ///
    /// # Errors
    /// Fails if a program is missing or fails. The error names it and includes its output.
    pub fn start(command: CommandBuilder<'_>, address: SocketAddr) -> io::Result<Kdc> {
        let dir = tempfile::Builder::new().prefix("forebay-kdc-").tempdir()?;
        let path = dir.path().display();
        // Disable DNS lookups and canonicalization, because tests name principals explicitly.
        let clients = format!(
            "[libdefaults]\n default_realm = {REALM}\n dns_lookup_kdc = false\n dns_lookup_realm = false\n dns_canonicalize_hostname = false\n rdns = false\n\
             [realms]\n {REALM} = {{\n  kdc = {address}\n }}\n[domain_realm]\n .example = {REALM}\n"
        );
        let server = format!(
            "[kdcdefaults]\n kdc_listen = {address}\n kdc_tcp_listen = {address}\n\
             [realms]\n {REALM} = {{\n  database_name = {path}/principals\n  key_stash_file = {path}/stash\n  acl_file = {path}/acl\n }}\n\
             [logging]\n kdc = FILE:{path}/log\n"
        );
        fs::write(dir.path().join("krb5.conf"), clients)?;
        fs::write(dir.path().join("kdc.conf"), server)?;
        run_checked(with_config(command("kdb5_util"), dir.path()).args([
            "create",
            "-s",
            "-r",
            REALM,
            "-P",
            "of this test",
        ]))?;
        let mut daemon = with_config(command("krb5kdc"), dir.path());
        daemon.args(["-n", "-r", REALM]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let process = daemon.spawn().map_err(|error| spawn_error("krb5kdc", error))?;
        Ok(Kdc { dir, process })
    }

    /// Waits until the KDC accepts connections at `address`, which this thread must be able to reach.
    ///
    /// # Errors
    /// Fails after 20 s.
    pub fn wait(&self, address: SocketAddr) -> io::Result<()> {
        let started = Instant::now();
        while let Err(error) = TcpStream::connect_timeout(&address, Duration::from_secs(1)) {
            if started.elapsed() > Duration::from_secs(20) {
                let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
                return Err(io::Error::other(format!("the KDC does not respond: {error}\n{log}")));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// The realm's krb5.conf, for `KRB5_CONFIG`.
    pub fn config(&self) -> PathBuf {
        self.dir.path().join("krb5.conf")
    }

    /// Creates principals with random keys and exports them to the named keytab.
    ///
    /// # Errors
    /// Fails if a principal cannot be created.
    pub fn keytab(&self, name: &str, principals: &[&str]) -> io::Result<PathBuf> {
        let keytab = self.dir.path().join(name);
        for principal in principals {
            for query in
                [format!("addprinc -randkey {principal}"), format!("ktadd -k {} {principal}", keytab.display())]
            {
                run_checked(
                    with_config(Command::new("kadmin.local"), self.dir.path()).args(["-r", REALM, "-q", &query]),
                )?;
            }
        }
        // The exit status of kadmin.local does not reflect failed queries.
        if keytab.exists() { Ok(keytab) } else { Err(io::Error::other(format!("no keytab for {principals:?}"))) }
    }
}

/// Runs this executable's ignored tests that match `filter` in a new realm with these keytabs, each given as a name and its principals. A
/// child process is needed because a process reads `KRB5_CONFIG` only once. Tests locate the keytabs with [`keytab`].
///
/// # Errors
/// Fails if the realm cannot be created, a test fails, or none matches.
pub fn run_ignored_tests(filter: &str, keytabs: &[(&str, &[&str])]) -> io::Result<()> {
    let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let kdc = Kdc::start(&|program| Command::new(program), address)?;
    kdc.wait(address)?;
    for (name, principals) in keytabs {
        kdc.keytab(name, principals)?;
    }
    let mut tests = Command::new(std::env::current_exe()?);
    tests.args(["--ignored", "--nocapture", filter]).env("KRB5_CONFIG", kdc.config()).env(KEYTABS, kdc.dir.path());
    let output = tests.stderr(Stdio::inherit()).output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    println!("{report}");
    if !output.status.success() {
        return Err(io::Error::other("a test in the realm has failed"));
    }
    if report.contains("running 0 tests") {
        Err(io::Error::other(format!("no test matches `{filter}`")))
    } else {
        Ok(())
    }
}

const KEYTABS: &str = "FOREBAY_TEST_KEYTABS";

/// Returns the path of a keytab created by [`run_ignored_tests`].
///
/// # Panics
/// Panics if the test was not started by that function.
pub fn keytab(name: &str) -> PathBuf {
    Path::new(&std::env::var_os(KEYTABS).expect("run_ignored_tests runs this")).join(name)
}

impl Drop for Kdc {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn with_config(mut command: Command, dir: &Path) -> Command {
    command.env("KRB5_CONFIG", dir.join("krb5.conf")).env("KRB5_KDC_PROFILE", dir.join("kdc.conf"));
    command
}

fn spawn_error(program: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{program}, of Debian's krb5-kdc or krb5-admin-server: {error}"))
}

fn run_checked(command: &mut Command) -> io::Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().map_err(|error| spawn_error(&program, error))?;
    if output.status.success() {
        return Ok(());
    }
    let text = [output.stdout, output.stderr].concat();
    Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&text).trim())))
}
