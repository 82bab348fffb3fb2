//! Checks that AWS calls go to the region's partition, through the configured proxy unless `NO_PROXY` applies, and that
//! credentials are fetched from the instance metadata service directly.
//!
//! This file has a single test, because the test changes the process's environment.

#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::mpsc::{Receiver, Sender, channel},
};

use forebay_deploy::{Publisher, aws::Aws, errors::Reason, metrics::Datum};

const ROLE: &str = r#"{"Code": "Success", "Type": "AWS-HMAC", "AccessKeyId": "A", "SecretAccessKey": "S", "Token": "T",
    "LastUpdated": "2026-01-01T00:00:00Z", "Expiration": "2099-01-01T00:00:00Z"}"#;

/// Starts a server that responds to the first request of each connection and reports that request on the channel.
fn serve(respond: fn(&str) -> String) -> (SocketAddr, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, (sender, receiver)) = (listener.local_addr().unwrap(), channel());
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| serve_one(stream, respond, &sender)));
    (address, receiver)
}

fn serve_one(mut stream: TcpStream, respond: fn(&str) -> String, sender: &Sender<String>) {
    let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
    let first = lines.next().unwrap_or_default();
    lines.find(String::is_empty);
    let response = respond(&first);
    // Report the request first, because the test reads the channel as soon as the client has the response.
    let _ = sender.send(first);
    let _ = stream.write_all(response.as_bytes());
}

fn metadata(request: &str) -> String {
    let body = match request.split(' ').nth(1) {
        Some("/latest/api/token") => "token",
        Some("/latest/meta-data/iam/security-credentials/") => "role",
        _ => ROLE,
    };
    let head = "HTTP/1.1 200 OK\r\nX-aws-ec2-metadata-token-ttl-seconds: 21600\r\nConnection: close\r\n";
    format!("{head}Content-Length: {}\r\n\r\n{body}", body.len())
}

fn refuse(_: &str) -> String {
    "HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".into()
}

#[test]
fn aws_calls_use_the_regions_partition_and_the_proxy() {
    let (service, _) = serve(metadata);
    let (proxy, proxied) = serve(refuse);
    // SAFETY: no other thread of this process reads the environment, here or below.
    unsafe {
        std::env::set_var("HTTPS_PROXY", format!("http://{proxy}"));
        std::env::set_var("HTTP_PROXY", format!("http://{proxy}"));
    }
    for (region, domain) in
        [("eu-central-1", "amazonaws.com"), ("cn-north-1", "amazonaws.com.cn"), ("us-gov-west-1", "amazonaws.com")]
    {
        assert_eq!(reasons(service, region, domain), [Reason::Unreachable; 2], "{region}");
        let requests: BTreeSet<String> = proxied.try_iter().collect();
        let at = |service: &str| format!("CONNECT {service}.{region}.{domain}:443 HTTP/1.1");
        assert_eq!(requests.into_iter().collect::<Vec<_>>(), [at("autoscaling"), at("monitoring")]);
    }
    let (own, direct) = serve(refuse);
    // SAFETY: see above.
    unsafe {
        std::env::set_var("AWS_ENDPOINT_URL", format!("http://{own}"));
        std::env::set_var("NO_PROXY", "127.0.0.1");
    }
    assert_eq!(reasons(service, "eu-central-1", "amazonaws.com"), [Reason::Denied; 2]);
    assert_eq!(direct.try_iter().collect::<Vec<_>>(), ["POST / HTTP/1.1"; 2]);
    assert_eq!(proxied.try_iter().count(), 0, "NO_PROXY must bypass the proxy");
}

/// Returns the failure reasons of one SDK call and one CloudWatch call made without the SDK.
fn reasons(service: SocketAddr, region: &str, domain: &str) -> [Reason; 2] {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let aws = Aws::new(&format!("http://{service}"), region).await;
        let publisher = Publisher { namespace: "Forebay".into(), cluster: "farm".into() };
        let data = [Datum { name: "Nodes", unit: "Count", value: 3.0 }];
        let (membership, published) = tokio::join!(aws.membership("i-1"), aws.publish(&publisher, domain, &data));
        [membership.unwrap_err().reason, published.unwrap_err().reason]
    })
}
