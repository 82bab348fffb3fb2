//! An emulated instance metadata service (IMDSv2) for one machine.
//!
//! It listens on 169.254.169.254 inside the machine's namespace, or on loopback. It issues tokens, and serves the configured
//! items under any API version. Unknown items return 404. A request without a valid token returns 401, as on EC2.

use std::{
    collections::BTreeMap,
    io::{ErrorKind, Read, Write},
    net::{TcpListener, TcpStream},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
        mpsc,
    },
    thread::JoinHandle,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, anyhow};
use parking_lot::Mutex;
use time::OffsetDateTime;

use super::{
    namespace::{Namespace, enter},
    run,
};

/// The standard IMDS URL.
pub const ENDPOINT: &str = "http://169.254.169.254";
const ADDRESS: &str = "169.254.169.254";
/// Where Spot interruptions are announced.
const SPOT_NOTICE: &str = "spot/instance-action";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Read timeout for a request, generous enough for an emulated machine.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum request size. Real requests are a few hundred bytes.
const REQUEST_MAX: usize = 4096;

#[derive(Debug, Default)]
struct Shared {
    /// Item values by their path below `/latest/`.
    items: Mutex<BTreeMap<String, String>>,
    /// The current token generation. Earlier tokens are invalid.
    token: AtomicU32,
    is_unresponsive: AtomicBool,
    stop: AtomicBool,
}

/// A running service.
#[derive(Debug)]
pub struct Imds {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Imds {
    /// Starts the service in a machine's namespace.
    pub(super) fn start(machine: &Namespace) -> Result<Self> {
        Self::start_in(machine.name())
    }

    /// Starts the service in the named namespace, for any client with a route to it.
    pub(super) fn start_in(namespace: &str) -> Result<Self> {
        run(Command::new("ip").args(["-n", namespace, "addr", "add", &format!("{ADDRESS}/32"), "dev", "lo"]))?;
        let name = namespace.to_owned();
        Self::spawn(move || {
            enter(&name)?;
            TcpListener::bind((ADDRESS, 80)).context("the metadata service's port")
        })
    }

    /// Starts the service on a free port of loopback. Returns it with its URL.
    ///
    /// # Errors
    /// Fails if the socket or the thread cannot be created.
    pub fn on_loopback() -> Result<(Self, String)> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let endpoint = format!("http://{}", listener.local_addr()?);
        Ok((Self::spawn(|| Ok(listener))?, endpoint))
    }

