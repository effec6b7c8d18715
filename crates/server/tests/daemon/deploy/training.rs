//! The load from which `cargo xtask dist --pgo` learns which code is hot: pages, gets and writes on three nodes.
//!
//! The compiler optimizes for size whatever this load never runs, so a new path for requests belongs here.

use std::{fs, net::SocketAddr, process::Command};

use larder_testkit::{
    daemon::larder,
    http::{client::GROUP, origin::Origin},
};

use super::PATIENCE;
use crate::copies::GROUP_WITH_COPIES;
use crate::{
    cluster::{Cluster, TransportKind},
    monitoring::run,
};

const PAGES: usize = 2_000;

/// Asks for random pages, half of them small. `PAGES` stands for their number.
const PAGES_SCRIPT: &str = r#"
request = function()
  local page = math.random(PAGES)
  return wrk.format("GET", "/sized/" .. (page % 2 == 0 and 100 or 5000) .. "/" .. page)
end"#;

const COUNTER_SCRIPT: &str =
    "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('pexpire', KEYS[1], 60000) end return n";

const COMMANDS: [&[&str]; 6] = [
    &["SET", "key:__rand_int__", "a value without a ttl"],
    &["SET", "key:__rand_int__", "a value that expires", "EX", "600"],
    &["GET", "key:__rand_int__"],
    &["INCR", "count:__rand_int__"],
    &["HSET", "hash:__rand_int__", "field", "__rand_int__"],
    &["EVAL", COUNTER_SCRIPT, "1", "limit:__rand_int__"],
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by `cargo xtask dist --pgo`"]
async fn three_nodes_serve_pages_gets_and_writes() {
    let origin = Origin::start().await;
    let proxy =
        format!("[proxy]\nlisten = '127.0.0.1:0'\nupstream = 'http://{}'\ndefault_ttl = '10m'\n", origin.address());
    let groups = format!("{proxy}[groups.pages]\n{GROUP_WITH_COPIES}{}", origin.group(""));
    let cluster = Cluster::with_flags(TransportKind::Grpc, &["abc"; 3], &groups, &["--redis=127.0.0.1:0"]).await;

    request_pages(cluster.nodes[0].proxy_address.unwrap());
    let loads = origin.request_count();
    assert!(loads.abs_diff(PAGES) < PAGES / 10, "{loads} loads, but each page should be loaded once and then cached");
    get_values(cluster.nodes[1].client_address);
    send_commands(cluster.nodes[2].redis_address.unwrap());

    // A node writes its profile when it exits.
    for node in &cluster.nodes {
        node.stop_within(PATIENCE).await;
    }
}

fn request_pages(proxy: SocketAddr) {
    let script = tempfile::NamedTempFile::new().unwrap();
    fs::write(&script, PAGES_SCRIPT.replace("PAGES", &PAGES.to_string())).unwrap();
    let mut wrk = Command::new("wrk");
    let report = run(wrk.args(["-t1", "-c32", "-d10s", "--script"]).arg(script.path()).arg(format!("http://{proxy}")));
    assert!(!report.contains("Non-2xx") && !report.contains("Socket errors"), "{report}");
}

fn get_values(node: SocketAddr) {
    let options = format!("bench --node {node} --group {GROUP} --keys 2000 --dist uniform --duration 8s");
    // The client is the instrumented program too, but its code is not what the profile is for.
    run(larder().args(options.split(' ')).env("LLVM_PROFILE_FILE", "/dev/null"));
}

/// Database 0 keeps a second copy, and database 1 does not.
fn send_commands(node: SocketAddr) {
    for database in [0, 1] {
        for (pipeline, requests) in [(16, 80_000), (1, 10_000)] {
            let options =
                format!("--csv -p {} --dbnum {database} -c 24 -r 20000 -P {pipeline} -n {requests}", node.port());
            for command in COMMANDS {
                run(Command::new("redis-benchmark").args(options.split(' ')).args(command));
            }
        }
    }
}
