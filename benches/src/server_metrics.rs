//! A server's own counters, read from its admin port.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context, Result, bail};

/// A snapshot of a server's metrics.
#[derive(Clone, Debug)]
pub struct ServerMetrics(pub(crate) String);

impl ServerMetrics {
    /// Fetches `/metrics`.
    ///
    /// # Errors
    /// Fails unless the response is 200.
    pub fn read(admin: SocketAddr) -> Result<Self> {
        admin_get(admin, "/metrics").map(Self)
    }

    /// Sums the series of a metric whose labels contain `label`.
    pub fn sum(&self, name: &str, label: &str) -> f64 {
        self.series(name).filter(|(labels, _)| labels.contains(label)).map(|(_, value)| value).sum()
    }

    /// Each series of a metric, with the value of its label `key`.
    pub(crate) fn by_label<'a>(&'a self, name: &'a str, key: &str) -> impl Iterator<Item = (&'a str, f64)> {
        let start = format!("{key}=\"");
        self.series(name)
            .filter_map(move |(labels, value)| Some((labels.split_once(&start)?.1.split('"').next()?, value)))
    }

    fn series<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        self.0.lines().filter_map(move |line| {
            let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
            (labels.is_empty() || labels.starts_with('{')).then_some((labels, value.parse().ok()?))
        })
    }
}

/// Sends a GET to an admin port and returns the response, including headers.
///
/// # Errors
/// Fails unless the response is 200.
pub fn admin_get(admin: SocketAddr, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(admin).with_context(|| format!("the admin port {admin}"))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    if !text.starts_with("HTTP/1.0 200") && !text.starts_with("HTTP/1.1 200") {
        bail!("unexpected response from the admin port: {}", text.lines().next().unwrap_or_default());
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_matches_exact_metric_name_and_labels() {
        let text = "HTTP/1.1 200 OK\n\na_total{x=\"1\"} 2\na_total{x=\"2\"} 3\na_total_more{x=\"1\"} 100\nb 7\n";
        let metrics = ServerMetrics(text.into());
        assert_eq!((metrics.sum("a_total", ""), metrics.sum("a_total", "x=\"2\"")), (5.0, 3.0));
        assert_eq!((metrics.sum("b", ""), metrics.sum("c", "")), (7.0, 0.0));
        assert_eq!(metrics.by_label("a_total", "x").collect::<Vec<_>>(), [("1", 2.0), ("2", 3.0)]);
    }
}
