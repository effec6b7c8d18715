//! Compares what PostgreSQL spends on a storm of misses with and without `select_many`.

use std::{collections::HashMap, fs, process::Command, time::Duration};

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS},
    servers::postgres::{PostgresServer, psql},
};

use super::{FLAGS, ROUNDS, TICK, cpu_ticks, median};
use crate::{monitoring::run, support::redis_client::RedisClient};

const ROWS: usize = 200_000;
const GETS: usize = 40_000;
const GROUPS: [&str; 2] = ["single", "batched"];

#[tokio::test]
#[ignore = "run by `cargo xtask compare redis`"]
async fn cold_node_loads_rows_for_many_callers() {
    let postgres = PostgresServer::start();
    let url = postgres.url();
    postgres.admin().run(&format!(
        "CREATE TABLE items (id text PRIMARY KEY, body text);
         INSERT INTO items SELECT lpad(id::text, 12, '0'), repeat(md5(id::text), 16) FROM generate_series(0, {ROWS}) id;
         ANALYZE items"
    ));
    let origin = format!("kind = 'postgres'\nurl = '{url}'\nselect = 'SELECT body FROM items WHERE id = $1'\n");
    let config = format!(
        "{FREE_PORTS}[groups.single.origin]\n{origin}[groups.batched.origin]\n{origin}\
         select_many = 'SELECT id, body FROM items WHERE id = ANY($1)'\n[redis]\nprefixes = {GROUPS:?}\n"
    );
    let node = Daemon::start_with_flags(&config, &FLAGS).await;
    let address = node.redis_address.unwrap();

    println!("\n| Callers | statements per row | database's µs per row | without select_many | ratio |");
    println!("|--:|--:|--:|--:|--:|");
    for callers in [256, 32, 1] {
        let mut rounds = Vec::new();
        // The first round opens the connections.
        for _ in 0..=ROUNDS {
            let mut round = Vec::new();
            for group in GROUPS {
                RedisClient::connect(&node).await.assert_replies(&[("FLUSHALL", "+OK")]).await;
                let counts = async || {
                    (node.metric("larder_origin_requests_total").await, node.metric("larder_loads_total").await)
                };
                let (before, backends_before) = (counts().await, Backends::read(&url));
                let gets = GETS.min(callers * 5_000);
                let options =
                    format!("-q -p {} -r {ROWS} -n {gets} -c {callers} GET {group}:__rand_int__", address.port());
                run(Command::new("redis-benchmark").args(options.split(' ')));
                let (after, cpu) = (counts().await, Backends::read(&url).cpu_since(&backends_before));
                let rows = (after.1 - before.1) as f64;
                round.push(((after.0 - before.0) as f64 / rows, cpu.as_secs_f64() * 1e6 / rows));
            }
            rounds.push(round);
        }
        let figure = |of: fn(&[(f64, f64)]) -> f64| median(&rounds[1..], of);
        let (statements, ratio) = (figure(|round| round[1].0), figure(|round| round[1].1 / round[0].1));
        let (batched, single) = (figure(|round| round[1].1), figure(|round| round[0].1));
        println!("| {callers} | {statements:.2} | {batched:.1} | {single:.1} | {ratio:.2} |");
    }
}

/// The CPU ticks of the processes that have run the node's statements, by their ID.
struct Backends(HashMap<String, u32>);

impl Backends {
    fn read(url: &str) -> Self {
        let query =
            "SELECT pid FROM pg_stat_activity WHERE query LIKE 'SELECT %body FROM items%' AND pid <> pg_backend_pid()";
        let read_ticks = |pid: &str| {
            // The node closes idle connections, so a process may have ended.
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
            Some((pid.to_owned(), cpu_ticks(&stat).expect(&stat)))
        };
        Self(psql(url, query).unwrap().lines().filter_map(read_ticks).collect())
    }

    /// Returns the CPU time since `before`, including that of the processes that have started in the meantime.
    fn cpu_since(&self, before: &Self) -> Duration {
        TICK * self.0.iter().map(|(pid, ticks)| ticks - before.0.get(pid).unwrap_or(&0)).sum::<u32>()
    }
}
