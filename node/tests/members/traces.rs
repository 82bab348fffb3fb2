//! A client's call is traced from its node to the file owner and the source, under one trace ID.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use forebay_proto::nfs4::{OpReply, Stateid};
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::any_value::Value,
    trace::v1::Span,
};
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use crate::{
    common::{ops, run_retrying},
    farm::Farm,
};

/// Spans, each with the node that sent it.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<(String, Span)>>>);

#[async_trait::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for sent in request.into_inner().resource_spans {
            let attributes = sent.resource.map(|resource| resource.attributes).unwrap_or_default();
            let node = attributes.iter().find(|attribute| attribute.key == "service.instance.id");
            let node = node.and_then(|node| node.value.clone()).and_then(|value| value.value);
            let Some(Value::StringValue(node)) = node else { panic!("{attributes:?}") };
            let spans = sent.scope_spans.into_iter().flat_map(|scope| scope.spans);
            self.0.lock().extend(spans.map(|span| (node.clone(), span)));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    async fn start() -> (Self, SocketAddr) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (collector, address) = (Self::default(), listener.local_addr().unwrap());
        drop(listener);
        let service = TraceServiceServer::new(collector.clone());
        tokio::spawn(tonic::transport::Server::builder().add_service(service).serve(address));
        (collector, address)
    }

    /// The spans from a call's root down to a READ at the source, each with its node.
    fn path_to_source(&self) -> Option<Vec<(String, String)>> {
        let spans = self.0.lock();
        let by_id: BTreeMap<_, _> = spans.iter().map(|sent| (&sent.1.span_id, sent)).collect();
        spans.iter().filter(|(_, span)| span.name == "source READ").find_map(|last| {
            let above = |sent: &&(String, Span)| by_id.get(&sent.1.parent_span_id).copied();
            let path: Vec<_> = std::iter::successors(Some(last), above).collect();
            let is_one_trace = path.iter().all(|(_, span)| span.trace_id == last.1.trace_id);
            let is_complete =
                path.last().is_some_and(|(_, span)| span.name == "COMPOUND" && span.parent_span_id.is_empty());
            let crosses = path.first().map(|first| &first.0) != path.last().map(|last| &last.0);
            let describe = |(node, span): &&(String, Span)| (node.clone(), span.name.clone());
            (is_one_trace && is_complete && crosses).then(|| path.iter().rev().map(describe).collect())
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trace_spans_client_call_stripe_owner_and_source() {
    let (collector, address) = Collector::start().await;
    let mut farm = Farm::new(3);
    for node in 0..3 {
        farm.start_with(node, &[format!("--otlp=http://{address}"), "--trace-ratio=1".into()]);
    }
    farm.wait_for_ring();
    let names: Vec<String> = (0..24).map(|number| format!("large-{number}")).collect();
    for name in &names {
        forebay_fixtures::write_old(farm.home.path().join("tree").join(name), vec![7; 1 << 20]).unwrap();
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    let session = farm.client(0, "reader").await;
    for name in &names {
        let path = format!("/tree/{name}");
        let read = || [ops::at(&path), vec![ops::read(Stateid::ANONYMOUS, 0, 1 << 20)]].concat();
        let replies = run_retrying(&session, read).await;
        assert!(matches!(replies.last(), Some(OpReply::Read(Ok(read))) if read.data.len() == 1 << 20), "{replies:?}");
    }
    // Other nodes own some of the files. Spans are exported within seconds.
    farm.wait("a trace that crosses nodes", || collector.path_to_source().is_some());
    let path = collector.path_to_source().unwrap();
    println!("{path:?}");
    let steps: Vec<&str> = path.iter().map(|(_, name)| name.as_str()).collect();
    assert_eq!(steps, ["COMPOUND", "fetch chunk", "answer node", "source READ"]);
    let own = || collector.0.lock().iter().filter(|(_, span)| span.name == "READ").count();
    farm.wait("operations are steps too", || own() >= names.len());
}
