//! Traces, from a client's `traceparent` to an OTLP receiver that decodes them with OpenTelemetry's own definitions.

use std::{process::Stdio, time::Duration};

use http::Method;
use larder::peer::grpc::api::{GetRequest, cache_client::CacheClient};
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS},
    http::{
        channel::Channel,
        client::{GROUP, get_key, key_path, request, within},
    },
    poll::poll_until,
};
use rustix::process::Signal;
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
};

use crate::cluster::{Cluster, TransportKind, over_each_transport};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const CLIENT_SPAN: &str = "00f067aa0ba902b7";

/// Generous, to allow for busy machines.
const TIME_MAX: Duration = Duration::from_secs(60);

fn traceparent(flags: &str) -> String {
    format!("00-{TRACE}-{CLIENT_SPAN}-{flags}")
}

struct Receiver {
    _process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    port: String,
}

impl Receiver {
    /// Starts a receiver that answers its first exports with `statuses`.
    async fn start(statuses: &[&str]) -> Self {
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-c", include_str!("otlp_receiver.py")]).args(statuses).stdout(Stdio::piped()).kill_on_drop(true);
        command.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/needs/otlp"));
        let mut process = command.spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let port = within(TIME_MAX, "the receiver's port", lines.next_line()).await.unwrap();
        Self { _process: process, lines, port: port.expect("`cargo xtask test` installs opentelemetry-proto") }
    }

    /// Returns the configuration of tracing, with extra `settings`, and of a group that has the receiver as its origin.
    fn config(&self, settings: &str) -> String {
        let url = format!("http://127.0.0.1:{}", self.port);
        format!(
            "[tracing]\nendpoint = '{url}'\nheaders = {{ authorization = 'Bearer of-spans' }}\n{settings}\n\
             [groups.{GROUP}]\nwrite = 'through'\norigin = {{ kind = 'http', url = '{url}/{{key}}' }}\n"
        )
    }

    async fn standalone_daemon(&self, settings: &str, flags: &[&str]) -> Daemon {
        Daemon::start_with_flags(&format!("{FREE_PORTS}{}", self.config(settings)), flags).await
    }

    async fn next_span(&mut self) -> Value {
        serde_json::from_str(&within(TIME_MAX, "a span", self.lines.next_line()).await.unwrap().unwrap()).unwrap()
    }

    /// Receives `count` spans, requires that they form one chain below the client's span, and returns them in order.
    async fn chain(&mut self, count: usize) -> Vec<Value> {
        into_chain(&self.next_spans(count).await)
    }

    async fn next_spans(&mut self, count: usize) -> Vec<Value> {
        let mut spans = Vec::new();
        for _ in 0..count {
            spans.push(self.next_span().await);
        }
        spans
    }
}

fn into_chain(spans: &[Value]) -> Vec<Value> {
    let mut chain = Vec::<Value>::new();
    while chain.len() < spans.len() {
        let parent = chain.last().map_or(CLIENT_SPAN.into(), |span| span["id"].clone());
        let child = spans.iter().find(|span| span["parent"] == parent && span["trace"] == TRACE);
        chain.push(child.unwrap_or_else(|| panic!("{parent} has no child in {spans:#?}")).clone());
    }
    chain
}

/// Returns the node, name and kind of each span.
fn outline(spans: &[Value]) -> Vec<String> {
    let words = |span: &Value| {
        [&span["resource"]["service.instance.id"], &span["name"], &span["kind"]]
            .map(|word| word.as_str().unwrap().trim_start_matches("SPAN_KIND_"))
            .join(" ")
    };
    spans.iter().map(words).collect()
}

over_each_transport!(
    #[ignore = "needs otlp"]
    get_and_put_across_two_nodes_and_an_origin_each_arrive_as_one_tree
);

