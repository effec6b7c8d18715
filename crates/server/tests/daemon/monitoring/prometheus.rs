//! Runs a real Prometheus with the repository's rules, and queries its API.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use larder::setup::{Clock, SystemClock};
use larder_testkit::{
    http::client::{get, send_request},
    loopback::ReservedPort,
    poll::poll_every,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::read_from_repository;

/// The rules' time passes this many times faster. The longest scrape interval that they support, 30 s, becomes 1 s.
const SPEEDUP: u32 = 30;

/// Far longer than any wait takes on a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(90);

/// Prometheus learns something new once a second.
pub(super) const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// A running Prometheus, killed on drop. Its log is printed if the test fails.
pub(super) struct Prometheus {
    port: ReservedPort,
    child: Child,
    dir: TempDir,
}

impl Prometheus {
    /// Starts to scrape the named admin addresses over TLS, with `ca.pem` and `prometheus.token` in `secrets`.
    pub(super) async fn start(targets: &[(&str, SocketAddr)], secrets: &Path) -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), ReservedPort::reserve());
        let target = |(name, address)| json!({ "targets": [address], "labels": { "instance": name } });
        // JSON is also YAML.
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": ["alerts.yaml"],
            "scrape_configs": [{
                "job_name": "larder",
                "scheme": "https",
                "tls_config": { "ca_file": secrets.join("ca.pem") },
                "authorization": { "credentials_file": secrets.join("prometheus.token") },
                "static_configs": targets.iter().copied().map(target).collect::<Vec<_>>(),
            }],
        });
        fs::write(dir.path().join("prometheus.yaml"), config.to_string()).unwrap();
        fs::write(dir.path().join("alerts.yaml"), sped_up(&read_from_repository("dashboards/alerts.yaml"))).unwrap();
        let child = Command::new("prometheus")
            .args(["--config.file=prometheus.yaml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={}", port.address()))
            .current_dir(&dir)
            .stdin(Stdio::null())
            .stderr(File::create(dir.path().join("log")).unwrap())
            .spawn()
            .expect("install Debian's prometheus");
        let prometheus = Self { port, child, dir };
        poll_every(QUERY_INTERVAL, PATIENCE, "the start of Prometheus", async || {
            send_request(prometheus.port.address(), get("/-/ready")).await.is_ok_and(|it| it.status == 200)
        })
        .await;
        prometheus
    }

    /// Returns the series of an instant query.
    pub(super) async fn query(&self, expression: &str) -> Vec<Value> {
        self.api("query", &[("query", expression)]).await["result"].as_array().unwrap().clone()
    }

    /// Returns the series of a query over the last `period`.
    pub(super) async fn query_range(&self, expression: &str, period: Duration) -> Vec<Value> {
        let now = SystemClock.wall_ms() / 1_000;
        let (start, end) = ((now - period.as_secs()).to_string(), now.to_string());
        let parameters = [("query", expression), ("start", &start), ("end", &end), ("step", "3")];
        self.api("query_range", &parameters).await["result"].as_array().unwrap().clone()
    }

    /// Waits until an instant query returns a series.
    pub(super) async fn wait_for(&self, expression: &str) {
        poll_every(QUERY_INTERVAL, PATIENCE, expression, async || !self.query(expression).await.is_empty()).await;
    }

    pub(super) async fn label_values(&self, label: &str, selector: &str) -> Vec<String> {
        serde_json::from_value(self.api(&format!("label/{label}/values"), &[("match[]", selector)]).await).unwrap()
    }

    /// Returns the state of every rule, with the pending and firing alerts of each alerting rule.
    pub(super) async fn rules(&self) -> Vec<Value> {
        let groups = self.api("rules", &[]).await["groups"].take();
        groups.as_array().unwrap().iter().flat_map(|group| group["rules"].as_array().unwrap().clone()).collect()
    }

    async fn api(&self, path: &str, parameters: &[(&str, &str)]) -> Value {
        let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let query: String =
            parameters.iter().map(|(name, value)| format!("{}={}&", encode(name), encode(value))).collect();
        let response = send_request(self.port.address(), get(&format!("/api/v1/{path}?{query}"))).await.unwrap();
        assert_eq!(response.status, 200, "{parameters:?}: {}", response.text());
        response.json()["data"].take()
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // Neither can fail in a way that leaves a process behind.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("── Prometheus said ──\n{}", fs::read_to_string(self.dir.path().join("log")).unwrap());
        }
    }
}

/// Divides each window, offset and `for` by [`SPEEDUP`], and each threshold that is written as minutes times 60.
fn sped_up(rules: &str) -> String {
    let mut rules = rules.replace(" * 60\n", &format!(" * {}\n", 60 / SPEEDUP));
    for minutes in 1..=60 {
        let real = if minutes == 60 { "1h".to_owned() } else { format!("{minutes}m") };
        for before in ["[", "offset ", "for: "] {
            rules = rules.replace(&format!("{before}{real}"), &format!("{before}{}s", minutes * 60 / SPEEDUP));
        }
    }
    rules
}
