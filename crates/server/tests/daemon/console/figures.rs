//! Sends a known mix through each port of a cluster, and compares what operators see with the clients' own counts.

use larder_testkit::http::{client::get, origin::Origin};

use super::*;
use crate::{
    gossip::start_three_nodes,
    support::redis_client::{REDIS_PORT, RedisClient},
};

/// The groups of the Redis port, the key API and the proxy, in the order of the overview, each with its hottest key.
const GROUPS: [(&str, &str); 3] = [("db0", "session"), (GROUP, "user"), ("pages", "localhost/says/max-age=600/")];

/// A rate covers a few seconds, which may begin in the middle of a round of requests.
const TOLERANCE: f64 = 0.02;

#[derive(Clone, Copy, Default, Debug)]
struct Tally {
    gets: u64,
    hits: u64,
    writes: u64,
    errors: u64,
}

impl Tally {
    fn add_get(&mut self, response: &HttpResponse) {
        self.gets += 1;
        self.hits += u64::from(response.header("cache-status").contains("; hit"));
        self.errors += u64::from(response.status >= 500);
    }

    fn hit_ratio(self) -> f64 {
        self.hits as f64 / self.gets as f64
    }

    fn agrees_with(self, totals: &Value) -> bool {
        let figure = |name: &str| totals[name].as_f64().unwrap_or(f64::NAN);
        is_near(figure("hit_ratio"), self.hit_ratio())
            && is_near(figure("error_ratio"), self.errors as f64 / (self.gets + self.writes) as f64)
            && is_near(figure("writes_per_second") / figure("gets_per_second"), self.writes as f64 / self.gets as f64)
            && figure("p99_seconds") > 0.0
    }
}

fn is_near(shown: f64, counted: f64) -> bool {
    (shown - counted).abs() < TOLERANCE
}

/// Six commands, of which one fails.
const COMMANDS: [(&str, &str); 6] = [
    ("SET session abc", "+OK"),
    ("GET session", "abc"),
    ("GET session", "abc"),
    ("GETEX session", "abc"),
    ("GETEX gone", "$-1"),
    ("SELECT 99", "-ERR"),
];

async fn send_round(node: &Daemon, [redis, keys, pages]: &mut [Tally; 3]) {
    RedisClient::connect(node).await.assert_replies(&COMMANDS).await;
    redis.gets += 4;
    redis.hits += 3;
    redis.writes += 1;

    let mut client = Connection::open(node.client_address).await.unwrap();
    assert_eq!(client.send(put_key("user", "abc")).await.unwrap().status, 204);
    keys.writes += 1;
    for key in ["user", "user", "gone"] {
        keys.add_get(&client.send(get_key(key)).await.unwrap());
    }

    let mut browser = Connection::open(node.proxy_address.unwrap()).await.unwrap();
    for path in ["/says/max-age=600/", "/says/max-age=600/", "/says/private/", "/plain", "/broken"] {
        pages.add_get(&browser.send(get(path)).await.unwrap());
    }
}

async fn printed(command: &str, flag: &str, address: std::net::SocketAddr) -> String {
    String::from_utf8(run_larder(&[command, flag, &address.to_string()]).await.stdout).unwrap()
}

/// Returns a number from the first row about `group`, or NaN.
fn cell(table: &str, group: &str, column: usize) -> f64 {
    let mut rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let row = rows.find(|row| row.first() == Some(&group));
    row.and_then(|row| row.get(column)?.trim_end_matches('%').parse().ok()).unwrap_or(f64::NAN)
}

