//! Checks that the manual, the Prometheus rules and the example deployment match the code, and checks a scrape's
//! format.

use std::{collections::BTreeSet, io::Read, process::Command};

use flate2::read::GzDecoder;
use http::Method;
use larder::http_api::describe_metrics;
use larder_testkit::{
    daemon::{Daemon, larder},
    http::client::{get_key, put_key, request, send_request},
};

use super::{between, read_from_repository, repository_path, rule_names, run};

/// Labels whose values come from the configuration or the build, or are Redis commands or bounds of buckets.
const OPEN_LABELS: [&str; 8] = ["group", "command", "peer", "member", "token", "version", "commit", "le"];

/// Returns the cells of each metric's row in `docs/reference/metrics.md`.
fn documented_metrics() -> Vec<Vec<String>> {
    let page = read_from_repository("docs/reference/metrics.md");
    let rows = page.lines().filter(|line| line.starts_with("| `"));
    rows.map(|row| row.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect()).collect()
}

/// Returns the name in a cell such as `` `larder_gets_total{group}` ``.
fn metric_name(cell: &str) -> &str {
    cell.trim_matches('`').split('{').next().unwrap()
}

#[test]
fn metrics_docs_explain_exactly_the_metrics_of_the_code() {
    let rows = documented_metrics();
    for row in &rows {
        assert!(row.len() == 4 && row.iter().all(|cell| !cell.is_empty()), "{row:?}");
    }
    let documented: BTreeSet<_> = rows.iter().map(|row| (row[0].clone(), row[1].clone())).collect();
    let defined: BTreeSet<_> = describe_metrics().map(|[name, kind, _]| (name, kind)).collect();
    let (missing, surplus) = (&defined - &documented, &documented - &defined);
    assert!(
        missing.is_empty() && surplus.is_empty(),
        "docs/reference/metrics.md lacks {missing:?}; the code lacks {surplus:?}"
    );
    assert_eq!(rows.len(), defined.len(), "a metric has two rows");
}

/// Asserts that `scrape` has every documented metric, and that the manual explains each value of a fixed label.
pub(super) fn assert_scrape_matches_the_docs(scrape: &str) {
    for row in documented_metrics() {
        let name = metric_name(&row[0]);
        let series = if row[1] == "histogram" { format!("{name}_count") } else { name.to_owned() };
        let lines = scrape.lines().filter_map(|line| line.strip_prefix(&series));
        let samples: Vec<&str> = lines.filter(|rest| rest.starts_with(['{', ' '])).collect();
        assert!(!samples.is_empty(), "{name} has no samples");
        for pair in samples.iter().flat_map(|sample| between(sample, "{", "}")).flat_map(|labels| labels.split(',')) {
            let (label, value) = pair.split_once('=').unwrap();
            let is_explained = OPEN_LABELS.contains(&label) || row[2].contains(&value.replace('"', "`"));
            assert!(is_explained, "docs/reference/metrics.md does not explain {pair} of {name}");
        }
    }
}

#[test]
fn every_alert_links_to_its_section_of_the_runbook_and_has_a_rule_test() {
    let [rules, tests, runbook] =
        ["dashboards/alerts.yaml", "dashboards/alerts.test.yaml", "docs/operating/runbook.md"]
            .map(read_from_repository);
    let alerts = rule_names("alert");
    let sections = between(&runbook, "\n## ", "\n").filter(|heading| !matches!(*heading, "Problems" | "Repairs"));
    assert_eq!(sections.collect::<Vec<_>>(), alerts);
    let anchors: Vec<String> = alerts.iter().map(|alert| alert.to_lowercase()).collect();
    assert_eq!(between(&rules, "/docs/operating/runbook.md#", "\n").collect::<Vec<_>>(), anchors);
    let tested: BTreeSet<&str> = between(&tests, "alertname=\"", "\"").collect();
    assert_eq!(tested, alerts.iter().map(String::as_str).collect());
}

#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_the_rules_and_they_fire_after_their_real_durations() {
    for arguments in [
        "check rules --lint-fatal dashboards/alerts.yaml",
        "test rules dashboards/alerts.test.yaml",
        "check config deploy/prometheus.yaml",
    ] {
        run(Command::new("promtool").args(arguments.split(' ')).current_dir(repository_path("")));
    }
}

#[test]
fn example_deployment_has_a_valid_configuration_and_every_file_that_it_mounts() {
    let (deploy, compose) = (repository_path("deploy"), read_from_repository("deploy/compose.yaml"));
    let dir = tempfile::tempdir().unwrap();
    run(larder().args(["check", "--config"]).arg(deploy.join("larder.toml")).env("LARDER_NAME", "a").current_dir(&dir));
    let words = compose.split([' ', '"', '\n']);
    let mounted: Vec<&str> = words.filter_map(|word| Some(word.strip_suffix(":ro")?.split_once(':')?.0)).collect();
    assert!(mounted.len() >= 10, "{mounted:?}");
    for file in mounted {
        assert!(deploy.join(file).is_file(), "{file}");
    }
}

#[tokio::test]
async fn scrape_is_compressed_only_for_a_scraper_that_accepts_gzip() {
    let daemon =
        Daemon::start("[node]\nlisten = '127.0.0.1:0'\npeer = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\n[groups.g]").await;
    assert_eq!(daemon.send(put_key("k", "v")).await.status, 204);
    assert_eq!(daemon.send(get_key("k")).await.status, 200);
    let plain = daemon.get_admin("/metrics").await;
    let accepting = request(Method::GET, "/metrics", &[("accept-encoding", "gzip")], "");
    let compressed = send_request(daemon.admin_address, accepting).await.unwrap();
    assert_eq!((plain.header("content-encoding"), compressed.header("content-encoding")), ("", "gzip"));
    assert_eq!(compressed.header("content-type"), plain.header("content-type"));
    assert!(compressed.body.len() < plain.body.len() / 3, "{} of {}", compressed.body.len(), plain.body.len());

    let mut text = String::new();
    GzDecoder::new(&*compressed.body).read_to_string(&mut text).unwrap();
    let stable = |text: &str| text.lines().filter(|line| !line.starts_with("process_")).collect::<Vec<_>>().join("\n");
    assert_eq!(stable(&text), stable(plain.text()));
    assert!(text.contains("\nlarder_gets_total{group=\"g\"} 1\n"), "{text}");
    assert!(text.contains(concat!(",commit=\"", env!("LARDER_COMMIT"), "\"} 1\n")), "{text}");
}
