//! A mock instance metadata service on loopback.

/// A metadata item and its content.
type Notice = (&'static str, &'static str);

pub const INTERRUPTION: Notice = ("/spot/instance-action", r#"{"action":"terminate","time":"2099-01-01T00:00:00Z"}"#);
pub const REBALANCE: Notice = ("/events/recommendations/rebalance", r#"{"noticeTime":"2026-01-01T00:00:00Z"}"#);

/// Starts the service. Returns its URL and a flag that triggers the notice.
pub fn start(notice: Notice) -> (String, std::sync::Arc<std::sync::atomic::AtomicBool>) {
    let service = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", service.local_addr().unwrap());
    let warned = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let is_warned = warned.clone();
    std::thread::spawn(move || serve(&service, notice, &is_warned));
    (endpoint, warned)
}

/// Serves mock instance metadata as strictly as AWS: it requires a token, and returns 404 until there is a notice.
fn serve(service: &std::net::TcpListener, (item, content): Notice, warned: &std::sync::atomic::AtomicBool) {
    use std::io::{Read as _, Write as _};
    for stream in service.incoming() {
        let (mut stream, mut request) = (stream.unwrap(), vec![0; 4096]);
        let length = stream.read(&mut request).unwrap();
        let request = String::from_utf8_lossy(&request[..length]).to_lowercase();
        let (code, body) = if request.starts_with("put /latest/api/token") && request.contains("ttl-seconds: 21600") {
            ("200 OK", "a-token".to_owned())
        } else if !request.contains("x-aws-ec2-metadata-token: a-token") {
            ("401 Unauthorized", String::new())
        } else if request.contains(item) && warned.load(std::sync::atomic::Ordering::Relaxed) {
            ("200 OK", content.to_owned())
        } else {
            ("404 Not Found", String::new())
        };
        let _ = write!(stream, "HTTP/1.1 {code}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
    }
}