async fn console_agrees(node: &Daemon, tallies: [Tally; 3]) -> bool {
    let overview = node.get_admin("/v1/overview").await.json();
    let number = |pointer: &str| overview.pointer(pointer).and_then(Value::as_f64).unwrap_or(f64::NAN);
    let groups_agree = (0..GROUPS.len()).all(|index| {
        let (group, key) = (&overview["groups"][index], GROUPS[index].1);
        tallies[index].agrees_with(&group["totals"])
            && is_near(number(&format!("/groups/{index}/curve/1/hit_ratio")), tallies[index].hit_ratio())
            && group["hot_keys"][0]["key"] == key
            && group["largest"][0]["key"] == key
    });
    // A round has 15 requests. One command fails, and one page in five for each of three reasons.
    groups_agree
        && is_near(number("/totals/error_ratio"), 2.0 / 15.0)
        && is_near(number("/redis/errors_per_second") / number("/redis/commands_per_second"), 1.0 / 6.0)
        && (0..3).all(|rank| is_near(number(&format!("/groups/2/misses/{rank}/share")), 0.2))
}

async fn top_agrees(node: &Daemon, tallies: [Tally; 3]) -> bool {
    let top = printed("top", "--admin", node.admin_address).await;
    let agrees = |((group, key), tally): ((&str, &str), Tally)| {
        top.contains(key) && is_near(cell(&top, group, 2) / 100.0, tally.hit_ratio())
    };
    GROUPS.into_iter().zip(tallies).all(agrees)
}

#[tokio::test]
async fn console_top_status_and_metrics_count_what_the_clients_of_each_port_saw() {
    let site = Origin::start().await;
    let proxy = format!("[proxy]\nlisten = '127.0.0.1:0'\nupstream = '{}'\n", site.url());
    let nodes = start_three_nodes(&format!(
        "{proxy}{REDIS_PORT}groups = ['db0']\n[groups.db0]\nsharded = true\n[groups.{GROUP}]"
    ))
    .await;
    let mut tallies = [Tally::default(); 3];
    let mut rounds = 0;
    wait_until("the console and top to agree with the clients", async || {
        for node in &nodes {
            send_round(node, &mut tallies).await;
            rounds += 1;
        }
        console_agrees(&nodes[0], tallies).await && top_agrees(&nodes[0], tallies).await
    })
    .await;

    // The counters cover the whole run, so they agree exactly.
    let mut scrapes = Vec::new();
    let mut statuses = Vec::new();
    for node in &nodes {
        scrapes.push(node.get_admin("/metrics").await);
        statuses.push(printed("status", "--node", node.client_address).await);
    }
    let metric = |sample: &str| scrapes.iter().map(|scrape| scrape.sample(sample) as u64).sum::<u64>();
    for ((group, _), Tally { gets, hits, writes, errors }) in GROUPS.into_iter().zip(tallies) {
        let of_group = |name| metric(&format!("larder_{name}_total{{group=\"{group}\"}}"));
        assert_eq!(["gets", "cluster_hits", "client_writes"].map(of_group), [gets, hits, writes], "{group}");
        let column = |column| statuses.iter().map(|status| cell(status, group, column) as u64).sum::<u64>();
        assert_eq!([1, 11, 12].map(column), [gets, writes, errors], "{group} in {statuses:#?}");
    }
    assert_eq!(metric("larder_proxy_request_duration_seconds_count{cache=\"hit\"}"), tallies[2].hits);
    assert_eq!(metric("larder_loads_total{group=\"pages\",source=\"origin\"}"), site.request_count() as u64);
    assert_eq!(metric("larder_redis_command_duration_seconds_count"), 6 * rounds);
    let per_node = rounds / 3;
    assert!(
        statuses[0].contains(&format!("Redis commands: {}, error replies: {per_node},", 6 * per_node)),
        "{statuses:#?}"
    );
}

#[tokio::test]
async fn unsharded_group_shows_the_capacity_of_one_node_and_its_evictions() {
    let nodes =
        start_three_nodes(&format!("[groups.{GROUP}]\nsharded = false\ncapacity = '1MiB'\nmax_value = '128KiB'")).await;
    let mut number = 0;
    wait_until("evictions", async || {
        number += 1;
        nodes[0].send(put_key(number.to_string(), vec![0; 100_000])).await;
        let totals = &nodes[0].get_admin("/v1/overview").await.json()["totals"];
        totals["capacity_bytes"] == 1 << 20 && totals["evictions_per_second"].as_f64() > Some(0.0)
    })
    .await;
}
