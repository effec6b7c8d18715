//! Requests that wait out a write-behind cluster's recovery, and `larder takeover`.

use std::{collections::HashMap, process::Output, time::Duration};

use larder_testkit::{
    daemon::{Daemon, run_larder},
    http::client::{get_key, put_key},
    poll::POLL_INTERVAL,
};
use tokio::time::Instant;

use crate::behind::restarts::{DiscoveryMode, start_with_failing_origin};

/// How long to retry a request before failing the test.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// Puts a key, retrying until the node acknowledges the write.
pub(crate) async fn put_with_retry(node: &Daemon, key: &str, value: &str) {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let response = node.send(put_key(key, value.to_owned())).await;
        match response.status {
            204 => return,
            // The write may or may not have been applied, so retry it.
            503 | 504 if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            _ => panic!("{key}: {response:?}"),
        }
    }
}

/// Gets a key, retrying until the node returns a value.
pub(crate) async fn get_with_retry(node: &Daemon, key: &str) -> String {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let response = node.send(get_key(key)).await;
        if response.status == 200 {
            return response.text().to_owned();
        }
        assert!(Instant::now() < deadline, "{key}: {response:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(crate) async fn run_takeover(node: &Daemon) -> Output {
    run_larder(&["takeover", "--admin", &node.admin_address.to_string()]).await
}

pub(crate) fn has_all(keys: &[String], value: &str) -> impl Fn(&HashMap<String, String>) -> bool {
    let (keys, value) = (keys.to_vec(), value.to_owned());
    move |rows| keys.iter().all(|key| rows.get(key) == Some(&value))
}

#[tokio::test]
async fn takeover_reports_whether_writes_are_lost() {
    let (cluster, _sink, _dir) = start_with_failing_origin(DiscoveryMode::Static, 3).await;
    put_with_retry(&cluster[0], "k", "v").await;
    let output = run_takeover(&cluster[0]).await;
    let message = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && message.lines().count() == 1, "{message}");
    assert!(message.contains("nothing is given up"), "all three are there: {message}");
}
