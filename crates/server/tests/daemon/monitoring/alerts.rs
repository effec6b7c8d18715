//! A real Prometheus watches three nodes under load for two minutes, while the test causes the fault of each alert.

use std::{collections::BTreeSet, fs, net::SocketAddr, process::Command};

use http::Method;
use larder_testkit::{
    http::client::{put_key, request, send_request},
    servers::Server,
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep},
};

use super::{
    dashboard, files,
    installation::{GROUPS, Installation, issue_certificate},
    prometheus::{PATIENCE, Prometheus, QUERY_INTERVAL},
    rule_names, run,
    workload::{KeyFaults, Workload, fail_upstream},
};
use crate::{
    console::problems::fill,
    support::{
        redis_client::RedisClient,
        sink::{SinkMode, wait_for_metric},
    },
};

#[tokio::test]
#[ignore = "needs promtool, postgres, redis, minutes"]
async fn each_alert_fires_for_its_fault_alone_and_every_panel_has_data() {
    let began = Instant::now();
    let mut cluster = Installation::start().await;
    let clients: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.client_address).collect();
    let workload = Workload::start(&clients, "first");
    let prometheus = Prometheus::start(&cluster.scrape_targets(), cluster.secrets()).await;
    let mut watch =
        AlertWatch { prometheus: &prometheus, silent_at: began, caused: BTreeSet::new(), fired: BTreeSet::new() };

    // The hit ratio needs a past to be compared with.
    prometheus.wait_for("count_over_time(job_group:larder_hit_ratio:rate5m{group='pages'}[1h]) >= 15").await;
    watch.expect_silence(&cluster).await;

    // A latency has no value without a command between two scrapes.
    RedisClient::connect(&cluster.nodes[0]).await.call("PING").await;
    fail_each_group(&cluster, &workload, &mut watch).await;
    misconfigure(&mut cluster, &mut watch).await;
    assert_counts_agree(&cluster, &prometheus, workload.stop().await).await;
    check_scrape(&cluster).await;

    let workload = Workload::start(&clients[..2], "second");
    lose_a_node(&mut cluster, &mut watch).await;
    prometheus.wait_for("time() - min(min_over_time(timestamp(up)[1h:1s])) >= 120").await;
    workload.stop().await;
    watch.expect_silence(&cluster).await;
    remove_two_lost_nodes(&mut cluster, &mut watch).await;
    // This comes last, because a full group evicts again whenever the members change.
    fill(&cluster.nodes[0], "kept").await;
    watch.expect_firing(&cluster, &["LarderValuesEvicted kept"]).await;

    assert_eq!(watch.fired, rule_names("alert").into_iter().collect(), "an alert has no fault in this test");
    for name in rule_names("record") {
        assert!(!prometheus.query_range(&name, began.elapsed()).await.is_empty(), "{name} recorded nothing");
    }
    dashboard::assert_every_query_has_data(&prometheus, &GROUPS, began.elapsed()).await;
}

/// Causes a different fault in each group and in the proxy. They can overlap, because the alerts name their groups.
async fn fail_each_group(cluster: &Installation, workload: &Workload, watch: &mut AlertWatch<'_>) {
    cluster.sink.set_mode(SinkMode::Hanging);
    cluster.scarce_origin.hold();
    workload.set_faults(KeyFaults { scan_pages: true, broken_users: true, scan_reports: true });
    let alerts = [
        "LarderHitRatioDropped pages",
        "LarderHitRatioDropped reports",
        "LarderHitRatioDropped users",
        "LarderOriginBudgetExhausted reports",
        "LarderOriginErrors users",
        "LarderRequestsFailing reports",
        "LarderRequestsFailing users",
        "LarderUpstreamErrors larder",
        "LarderWriteBehindLagging g",
    ];
    tokio::select! {
        () = watch.expect_firing(cluster, &alerts) => {}
        never = fail_upstream(cluster.nodes[0].proxy_address.unwrap()) => never,
    }
    workload.set_faults(KeyFaults::default());
    cluster.scarce_origin.release();
    cluster.sink.set_mode(SinkMode::Failing);
    cluster.redis.pause();
    cluster.postgres.admin().run("ALTER PUBLICATION larder DROP TABLE t");
    let alerts = [
        "LarderChangeFeedDown sessions",
        "LarderFlushesFailing g",
        "LarderOriginErrors g",
        "LarderQueryNotFollowed rows",
    ];
    watch.expect_firing(cluster, &alerts).await;
    cluster.postgres.admin().run("ALTER PUBLICATION larder ADD TABLE t");
    cluster.redis.resume();
    cluster.sink.set_mode(SinkMode::Healthy);
    watch.expect_silence(cluster).await;
}

