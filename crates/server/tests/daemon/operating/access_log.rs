//! The access log of a running daemon.

use http::Method;
use larder_testkit::{
    daemon::{Daemon, FREE_PORTS},
    http::client::{get_key, put_key, request},
};
use serde_json::Value;

#[tokio::test]
async fn access_log_follows_reloads_and_holds_no_token() {
    let config = |settings: &str| format!("{FREE_PORTS}{settings}\n[groups.g]");
    let node = Daemon::start_with_flags(&config("access_log = true"), &["--log-format", "json"]).await;
    node.send(request(Method::DELETE, "/v1/locks/a?token=hunter2", &[("authorization", "Bearer hunter2")], "")).await;
    for settings in ["", "access_log = true\naccess_log_threshold = '1h'", "access_log = true"] {
        node.rewrite_config(&config(settings));
        assert_eq!(node.post_admin("/v1/reload").await.status, 200);
        node.send(put_key("a\nb", "value")).await;
    }
    node.send(get_key("a\nb")).await;

    let log = node.stderr();
    assert!(!log.contains("hunter2"), "{log}");
    let lines = log.lines().filter(|line| line.contains("larder::access"));
    let lines: Vec<Value> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.iter().map(|line| line["method"].as_str().unwrap()).eq(["DELETE", "PUT", "GET"]), "{log}");
    let get = &lines[2];
    assert!(get["path"] == "/v1/groups/g/keys/a%0Ab" && get["status"] == 200 && get["bytes"] == 5, "{get}");
    assert!(get["client"].as_str().unwrap().starts_with("127.") && get["cache"].as_str().unwrap().contains("hit"));
}
