//! `/openapi.json`, and whether a daemon behaves as it says.

use std::{fs, process::Command};

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, output_of},
    http::client::get,
};

const KEY_PATH: &str = "/v1/groups/{group}/keys/{key}";
const TOKEN: &str = "the-secret-of-schemathesis";

async fn daemon_with_token() -> Daemon {
    let token = format!("[[security.tokens]]\nname = 'all'\ntoken = '{TOKEN}'\nmay = ['read', 'write', 'lock']");
    // Only the proxy's group accepts every kind of invalidation. No request goes to the proxy's port.
    let proxy = "[groups.default]\n[proxy]\nlisten = '127.0.0.1:0'\nupstream = 'http://127.0.0.1:1'\ngroup = 'default'";
    Daemon::start_with_flags(&format!("{FREE_PORTS}{proxy}\n{token}"), &["--first-start"]).await
}

#[tokio::test]
async fn description_needs_no_token() {
    assert_eq!(daemon_with_token().await.send(get("/openapi.json")).await.json()["openapi"], "3.1.0");
}

#[tokio::test]
#[ignore = "run by `cargo xtask suites openapi`"]
async fn schemathesis_finds_no_disagreement() {
    // OpenAPI can't say that these headers exclude each other, so each run leaves out one side.
    check_without(["Larder-Fill", "Idempotency-Key"], &[]).await;
    // A DELETE that reports a failed fill leaves the value.
    check_without(["If-Match", "If-None-Match"], &["--include-path", KEY_PATH, "--exclude-checks", "use_after_free"])
        .await;
}

async fn check_without(headers: [&str; 2], options: &[&str]) {
    let (daemon, dir) = (daemon_with_token().await, tempfile::tempdir().unwrap());
    let served = daemon.send(get("/openapi.json")).await.json();
    let mut document = served.clone();
    let lists = ["/parameters", "/put/parameters", "/delete/parameters"].map(|list| (KEY_PATH, list));
    for (path, list) in lists.into_iter().chain([("/v1/locks/{name}", "/parameters")]) {
        document["paths"][path].pointer_mut(list).unwrap().as_array_mut().unwrap().retain(|parameter| {
            let parameter = parameter["$ref"].as_str().map_or(parameter, |link| served.pointer(&link[1..]).unwrap());
            // schemathesis.toml sets the timeout on these paths.
            headers.iter().chain(&["Larder-Timeout-Ms"]).all(|name| parameter["name"] != *name)
        });
    }
    fs::write(dir.path().join("openapi.json"), document.to_string()).unwrap();
    fs::write(dir.path().join("schemathesis.toml"), include_str!("schemathesis.toml")).unwrap();
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/schemathesis/bin/schemathesis"));
    command.args(["run", "openapi.json", "--url", &format!("http://{}", daemon.client_address)]).current_dir(&dir);
    command.args(["--header", &format!("Authorization: Bearer {TOKEN}")]).args(options);
    let output = output_of(command).await;
    println!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