async fn get_and_put_across_two_nodes_and_an_origin_each_arrive_as_one_tree(transport: TransportKind) {
    let mut receiver = Receiver::start(&[]).await;
    let cluster = Cluster::start(transport, 2, &receiver.config("sample_ratio = 0.0")).await;
    let path = key_path(cluster.key_owned_by(1, "secret").await);
    let send = async |method: Method, path: &str, flags: &str| {
        // A value of this length travels in chunks.
        let (body, parent) = ("v".repeat(if method == Method::PUT { 500_000 } else { 0 }), traceparent(flags));
        let mut request = request(method, path, &[("traceparent", parent.as_str()), ("tracestate", "a=1")], body);
        request.headers_mut().append("tracestate", "b=2".parse().unwrap());
        cluster[0].send(request).await
    };

    let seen_by_origin = send(Method::GET, &path, "01").await;
    let spans = receiver.chain(6).await;
    let expected = [
        "a larder.get SERVER",
        "a larder.flight INTERNAL",
        "a larder.peer.get CLIENT",
        "b larder.serve.get SERVER",
        "b larder.flight INTERNAL",
        "b larder.origin.load CLIENT",
    ];
    assert_eq!(outline(&spans), expected);
    assert_eq!(seen_by_origin.text(), format!("00-{TRACE}-{}-01 a=1,b=2", spans[5]["id"].as_str().unwrap()));
    assert!(spans.iter().all(|span| span["state"] == "a=1,b=2"), "{spans:#?}");
    let (get, load) = (&spans[0], &spans[5]);
    assert_eq!((&get["attributes"]["larder.source"], &load["attributes"]["larder.keys"]), (&"peer".into(), &1.into()));
    let nanos = |span: &Value| span["end"].as_u64().unwrap() - span["start"].as_u64().unwrap();
    let skew = get["start"].as_u64().unwrap().abs_diff(load["start"].as_u64().unwrap());
    assert!(0 < nanos(load) && nanos(load) < nanos(get) && u128::from(skew) < TIME_MAX.as_nanos(), "{spans:#?}");
    assert!(!format!("{spans:?}").contains("secret"), "keys are left out by default");

    // The spans of a request that is not sampled would arrive before those of the put.
    for owner in [0, 1] {
        let path = key_path(cluster.key_owned_by(owner, "unsampled").await);
        assert_eq!(send(Method::GET, &path, "00").await.text(), traceparent("00") + " a=1,b=2");
        assert_eq!(send(Method::PUT, &path, "00").await.status, 204, "the origin requires both headers");
    }
    assert_eq!(send(Method::PUT, &path, "01").await.status, 204);
    let expected = [
        "a larder.write SERVER",
        "a larder.peer.write CLIENT",
        "b larder.serve.write SERVER",
        "b larder.origin.write CLIENT",
    ];
    let spans = receiver.next_spans(5).await;
    let (read_back, write): (Vec<_>, Vec<_>) = spans.into_iter().partition(|span| span["name"] == "larder.origin.load");
    let write = into_chain(&write);
    assert_eq!(outline(&write), expected);
    assert_eq!(read_back[0]["parent"], write[2]["id"]);
}

#[tokio::test]
#[ignore = "needs otlp"]
async fn failed_grpc_get_shows_in_spans_and_logs_although_the_receiver_was_busy() {
    let mut receiver = Receiver::start(&["503"]).await;
    let daemon = receiver.standalone_daemon("record_keys = true", &["--log", "info,larder_core=debug"]).await;
    let address = daemon.peer_address.unwrap();
    let (channel, uri) = (Channel::connect(address).await.0, format!("http://{address}").parse().unwrap());
    let mut get = tonic::Request::new(GetRequest { group: GROUP.into(), key: "broken".into(), ..Default::default() });
    get.metadata_mut().insert("traceparent", traceparent("01").parse().unwrap());
    CacheClient::with_origin(channel, uri).get(get).await.unwrap_err();

    let spans = receiver.chain(3).await;
    assert_eq!(spans[0]["attributes"]["larder.key"], "broken");
    assert!(spans[2]["error"].as_str().unwrap().contains("answered 500"), "{spans:#?}");
    assert!(daemon.stderr().contains(&format!("trace_id={TRACE}")), "{}", daemon.stderr());
}

