//! Writes at random to the tables of followed queries, and compares every get after `sync` with the direct query.

mod shapes;

use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use larder::{
    TestCluster,
    origin::{Explanation, PostgresConfig, PostgresOrigin, SqlFormat},
    untyped::Group,
};
use larder_testkit::{poll::poll_until, servers::postgres::PostgresServer};
use serde_json::Value as Json;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use self::shapes::{QUERIES, SCHEMA, TABLES};

const NESTED_LOOPS: &str = "ALTER ROLE reader SET enable_hashjoin = off; ALTER ROLE reader SET enable_mergejoin = off";
const HASH_JOINS: &str = "ALTER ROLE reader SET enable_nestloop = off; ALTER ROLE reader SET enable_seqscan = off";
const MERGE_JOINS: &str = "ALTER ROLE reader SET enable_nestloop = off; ALTER ROLE reader SET enable_hashjoin = off";
const NO_OLD_VALUES: &str = "ALTER TABLE a REPLICA IDENTITY DEFAULT; ALTER TABLE b REPLICA IDENTITY DEFAULT";

const LONG_ROUNDS: usize = 80;

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn gets_after_sync_equal_the_direct_query() {
    run(0, "", 20).await;
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine, minutes"]
async fn many_rounds_with_nested_loops() {
    run(1, NESTED_LOOPS, LONG_ROUNDS).await;
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine, minutes"]
async fn many_rounds_with_hash_joins() {
    run(2, HASH_JOINS, LONG_ROUNDS).await;
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine, minutes"]
async fn many_rounds_with_merge_joins() {
    run(3, MERGE_JOINS, LONG_ROUNDS).await;
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine, minutes"]
async fn many_rounds_without_old_values() {
    run(4, NO_OLD_VALUES, LONG_ROUNDS).await;
}

async fn run(seed: u64, variant: &str, rounds: usize) {
    let (server, mut rng) = (PostgresServer::start_logical(), Rng::with_seed(seed));
    let (admin, url) = (server.admin(), server.url().replace("user=larder", "user=reader"));
    admin.run(SCHEMA);
    for table in TABLES {
        admin.run(&Vec::from_iter((1..=6).map(|id| insert(table, id, &mut rng))).join(";"));
    }
    let mut explanations = Vec::new();
    for query in QUERIES {
        explanations.push(origin(&url, query).explain().await.unwrap_or_else(|error| panic!("{query}: {error}")));
    }
    admin.run(&Explanation::setup_sql(&explanations));
    admin.run(variant);

    let nodes = TestCluster::new().start_nodes::<2>().await.unwrap();
    let mut groups = Vec::new();
    for (number, query) in QUERIES.into_iter().enumerate() {
        let pair = nodes.each_ref().map(|node| node.group(format!("q{number}"), origin(&url, query)).open().unwrap());
        for group in &pair {
            poll_until(Duration::from_secs(60), query, async || group.core().following().unwrap().is_followed).await;
        }
        groups.push(pair);
    }
    let (direct, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    tokio::spawn(connection);
    let (mut gets, mut hits) = (0, 0);
    for round in 0..rounds {
        let writes = Vec::from_iter((0..rng.usize(1..=6)).map(|_| write(&mut rng))).join(";\n");
        let mode = if rng.bool() { "on" } else { "off" };
        admin.run(&format!("BEGIN; SET LOCAL synchronous_commit = {mode}; {writes}; COMMIT"));
        let context = format!("seed {seed}, round {round}, after\n{writes}");
        let checks = groups
            .iter()
            .zip(QUERIES)
            .map(|(pair, query)| compare(query, [&pair[rng.usize(..2)], &pair[rng.usize(..2)]], &direct, &context));
        let outcomes = join_all(checks).await.concat();
        (gets, hits) = (gets + outcomes.len(), hits + outcomes.into_iter().filter(|is_hit| *is_hit).count());
    }
    // A cache that kept nothing would be right too.
    assert!(hits > gets / 3, "{hits} hits in {gets} gets");
}

fn origin(url: &str, query: &str) -> PostgresOrigin {
    let pattern = if query.contains("$2") { "{first}:{second}" } else { "{first}" };
    PostgresOrigin::new(PostgresConfig::new(url, query).key(pattern).format(SqlFormat::Rows).follow(true)).unwrap()
}

/// Returns for each get whether it was a hit.
async fn compare(query: &str, [syncing, reading]: [&Group; 2], direct: &Client, context: &str) -> Vec<bool> {
    let sorted = |mut rows: Vec<Json>| {
        rows.sort_by_key(Json::to_string);
        rows
    };
    syncing.sync().await.unwrap_or_else(|error| panic!("{query}: {error}"));
    let mut hits = Vec::new();
    for (first, second) in [(1, 1), (2, 1), (3, 2), (4, 2)] {
        let key = if query.contains("$2") { format!("{first}:{second}") } else { first.to_string() };
        let answer = reading.core().get(&key, Duration::from_secs(30)).await.unwrap();
        hits.push(answer.is_cluster_hit());
        let bound = query.replace("$1", &format!("'{first}'")).replace("$2", &format!("'{second}'"));
        let messages = direct.simple_query(&format!("SELECT to_json(found) FROM ({bound}) found")).await.unwrap();
        let expected = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(serde_json::from_str(row.get(0).unwrap()).unwrap()),
            _ => None,
        });
        let got = serde_json::from_slice(&answer.value.unwrap()).unwrap();
        assert_eq!(sorted(got), sorted(expected.collect()), "{query}\nfor {key}, {context}");
    }
    hits
}

fn number(rng: &mut Rng) -> String {
    if rng.u8(..8) == 0 { "NULL".to_owned() } else { rng.u8(1..=4).to_string() }
}

/// The long text is stored outside its row, so that updates don't send it.
fn text(rng: &mut Rng) -> String {
    let digit = rng.u8(1..=3);
    match rng.u8(..6) {
        0 => format!("repeat('{digit}', 3000)"),
        1 => format!("'k{digit}'"),
        2 => format!("'K{digit}'"),
        _ => format!("'{digit}'"),
    }
}

fn insert(table: &str, id: u8, rng: &mut Rng) -> String {
    let numbers = [(); 3].map(|()| number(rng)).join(", ");
    format!("INSERT INTO {table} VALUES ({id}, {numbers}, {}) ON CONFLICT DO NOTHING", text(rng))
}

fn write(rng: &mut Rng) -> String {
    // Most queries read the first two tables.
    let tables = if rng.bool() { &TABLES[..2] } else { &TABLES[..] };
    let (table, id, other_id) = (tables[rng.usize(..tables.len())], rng.u8(1..=6), rng.u8(1..=6));
    match rng.u8(..40) {
        0 if rng.u8(..4) == 0 => format!("TRUNCATE {table}"),
        0..=4 => format!("DELETE FROM {table} WHERE id = {id}"),
        5..=14 => insert(table, id, rng),
        15..=17 => format!(
            "UPDATE ONLY {table} SET id = {other_id} WHERE id = {id} AND NOT EXISTS (SELECT FROM {table} WHERE id = {other_id})"
        ),
        18..=21 => format!("UPDATE {table} SET t = {} WHERE id = {id}", text(rng)),
        _ => format!("UPDATE {table} SET {} = {} WHERE id = {id}", ["g", "r", "v"][rng.usize(..3)], number(rng)),
    }
}