/// Causes the faults that an operator or a client brings about.
async fn misconfigure(cluster: &mut Installation, watch: &mut AlertWatch<'_>) {
    assert_eq!(cluster.nodes[0].send(put_key("poison", "x")).await.status, 204);
    issue_certificate(cluster.secrets(), "3d");
    cluster.set_members(2, "ac").await;
    cluster.nodes[2].rewrite_config("no configuration");
    assert_eq!(cluster.nodes[2].post_admin("/v1/reload").await.status, 400);
    let alerts = [
        "LarderCertificateExpiring a",
        "LarderCertificateExpiring b",
        "LarderCertificateExpiring c",
        // A node holds no copies for one that it does not list.
        "LarderCopiesMissing kept",
        "LarderDeadLetters g",
        "LarderReloadFailed c",
        "LarderSplitViews larder",
    ];
    watch.expect_firing(cluster, &alerts).await;

    cluster.set_members(2, "abc").await;
    issue_certificate(cluster.secrets(), "1y");
    for node in cluster.nodes.iter() {
        for letter in node.get_admin("/v1/dead-letters").await.json()["dead_letters"].as_array().unwrap() {
            let drop = request(Method::DELETE, &format!("/v1/dead-letters/{}", letter["id"]), &[], "");
            assert_eq!(send_request(node.admin_address, drop).await.unwrap().status, 204);
        }
    }
    watch.expect_silence(cluster).await;
}

/// Lets node `c` hang in a drain, then kills and restarts it.
async fn lose_a_node(cluster: &mut Installation, watch: &mut AlertWatch<'_>) {
    // An upload that never ends holds up the drain. The interim response shows that the node is reading it.
    let mut upload = TcpStream::connect(cluster.nodes[2].client_address).await.unwrap();
    let head = "PUT /v1/groups/g/keys/k HTTP/1.1\r\nHost: localhost\r\nLarder-Timeout-Ms: 60000\r\n\
                Content-Length: 9\r\n\
                Expect: 100-continue\r\n\r\n";
    upload.write_all(head.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    upload.read_exact(&mut status).await.unwrap();
    assert_eq!(str::from_utf8(&status), Ok("HTTP/1.1 100"));
    assert_eq!(cluster.nodes[2].post_admin("/v1/drain").await.status, 202);
    // A draining node closes its peer port, and a static list keeps it as a member.
    watch.expect_firing(cluster, &["LarderNodeNotReady c", "LarderNodeUnreachable c"]).await;

    cluster.nodes[2].kill();
    watch.expect_firing(cluster, &["LarderNodeDown c"]).await;
    cluster.nodes.restart(2).await;
    watch.expect_silence(cluster).await;
}

/// Leaves node `a` with slots whose unflushed writes may be only on the other two, and whose copies are gone.
async fn remove_two_lost_nodes(cluster: &mut Installation, watch: &mut AlertWatch<'_>) {
    // An empty group has nothing to lose.
    for key in 0..32 {
        let put = request(Method::PUT, &format!("/v1/groups/kept/keys/{key}"), &[], "v");
        assert_eq!(cluster.nodes[0].send(put).await.status, 204);
    }
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    cluster.set_members(0, "a").await;
    let alerts = [
        "LarderCopiesMissing kept",
        "LarderNodeDown b",
        "LarderNodeDown c",
        "LarderRecoveryWaiting a",
        "LarderValuesLost kept",
    ];
    watch.expect_firing(cluster, &alerts).await;
}

/// Asserts that Prometheus has counted what the clients sent and the origins received, once the load has stopped.
async fn assert_counts_agree(cluster: &Installation, prometheus: &Prometheus, gets: u64) {
    prometheus.wait_for(&format!("sum(larder_gets_total{{group!='site'}}) == {gets}")).await;
    let by_node = |name: &str| format!("sum by (instance, group) (larder_{name}_total)");
    let [all, hits, stale, misses] = ["gets", "hits", "stale_hits", "misses"].map(by_node);
    let agreeing = prometheus.query(&format!("{all} == {hits} + {stale} + {misses}")).await;
    assert_eq!(agreeing.len(), cluster.nodes.len() * GROUPS.len(), "{agreeing:?}");

    for node in cluster.nodes.iter() {
        wait_for_metric(node, "larder_write_behind_pending", 0).await;
        wait_for_metric(node, "larder_origin_in_flight", 0).await;
    }
    for (groups, received) in [
        ("pages|users", cluster.origin.request_count()),
        ("reports", cluster.scarce_origin.request_count()),
        ("g", cluster.sink.writes()),
    ] {
        assert!(received > 0, "{groups}");
        prometheus.wait_for(&format!("sum(larder_origin_requests_total{{group=~'{groups}'}}) == {received}")).await;
    }
}

/// Checks a scrape that has every metric against the manual and Prometheus's linter.
async fn check_scrape(cluster: &Installation) {
    let as_text = request(Method::GET, "/metrics", &[("accept", "text/plain")], "");
    let scrape = send_request(cluster.nodes[0].admin_address, as_text).await.unwrap();
    files::assert_scrape_matches_the_docs(scrape.text());
    let path = cluster.nodes[0].file("metrics.txt");
    fs::write(&path, &scrape.body).unwrap();
    run(Command::new("promtool").args(["check", "metrics"]).stdin(fs::File::open(path).unwrap()));
}

/// Accounts for every alert that ever fires. An alert is written as its name and its subject, such as its group.
struct AlertWatch<'a> {
    prometheus: &'a Prometheus,
    /// When no alert was last pending or firing.
    silent_at: Instant,
    /// The alerts whose faults have been caused since then.
    caused: BTreeSet<String>,
    /// The names of all alerts that fired as expected.
    fired: BTreeSet<String>,
}