#[tokio::test]
#[ignore = "needs otlp"]
async fn rejected_spans_are_reported_and_the_last_spans_are_sent_at_shutdown() {
    let mut receiver = Receiver::start(&["400"]).await;
    let daemon = receiver.standalone_daemon("sample_ratio = 1.0", &[]).await;
    assert!(daemon.send(get_key("k")).await.text().ends_with("-01"), "the node starts a trace");
    poll_until(TIME_MAX, "a warning", async || daemon.stderr().contains("reason=the receiver answered 400")).await;
    assert!((1..=3).contains(&daemon.metric("larder_spans_dropped_total").await));

    daemon.send(get_key("k")).await;
    daemon.signal(Signal::TERM);
    while receiver.next_span().await["attributes"]["larder.outcome"] != "hit" {}
    assert_eq!(daemon.exit_code().await, Some(0));
}

#[tokio::test]
#[ignore = "needs otlp"]
async fn variables_supply_only_what_a_tracing_table_leaves_unset() {
    let mut receiver = Receiver::start(&[]).await;
    let url = format!("http://127.0.0.1:{}", receiver.port);
    let traced_put = async |config: &str, endpoint: &str, headers: &str| {
        let variables = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint),
            ("OTEL_EXPORTER_OTLP_HEADERS", headers),
            ("OTEL_SERVICE_NAME", "shop"),
            ("OTEL_RESOURCE_ATTRIBUTES", "service.name=other,team=a%2Cb"),
        ];
        let daemon = Daemon::start_with_env(&format!("{FREE_PORTS}[groups.{GROUP}]\n{config}"), &variables).await;
        daemon.send(request(Method::PUT, &key_path("k"), &[("traceparent", traceparent("01").as_str())], "v")).await;
        daemon
    };
    for config in ["", "[tracing]\nca_file = 'missing.pem'"] {
        assert_eq!(traced_put(config, &url, "malformed").await.metric("larder_spans_total").await, 0);
    }
    let all =
        format!("[tracing]\nendpoint = '{url}'\nservice_name = 'larder'\nheaders.authorization = 'Bearer of-spans'");
    for (config, endpoint, headers, service) in [
        ("[tracing]", &url, "Authorization=Bearer%20of-spans", "shop"),
        (all.as_str(), &format!("{url}/wrong"), "Authorization=wrong", "larder"),
    ] {
        let _daemon = traced_put(config, endpoint, headers).await;
        let resource = &receiver.next_span().await["resource"];
        assert_eq!([&resource["service.name"], &resource["team"]], [service, "a,b"]);
    }
}

#[tokio::test]
#[ignore = "needs otlp"]
async fn proxied_request_has_a_span_and_one_for_the_upstream() {
    let mut receiver = Receiver::start(&[]).await;
    let upstream = format!("http://127.0.0.1:{}", receiver.port);
    let node =
        receiver.standalone_daemon("sample_ratio = 0.0", &["--proxy", "127.0.0.1:0", "--upstream", &upstream]).await;
    let request = request(Method::GET, "/page", &[("traceparent", &traceparent("01"))], "");
    larder_testkit::http::client::send_request(node.proxy_address.unwrap(), request).await.unwrap();
    let mut spans = std::collections::HashMap::new();
    while !spans.contains_key("larder.proxy") || !spans.contains_key("larder.upstream") {
        let span = receiver.next_span().await;
        spans.insert(span["name"].as_str().unwrap().to_owned(), span);
    }
    assert_eq!(spans["larder.proxy"]["parent"], CLIENT_SPAN);
    assert_eq!(spans["larder.upstream"]["parent"], spans["larder.proxy"]["id"]);
}
