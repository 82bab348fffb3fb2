//! An emulated instance metadata service (IMDSv2) for one machine.
//!
//! It listens on 169.254.169.254 inside the machine's namespace, issues tokens, and serves the configured items under
//! any API version. Unknown items return 404. A request without a valid token returns 401, as on EC2.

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
const NOTICE: &str = "spot/instance-action";
const GLANCE: Duration = Duration::from_millis(50);
/// Read timeout for a request, generous enough for an emulated machine.
const SLOW: Duration = Duration::from_secs(10);
/// Maximum request size. Real requests are a few hundred bytes.
const QUESTION_MAX: usize = 4096;

#[derive(Debug, Default)]
struct Shared {
    /// Item values by their path below `/latest/`.
    items: Mutex<BTreeMap<String, String>>,
    /// The current token generation. Earlier tokens are invalid.
    token: AtomicU32,
    is_silent: AtomicBool,
    ends: AtomicBool,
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
        let shared = Arc::new(Shared::default());
        let (told, listening) = mpsc::channel();
        let (served, name) = (shared.clone(), namespace.to_owned());
        let thread = std::thread::Builder::new().name("imds".into()).spawn(move || {
            let listener = enter(&name).and_then(|()| listen());
            match listener {
                Ok(listener) => {
                    let _ = told.send(Ok(()));
                    serve(&listener, &served);
                }
                Err(error) => drop(told.send(Err(error))),
            }
        })?;
        listening.recv().map_err(|_| anyhow!("the metadata service ended"))??;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Posts a Spot interruption notice for time `until`, or withdraws it if `None`.
    pub fn announce(&self, until: Option<SystemTime>) {
        self.say(NOTICE, until.map(|until| format!("{{\"action\": \"terminate\", \"time\": \"{}\"}}", rfc3339(until))));
    }

    /// Sets an item below `meta-data/`, such as `instance-id`, or removes it if `None`.
    pub fn say(&self, item: &str, what: Option<String>) {
        let (mut items, item) = (self.shared.items.lock(), format!("meta-data/{item}"));
        match what {
            Some(what) => drop(items.insert(item, what)),
            None => drop(items.remove(&item)),
        }
    }

    /// Sets an item outside `meta-data/`, such as `user-data`.
    pub fn say_beside(&self, item: &str, what: String) {
        self.shared.items.lock().insert(item.to_owned(), what);
    }

    /// Invalidates all tokens issued so far.
    pub fn forget_tokens(&self) {
        self.shared.token.fetch_add(1, Ordering::Relaxed);
    }

    /// Sets whether connections are closed without a response.
    pub fn be_silent(&self, is_silent: bool) {
        self.shared.is_silent.store(is_silent, Ordering::Relaxed);
    }
}

impl Drop for Imds {
    fn drop(&mut self) {
        self.shared.ends.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn listen() -> Result<TcpListener> {
    let listener = TcpListener::bind((ADDRESS, 80)).context("the metadata service's port")?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

fn serve(listener: &TcpListener, shared: &Shared) {
    while !shared.ends.load(Ordering::Relaxed) {
        match listener.accept() {
            // Errors are ignored, since they only mean that the client disconnected.
            Ok((stream, _)) if !shared.is_silent.load(Ordering::Relaxed) => drop(answer(stream, shared)),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(GLANCE),
            Err(_) => return,
        }
    }
}

fn answer(mut stream: TcpStream, shared: &Shared) -> Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(SLOW))?;
    let mut question = Vec::new();
    while !question.ends_with(b"\r\n\r\n") && question.len() < QUESTION_MAX {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        question.push(byte[0]);
    }
    let (status, body) = reply(&String::from_utf8_lossy(&question), shared);
    let life = if question.starts_with(b"PUT") { "X-aws-ec2-metadata-token-ttl-seconds: 21600\r\n" } else { "" };
    write!(stream, "HTTP/1.1 {status}\r\n{life}Content-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())?;
    Ok(())
}

fn reply(question: &str, shared: &Shared) -> (&'static str, String) {
    let token = format!("token-{}-of-the-laboratory", shared.token.load(Ordering::Relaxed));
    let knows = question.lines().any(|line| {
        let header = line.split_once(':');
        header
            .is_some_and(|(name, value)| name.eq_ignore_ascii_case("x-aws-ec2-metadata-token") && value.trim() == token)
    });
    let mut words = question.split(' ');
    match (words.next(), words.next()) {
        (Some("PUT"), Some("/latest/api/token")) => ("200 OK", token),
        _ if !knows => ("401 Unauthorized", String::new()),
        (Some("GET"), Some(path)) => {
            // Strip the API version, which is `latest` or a date.
            let item = path.get(1..).and_then(|path| path.split_once('/'));
            let item = item.and_then(|(_, item)| found(&shared.items.lock(), item));
            item.map_or(("404 Not Found", String::new()), |item| ("200 OK", item))
        }
        _ => ("405 Method Not Allowed", String::new()),
    }
}

/// Returns an item's value or a directory listing.
fn found(items: &BTreeMap<String, String>, path: &str) -> Option<String> {
    if let Some(item) = items.get(path) {
        return Some(item.clone());
    }
    let within = format!("{}/", path.trim_end_matches('/'));
    let names = items.keys().filter_map(|item| item.strip_prefix(&within)?.split_inclusive('/').next());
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
        let ask = |token: &str, item: &str| {
            let question =
                format!("GET /latest/meta-data/{item} HTTP/1.1\r\nx-aws-ec2-metadata-token: {token}\r\n\r\n");
            reply(&question, &service.shared)
        };
        let token = || reply("PUT /latest/api/token HTTP/1.1\r\n\r\n", &service.shared).1;
        let first = token();
        assert_eq!(ask("another", NOTICE).0, "401 Unauthorized");
        assert_eq!(ask(&first, NOTICE).0, "404 Not Found");
        service.announce(Some(SystemTime::UNIX_EPOCH + Duration::from_millis(1_505_722_920_500)));
        assert_eq!(ask(&first, NOTICE).1, "{\"action\": \"terminate\", \"time\": \"2017-09-18T08:22:00Z\"}");
        service.announce(None);
        assert_eq!(ask(&first, NOTICE).0, "404 Not Found");
        service.say("placement/region", Some("eu-west-1".into()));
        service.say("placement/availability-zone", Some("eu-west-1b".into()));
        assert_eq!(ask(&first, "").1, "placement/");
        assert_eq!(ask(&first, "placement/").1, "availability-zone\nregion");
        service.say("instance-id", Some("i-1".into()));
        service.forget_tokens();
        assert_eq!(ask(&first, "instance-id").0, "401 Unauthorized");
        assert_eq!(ask(&token(), "instance-id"), ("200 OK", "i-1".into()));
    }
}