impl AlertWatch<'_> {
    /// Waits until each of `alerts` has fired. They need not overlap: one late scrape makes an alert start over.
    async fn expect_firing(&mut self, cluster: &Installation, alerts: &[&str]) {
        self.caused.extend(alerts.iter().map(ToString::to_string));
        let deadline = Instant::now() + PATIENCE;
        loop {
            let missing = &self.caused - &self.check_fired(cluster).await;
            if missing.is_empty() {
                break;
            }
            assert!(Instant::now() < deadline, "{missing:?} did not fire");
            sleep(QUERY_INTERVAL).await;
        }
        self.fired.extend(alerts.iter().map(|alert| alert.split(' ').next().unwrap().to_owned()));
        self.check_rules().await;
    }

    /// Waits until no alert is pending or firing. From then on, none may fire without a new fault.
    async fn expect_silence(&mut self, cluster: &Installation) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let (active, now) = (self.alerts("ALERTS").await, Instant::now());
            self.check_fired(cluster).await;
            if active.is_empty() {
                self.silent_at = now;
                return self.caused.clear();
            }
            assert!(now < deadline, "{active:?} did not end");
            sleep(QUERY_INTERVAL).await;
        }
    }

    /// Returns the alerts that have fired since the last silence, and asserts that each had its fault.
    async fn check_fired(&self, cluster: &Installation) -> BTreeSet<String> {
        let period_ms = self.silent_at.elapsed().as_millis().max(1);
        let fired = self.alerts(&format!("max_over_time(ALERTS{{alertstate='firing'}}[{period_ms}ms])")).await;
        for alert in fired.difference(&self.caused) {
            // A starved machine can stall a node until its peers or Prometheus give up on it. The alert is then right.
            let is_right = match alert.split_once(' ') {
                Some(("LarderNodeUnreachable", member)) => cluster.has_logged_unreachable(member),
                Some(("LarderNodeDown", node)) => {
                    let timeouts = format!("max_over_time(scrape_duration_seconds{{instance='{node}'}}[1h]) >= 1");
                    !self.prometheus.query(&timeouts).await.is_empty()
                }
                // Gets that a stand-in answers are no hits.
                Some(("LarderHitRatioDropped", _)) => self.caused.contains("LarderNodeUnreachable c"),
                // Writes also fail while their owner is away or in dispute.
                Some(("LarderRequestsFailing", "g")) => {
                    ["LarderNodeUnreachable c", "LarderSplitViews larder"].iter().any(|it| self.caused.contains(*it))
                }
                _ => false,
            };
            assert!(is_right, "{alert} fired without a fault");
        }
        fired
    }

    /// Asserts that every rule evaluates, and that the summary of each active alert names its subject.
    async fn check_rules(&self) {
        for rule in self.prometheus.rules().await {
            assert_ne!(rule["health"], "err", "{rule}");
            for alert in rule["alerts"].as_array().into_iter().flatten() {
                let (summary, name) = (alert["annotations"]["summary"].as_str().unwrap(), subject(&alert["labels"]));
                assert!(summary.split([' ', '.']).any(|word| word == name), "`{summary}` does not name {name}");
            }
        }
    }

    async fn alerts(&self, expression: &str) -> BTreeSet<String> {
        let series = self.prometheus.query(expression).await;
        let describe = |labels: &Value| format!("{} {}", labels["alertname"].as_str().unwrap(), subject(labels));
        series.iter().map(|series| describe(&series["metric"])).collect()
    }
}

/// Returns the most specific label of an alert.
fn subject(labels: &Value) -> &str {
    ["group", "member", "instance", "job"].into_iter().find_map(|label| labels[label].as_str()).unwrap()
}
