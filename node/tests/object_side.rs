//! An S3 server and a file server share one directory. Objects written through S3 are visible at once through a cache
//! of the file server, and data written through the cache is readable through S3.

use std::{net::SocketAddr, path::Path};

use bytes::Bytes;
use forebay_client::Session;
use forebay_fixtures::{ops, run, status};
use forebay_proto::nfs4::{OpReply, Stateid, Status};
use hyper_util::rt::{TokioExecutor, TokioIo};

use crate::common::Lab;

/// An S3 server whose buckets are the directories in `root`.
async fn s3(root: &Path) -> SocketAddr {
    let files = s3s_fs::FileSystem::new(root).unwrap();
    let service = s3s::service::S3ServiceBuilder::new(files).build();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service.clone();
            tokio::spawn(async move {
                let server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                let _ = server.serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    address
}

/// Sends a request that must succeed, and returns the response body.
async fn request(method: &'static str, url: String, body: Bytes) -> String {
    let response = tokio::task::spawn_blocking(move || {
        let request = minreq::Request::new(minreq::Method::Custom(method.into()), &url);
        request.with_body(body.to_vec()).with_timeout(60).send().unwrap()
    });
    let reply = response.await.unwrap();
    let text = String::from_utf8_lossy(reply.as_bytes()).into_owned();
    assert!((200..300).contains(&reply.status_code), "{method}: {} {text}", reply.status_code);
    text
}

async fn get(url: String) -> Bytes {
    let response = tokio::task::spawn_blocking(move || minreq::get(&url).with_timeout(60).send().unwrap());
    let reply = response.await.unwrap();
    assert_eq!(reply.status_code, 200);
    reply.into_bytes().into()
}

fn pattern(seed: u64, length: usize) -> Bytes {
    let words = (0..length as u64 / 8 + 1)
        .flat_map(|word| (seed << 40 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
    words.take(length).collect::<Vec<_>>().into()
}

/// Opens and reads a whole file through the cache.
async fn cat(client: &Session, path: &str, length: usize) -> Bytes {
    let (directory, name) = path.split_once('/').unwrap();
    run(client, ops::at_then(&format!("data/{directory}"), [ops::open("reader", name, 1, 0)])).await;
    let mut all = Vec::new();
    while all.len() < length {
        let read = ops::read(Stateid::ANONYMOUS, all.len() as u64, 1 << 20);
        let replies = run(client, ops::at_then(&format!("data/{path}"), [read])).await;
        let Some(OpReply::Read(Ok(part))) = replies.last() else { panic!("{replies:?}") };
        assert!(!part.data.is_empty(), "{path} ends at {}", all.len());
        all.extend_from_slice(&part.data);
    }
    all.into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn s3_writes_are_visible_through_cache_and_vice_versa() {
    // The file server, and S3 on its directory.
    let lab = Lab::default();
    std::fs::create_dir(lab.path("bucket")).unwrap();
    let source = lab.start().await;
    let s3 = s3(&lab.path("")).await;
    let url = |key: &str| format!("http://{s3}/bucket/{key}");
    // The cache in front of it, and a client of the cache.
    let cache = crate::common::cache_of(source.address).await;
    let client = cache.client("reader").await;

    // One object, whose name was looked up and found missing just before.
    assert_eq!(status(&client, ops::at("data/bucket/one")).await, Status::NoEnt);
    request("PUT", url("one"), pattern(1, 100_000)).await;
    assert!(cat(&client, "bucket/one", 100_000).await == pattern(1, 100_000));

    // A multipart upload of 50 MB.
    let large = pattern(2, 50_000_000);
    let begun = request("POST", url("large?uploads"), Bytes::new()).await;
    let id = begun.split("<UploadId>").nth(1).unwrap().split('<').next().unwrap().to_owned();
    let mut parts = String::new();
    for (number, part) in large.chunks(10 << 20).enumerate() {
        let number = number + 1;
        let part = Bytes::copy_from_slice(part);
        request("PUT", url(&format!("large?partNumber={number}&uploadId={id}")), part).await;
        parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>\"{number}\"</ETag></Part>");
    }
    let complete = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
    request("POST", url(&format!("large?uploadId={id}")), complete.into()).await;
    assert!(cat(&client, "bucket/large", large.len()).await == large);

    // The other direction: written through the cache, read through S3.
    let data = pattern(3, 300_000);
    let write = ops::write(Stateid::CURRENT, 0, data.clone());
    run(&client, ops::at_then("data/bucket", [ops::create("writer", "through", 2), write])).await;
    assert!(get(url("through")).await == data);
}
