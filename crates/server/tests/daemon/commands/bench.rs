//! Runs `larder bench` against daemons and checks its requests, report and exit code.

use std::{
    process::{Child, Output, Stdio},
    time::Duration,
};

use larder_testkit::{
    daemon::{Daemon, larder, output_of},
    http::{
        client::{GROUP, get, get_key, within},
        origin::Origin,
    },
    loopback::ReservedPort,
    poll::poll_until,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::{io::AsyncWriteExt, net::TcpListener};

use crate::cluster::{Cluster, TransportKind};

/// A generous timeout for a benchmark to start or finish.
const BENCH_TIMEOUT: Duration = Duration::from_secs(60);

/// A duration so long that the benchmark runs until it is interrupted.
const ENDLESS: &str = "1h";

/// Starts a daemon with a writable group and the gRPC transport.
async fn start_node() -> Daemon {
    start_with_transport("grpc", &format!("[groups.{GROUP}]\n")).await
}

async fn start_with_transport(transport: &str, groups: &str) -> Daemon {
    let listeners = "listen = \"127.0.0.1:0\"\npeer = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\n";
    Daemon::start(&format!("[node]\nname = \"a\"\ntransport = \"{transport}\"\n{listeners}{groups}")).await
}

/// Returns the peer address that the node reports.
async fn peer_address(node: &Daemon) -> String {
    let cluster = node.send(get("/v1/cluster")).await.json();
    let me = cluster["members"].as_array().unwrap().iter().find(|member| member["name"] == cluster["self"]).unwrap();
    me["peer"].as_str().unwrap().to_owned()
}

/// Starts a benchmark with a fixed seed. The group defaults to [`GROUP`].
fn start(args: &[&str]) -> Child {
    let mut command = larder();
    command.args(["bench", "--seed", "1"]).args(args);
    if !args.contains(&"--group") {
        command.args(["--group", GROUP]);
    }
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

async fn wait_for_output(benchmark: Child) -> Output {
    let waiting = tokio::task::spawn_blocking(|| benchmark.wait_with_output().unwrap());
    within(BENCH_TIMEOUT, "the benchmark", waiting).await.unwrap()
}

async fn bench(args: &[&str]) -> Output {
    wait_for_output(start(args)).await
}

/// Asserts the benchmark's exit code and parses its JSON report.
#[track_caller]
fn parse_report(output: &Output, code: i32) -> Value {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert_eq!(output.stdout.iter().filter(|byte| **byte == b'\n').count(), 1, "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Asserts the exit code, the error message on stderr, and an empty stdout.
#[track_caller]
fn assert_fails(output: &Output, code: i32, message: &str) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stderr), format!("larder: {message}\n"));
    assert_eq!(output.stdout, b"");
}

fn url(node: &Daemon) -> String {
    format!("http://{}", node.client_address)
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn closed_loop_report_matches_the_nodes_metrics() {
    let node = start_node().await;
    let args = ["--node", &url(&node), "--keys", "50", "--concurrency", "4", "--duration", "1s", "--json"];
    let report = parse_report(&bench(&args).await, 0);
    let gets = report["gets"].as_u64().unwrap();
    assert!(gets > 50, "{report}");
    assert_eq!((&report["not_found"], &report["found"], &report["failed"]), (&gets.into(), &0.into(), &0.into()));
    assert_eq!(node.metric("larder_gets_total").await, gets);
    let latency =
        ["p50_us", "p90_us", "p99_us", "p999_us", "max_us"].map(|name| report["latency"][name].as_f64().unwrap());
    assert!(latency[0] > 0.0 && latency.is_sorted(), "{report}");
    let (seconds, rate) = (report["seconds"].as_f64().unwrap(), report["gets_per_second"].as_f64().unwrap());
    assert!(seconds >= 1.0 && (rate - gets as f64 / seconds).abs() < 1e-6, "{report}");
}

#[tokio::test]
async fn keys_are_written_only_if_value_size_is_set() {
    let node = start_node().await;
    let args = ["--node", &url(&node), "--keys", "20", "--prefix", "a/b ", "--duration", "100ms", "--json"];
    let report = parse_report(&bench(&args).await, 0);
    assert_eq!(report["not_found"], report["gets"]);
    assert_eq!(node.send(get_key("a/b 0")).await.status, 404);

    let report = parse_report(&bench(&[&args[..], &["--value-size", "1KiB"]].concat()).await, 0);
    assert_eq!((&report["found"], &report["value_size"]), (&report["gets"], &1024.into()));
    for key in ["a/b 0", "a/b 19"] {
        assert_eq!(node.send(get_key(key)).await.body.len(), 1024);
    }
    assert_eq!(node.send(get_key("a/b 20")).await.status, 404);
}

#[tokio::test]
async fn an_open_loop_keeps_its_rate() {
    let node = start_node().await;
    let args = ["--node", &url(&node), "--duration", "500ms", "--rate", "400", "--json"];
    let report = parse_report(&bench(&args).await, 0);
    assert_eq!((&report["gets"], &report["rate"]), (&200.into(), &400.0.into()));
    assert_eq!(node.metric("larder_gets_total").await, 200);
}

/// The origin blocks the only caller. The latency of gets scheduled during that time must include the wait.
#[tokio::test]
async fn open_loop_measures_latency_from_the_scheduled_time() {
    let origin = Origin::start().await;
    let node = start_with_transport("grpc", &origin.group("")).await;
    // The first get takes 1.2 s.
    let keys = ["--keys", "1", "--prefix", "late"];
    let pace = ["--concurrency", "1", "--duration", "1s", "--rate", "100", "--json"];
    let report = parse_report(&bench(&[&["--node", &url(&node)], &keys[..], &pace].concat()).await, 0);
    assert_eq!((&report["gets"], &report["found"]), (&100.into(), &100.into()));
    let latency = |name: &str| report["latency"][name].as_f64().unwrap();
    assert!(latency("p50_us") > 500_000.0 && latency("max_us") > 1_100_000.0, "{report}");
}

#[tokio::test]
async fn runs_ask_for_other_keys_unless_they_share_a_seed() {
    let origin = Origin::start().await;
    let node = start_with_transport("grpc", &origin.group("")).await;
    let one_get = "bench --group g --json --dist uniform --keys 1000000000000 --concurrency 1 --rate 1 --duration 1s";
    let run = async |seed: &[&str]| {
        let mut command = larder();
        command.args(one_get.split(' ')).args(["--node", &url(&node)]).args(seed);
        parse_report(&output_of(command).await, 0)["seed"].to_string()
    };
    let seed = run(&[]).await;
    run(&["--seed", &seed]).await;
    assert_eq!(origin.loads_by_key().len(), 1);
    run(&[]).await;
    assert_eq!(origin.loads_by_key().len(), 2);
}

#[tokio::test]
async fn json_report_has_the_expected_fields() {
    let node = start_node().await;
    let report = parse_report(&bench(&["--node", &url(&node), "--duration", "50ms", "--json"]).await, 0);
    let fields = |object: &Value| object.as_object().unwrap().keys().cloned().collect::<Vec<String>>().join(" ");
    assert_eq!(
        fields(&report),
        "concurrency dist duration_seconds failed failures found gets gets_per_second group interrupted keys latency \
         not_found prefix protocol rate seconds seed target value_size"
    );
    assert_eq!(fields(&report["latency"]), "max_us p50_us p90_us p999_us p99_us");
    for (name, value) in [
        ("target", url(&node).into()),
        ("protocol", "http".into()),
        ("group", GROUP.into()),
        ("keys", 10_000.into()),
        ("prefix", "key:".into()),
        ("dist", "zipf:0.99".into()),
        ("value_size", Value::Null),
        ("concurrency", 64.into()),
        ("rate", Value::Null),
        ("duration_seconds", 0.05.into()),
        ("interrupted", false.into()),
        ("failures", Value::Object(Default::default())),
    ] {
        assert_eq!(report[name], value, "{name}");
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn text_report_has_the_expected_lines() {
    let node = start_node().await;
    let output = bench(&["--node", &url(&node), "--duration", "50ms", "--value-size", "9", "--keys", "5"]).await;
    assert_eq!(
        (output.status.code(), output.stderr.len()),
        (Some(0), 0),
        "no progress bar without a terminal: {output:?}"
    );
    let stdout = String::from_utf8(output.stdout).unwrap();
    let names: Vec<&str> = stdout.lines().map(|line| line.split("  ").next().unwrap()).collect();
    assert_eq!(
        names,
        ["asked", "written", "load", "gets", "found", "not found", "failed", "latency", "seed"],
        "{stdout}"
    );
    let line = |name: &str| stdout.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim();
    assert_eq!(line("asked"), format!("{}, group g, keys key:0 to key:4, zipf:0.99", url(&node)));
    // The elapsed time varies, but must agree with the number of gets and their rate.
    let number = |text: &str| text.trim_end_matches("/s").replace(',', "").parse::<f64>().unwrap();
    let (gets, rate) = line("gets").split_once(", ").unwrap();
    let elapsed = number(gets) / number(rate);
    let load = line("load").strip_prefix("64 callers, for ").and_then(|rest| rest.split_once(" s")).unwrap();
    assert!(elapsed > 0.049 && (number(load.0) - elapsed).abs() < 0.06, "{stdout}");
    assert_eq!((line("not found"), line("failed")), ("0", "0"));
    for percentile in ["p50 ", "p90 ", "p99 ", "p99.9 ", "max "] {
        assert!(line("latency").contains(percentile), "{stdout}");
    }
}

#[tokio::test]
async fn peer_flag_uses_the_peer_protocol() {
    let node = start_node().await;
    let args =
        ["--peer", &peer_address(&node).await, "--keys", "30", "--value-size", "100", "--duration", "200ms", "--json"];
    // `LARDER_NODE` may be set for other commands, and must not conflict with `--peer`.
    let mut command = larder();
    command.env("LARDER_NODE", "http://127.0.0.1:1").arg("bench").args(args).args(["--group", GROUP]);
    let output = output_of(command).await;
    let report = parse_report(&output, 0);
    assert_eq!((&report["found"], &report["protocol"]), (&report["gets"], &"grpc".into()));
    assert_eq!(node.send(get_key("key:29")).await.body.len(), 100);
    // The gets, the puts and the initial probe all count as peer requests.
    let requests = report["gets"].as_u64().unwrap() + 30 + 1;
    assert_eq!(node.metric("larder_server_requests_total").await, requests);
    assert_eq!(node.metric("larder_gets_total").await, 1);
}

#[tokio::test]
async fn peer_mode_sends_each_request_to_the_keys_owner() {
    let cluster = Cluster::start(TransportKind::Grpc, 3, &format!("[groups.{GROUP}]\n")).await;
    // One node owns the first key requested, and the others redirect to it.
    for node in &cluster.nodes {
        let peer = peer_address(node).await;
        let args = ["--peer", &peer, "--keys", "300", "--value-size", "10", "--duration", "100ms", "--json"];
        let report = parse_report(&bench(&args).await, 0);
        assert_eq!((&report["found"], &report["failed"]), (&report["gets"], &0.into()), "{report}");
    }
    for node in &cluster.nodes {
        // Each node received a third of the puts in each of three runs, plus gets. A forwarded request would count as a
        // client get.
        assert!(node.metric("larder_server_requests_total").await > 200);
        assert_eq!(node.metric("larder_gets_total").await, 0);
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn peer_mode_limits_redirects_when_views_differ() {
    // For some keys, a redirects to b and b redirects to c.
    let cluster =
        Cluster::with_member_lists(TransportKind::Grpc, &["ab", "abc", "c"], &format!("[groups.{GROUP}]\n")).await;
    let peer = peer_address(&cluster[0]).await;
    let report =
        parse_report(&bench(&["--peer", &peer, "--dist", "uniform", "--duration", "300ms", "--json"]).await, 1);
    assert!(report["not_found"].as_u64().unwrap() > 0, "{report}");
    assert!(report["failures"]["not-owner"].as_u64().unwrap() > 0, "{report}");
}

#[tokio::test]
async fn unknown_group_is_a_usage_error() {
    let node = start_node().await;
    let named = format!("there is no group \"nope\" at {}; its groups: {GROUP}", url(&node));
    assert_fails(&bench(&["--node", &url(&node), "--group", "nope"]).await, 2, &named);
    let output = bench(&["--peer", &peer_address(&node).await, "--group", "nope"]).await;
    assert_eq!((output.status.code(), output.stdout.len()), (Some(2), 0), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).starts_with("larder: there is no group \"nope\""), "{output:?}");
}

#[tokio::test]
async fn value_size_is_refused_for_a_group_with_an_origin() {
    let message = format!(
        "the group {GROUP:?} has an origin, whose values --value-size could overwrite: omit it, or name a group \
         without an origin"
    );
    for settings in ["write = 'through'", "write = 'behind'", ""] {
        let data = tempfile::tempdir().unwrap();
        let origin = Origin::start().await;
        let node =
            start_with_transport("grpc", &format!("data_dir = {:?}\n{}", data.path(), origin.group(settings))).await;
        let peer = peer_address(&node).await;
        for target in [["--node", &url(&node)], ["--peer", &peer]] {
            let flags = ["--value-size", "10", "--keys", "3", "--duration", "50ms"];
            assert_fails(&bench(&[&target[..], &flags].concat()).await, 2, &message);
        }
        assert_eq!((node.metric("larder_writes_total").await, node.metric("larder_gets_total").await), (0, 0));
    }
}

#[tokio::test]
async fn unreachable_target_exits_with_code_4() {
    let closed_port = ReservedPort::reserve();
    let closed_address = closed_port.address().to_string();
    let refused = "Connection refused (os error 111)";
    assert_fails(
        &bench(&["--node", &closed_address]).await,
        4,
        &format!("could not reach http://{closed_address}: {refused}; start a node there or name another with --node"),
    );
    assert_fails(
        &bench(&["--peer", &closed_address]).await,
        4,
        &format!(
            "could not reach {closed_address}: {refused}; start a node with transport = \"grpc\" there or name another with --peer \
             (one with transport = \"http\" is measured with --node)"
        ),
    );
}

#[tokio::test]
async fn peer_flag_with_a_non_peer_address_explains_the_error() {
    let grpc = start_node().await;
    let (clients, peer) = (grpc.client_address, peer_address(&grpc).await);
    assert_fails(
        &bench(&["--peer", &clients.to_string()]).await,
        1,
        &format!(
            "{clients} is where a node serves clients, and {peer} is where it serves other nodes: measure it with --node \
             http://{clients} or --peer {peer}"
        ),
    );
    let over_http = start_with_transport("http", &format!("[groups.{GROUP}]\n")).await;
    let http = over_http.client_address;
    assert_fails(
        &bench(&["--peer", &http.to_string()]).await,
        1,
        &format!(
            "the node at {http} runs with transport = \"http\", and --peer measures gRPC: measure it with --node \
             http://{http}, or set node.transport = \"grpc\" there"
        ),
    );
    // An unrelated server that sends a banner on every connection.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let other = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            // The client may have disconnected already.
            let _ = stream.write_all(b"SSH-2.0-OpenSSH_9.9\r\n").await;
        }
    });
    let output = bench(&["--peer", &other]).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    let start = "does not speak the peer protocol (";
    let end = "): name a node's node.peer with --peer, and if it uses TLS, a node's certificate with --cert\n";
    assert!(stderr.starts_with(&format!("larder: {other} {start}")) && stderr.ends_with(end), "{stderr}");
}

/// Waits until the node is receiving the benchmark's requests.
async fn wait_for_traffic(node: &Daemon) {
    poll_until(BENCH_TIMEOUT, "the first gets", async || {
        node.metric("larder_server_requests_total").await + node.metric("larder_gets_total").await >= 100
    })
    .await;
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn node_crash_is_reported_as_failed_gets() {
    for by_peer in [false, true] {
        // The benchmark keeps calling these ports after the crash.
        let ports = [ReservedPort::reserve(), ReservedPort::reserve()];
        let (listen, peer) = (ports[0].address(), ports[1].address());
        let listeners = format!("listen = \"{listen}\"\npeer = \"{peer}\"\nadmin = \"127.0.0.1:0\"\n");
        let config = format!("[node]\nname = \"a\"\ntransport = \"grpc\"\n{listeners}[groups.{GROUP}]\n");
        let mut node = Daemon::start(&config).await;
        let target = if by_peer { ["--peer", &peer_address(&node).await] } else { ["--node", &url(&node)] };
        let benchmark = start(&[&target[..], &["--duration", "3s", "--concurrency", "4", "--json"]].concat());
        wait_for_traffic(&node).await;
        node.kill();
        let output = wait_for_output(benchmark).await;
        let report = parse_report(&output, 1);
        assert!(report["not_found"].as_u64().unwrap() >= 90, "{report}");
        assert!(report["failures"]["unreachable"].as_u64().unwrap() > 0, "{report}");
        let (failed, gets) = (report["failed"].as_u64().unwrap(), report["gets"].as_u64().unwrap());
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(message.starts_with(&format!("larder: {failed} of {gets} gets failed: ")), "{message}");
        // The four callers back off after each failure. Otherwise three seconds would yield hundreds of thousands of
        // failures.
        assert!(failed <= 1_200, "{report}");
    }
}

#[tokio::test]
async fn interrupt_prints_a_partial_report() {
    let node = start_node().await;
    let benchmark = start(&["--node", &url(&node), "--duration", ENDLESS, "--json"]);
    wait_for_traffic(&node).await;
    kill_process(Pid::from_child(&benchmark), Signal::INT).unwrap();
    let report = parse_report(&wait_for_output(benchmark).await, 0);
    assert_eq!((&report["interrupted"], &report["duration_seconds"]), (&true.into(), &3600.0.into()));
    assert!(report["gets"].as_u64().unwrap() > 30 && report["seconds"].as_f64().unwrap() < 60.0, "{report}");
}

#[tokio::test]
async fn an_interrupt_before_the_first_get_leaves_nothing_to_report() {
    let node = start_node().await;
    let benchmark = start(&["--node", &url(&node), "--value-size", "1", "--keys", "1000000000"]);
    poll_until(BENCH_TIMEOUT, "the first put", async || node.send(get_key("key:100")).await.status == 200).await;
    kill_process(Pid::from_child(&benchmark), Signal::INT).unwrap();
    assert_fails(&wait_for_output(benchmark).await, 1, "stopped before anything was measured");
}