    /// Calls `listen` on the service's own thread.
    fn spawn(listen: impl FnOnce() -> Result<TcpListener> + Send + 'static) -> Result<Self> {
        let shared = Arc::new(Shared::default());
        let (ready_tx, ready_rx) = mpsc::channel();
        let state = shared.clone();
        let thread = std::thread::Builder::new().name("imds".into()).spawn(move || {
            let listener = listen().and_then(|listener| Ok(listener.set_nonblocking(true).map(|()| listener)?));
            match listener {
                Ok(listener) => {
                    let _ = ready_tx.send(Ok(()));
                    serve(&listener, &state);
                }
                Err(error) => drop(ready_tx.send(Err(error))),
            }
        })?;
        ready_rx.recv().map_err(|_| anyhow!("the metadata service ended"))??;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Posts a Spot interruption notice for time `until`, or withdraws it if `None`.
    pub fn set_spot_notice(&self, until: Option<SystemTime>) {
        self.set(
            SPOT_NOTICE,
            until.map(|until| format!("{{\"action\": \"terminate\", \"time\": \"{}\"}}", rfc3339(until))),
        );
    }

    /// Sets an item below `meta-data/`, such as `instance-id`, or removes it if `None`.
    pub fn set(&self, item: &str, value: Option<String>) {
        let (mut items, item) = (self.shared.items.lock(), format!("meta-data/{item}"));
        match value {
            Some(value) => drop(items.insert(item, value)),
            None => drop(items.remove(&item)),
        }
    }

    /// Sets an item outside `meta-data/`, such as `user-data`.
    pub fn set_raw(&self, item: &str, value: String) {
        self.shared.items.lock().insert(item.to_owned(), value);
    }

    /// Invalidates all tokens issued so far.
    pub fn invalidate_tokens(&self) {
        self.shared.token.fetch_add(1, Ordering::Relaxed);
    }

    /// Sets whether connections are closed without a response.
    pub fn set_unresponsive(&self, is_unresponsive: bool) {
        self.shared.is_unresponsive.store(is_unresponsive, Ordering::Relaxed);
    }
}

impl Drop for Imds {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn serve(listener: &TcpListener, shared: &Shared) {
    while !shared.stop.load(Ordering::Relaxed) {
        match listener.accept() {
            // Errors are ignored, since they only mean that the client disconnected.
            Ok((stream, _)) if !shared.is_unresponsive.load(Ordering::Relaxed) => drop(handle(stream, shared)),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(POLL_INTERVAL),
            Err(_) => return,
        }
    }
}

fn handle(mut stream: TcpStream, shared: &Shared) -> Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") && request.len() < REQUEST_MAX {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        request.push(byte[0]);
    }
    let (status, body) = reply(&String::from_utf8_lossy(&request), shared);
    let ttl_header = if request.starts_with(b"PUT") { "X-aws-ec2-metadata-token-ttl-seconds: 21600\r\n" } else { "" };
    write!(
        stream,
        "HTTP/1.1 {status}\r\n{ttl_header}Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )?;
    Ok(())
}

fn reply(request: &str, shared: &Shared) -> (&'static str, String) {
    let token = format!("token-{}-of-the-laboratory", shared.token.load(Ordering::Relaxed));
    let has_header = |wanted: &str, expected: &str| {
        let mut headers = request.lines().filter_map(|line| line.split_once(':'));
        headers.any(|(name, value)| name.eq_ignore_ascii_case(wanted) && value.trim() == expected)
    };
    let has_token = has_header("x-aws-ec2-metadata-token", &token);
    let has_ttl = has_header("x-aws-ec2-metadata-token-ttl-seconds", "21600");
    let mut words = request.split(' ');
    match (words.next(), words.next()) {
        (Some("PUT"), Some("/latest/api/token")) if has_ttl => ("200 OK", token),
        (Some("PUT"), Some("/latest/api/token")) => ("400 Bad Request", String::new()),
        _ if !has_token => ("401 Unauthorized", String::new()),
        (Some("GET"), Some(path)) => {
            // Strip the API version, which is `latest` or a date.
            let item = path.get(1..).and_then(|path| path.split_once('/'));
            let item = item.and_then(|(_, item)| lookup(&shared.items.lock(), item));
            item.map_or(("404 Not Found", String::new()), |item| ("200 OK", item))
        }
        _ => ("405 Method Not Allowed", String::new()),
    }
}

/// Returns an item's value or a directory listing.
fn lookup(items: &BTreeMap<String, String>, path: &str) -> Option<String> {
    if let Some(item) = items.get(path) {
        return Some(item.clone());
    }
    let prefix = format!("{}/", path.trim_end_matches('/'));
    let names = items.keys().filter_map(|item| item.strip_prefix(&prefix)?.split_inclusive('/').next());
    let mut names: Vec<&str> = names.collect();
    names.dedup();
    (!names.is_empty()).then(|| names.join("\n"))
}

fn rfc3339(time: SystemTime) -> String {
    let time = OffsetDateTime::from(time);
    let (year, month, day) = (time.year(), u8::from(time.month()), time.day());
    let (hour, minute, second) = time.to_hms();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_is_served_only_with_a_valid_token() {
        let service = Imds { shared: Arc::default(), thread: None };
        let get = |token: &str, item: &str| {
            let request = format!("GET /latest/meta-data/{item} HTTP/1.1\r\nx-aws-ec2-metadata-token: {token}\r\n\r\n");
            reply(&request, &service.shared)
        };
        let put = |header: &str| reply(&format!("PUT /latest/api/token HTTP/1.1\r\n{header}\r\n"), &service.shared);
        assert_eq!(put("").0, "400 Bad Request");
        assert_eq!(put("X-aws-ec2-metadata-token-ttl-seconds: 21601\r\n").0, "400 Bad Request");
        let token = || put("X-aws-ec2-metadata-token-ttl-seconds: 21600\r\n").1;
        let first = token();
        assert_eq!(get("another", SPOT_NOTICE).0, "401 Unauthorized");
        assert_eq!(get(&first, SPOT_NOTICE).0, "404 Not Found");
        service.set_spot_notice(Some(SystemTime::UNIX_EPOCH + Duration::from_millis(1_505_722_920_500)));
        assert_eq!(get(&first, SPOT_NOTICE).1, "{\"action\": \"terminate\", \"time\": \"2017-09-18T08:22:00Z\"}");
        service.set_spot_notice(None);
        assert_eq!(get(&first, SPOT_NOTICE).0, "404 Not Found");
        service.set("placement/region", Some("eu-west-1".into()));
        service.set("placement/availability-zone", Some("eu-west-1b".into()));
        assert_eq!(get(&first, "").1, "placement/");
        assert_eq!(get(&first, "placement/").1, "availability-zone\nregion");
        service.set("instance-id", Some("i-1".into()));
        service.invalidate_tokens();
        assert_eq!(get(&first, "instance-id").0, "401 Unauthorized");
        assert_eq!(get(&token(), "instance-id"), ("200 OK", "i-1".into()));
    }
}
