//! [`Trial`]: follows the queries of one seed on a server of their own, while writers and readers race.

use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use larder::{Node, TestCluster, origin::Explanation, untyped::Group};
use larder_testkit::{poll::poll_until, servers::postgres::PostgresServer};
use serde_json::Value as Json;
use tokio::{task::yield_now, time::timeout};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use super::{
    query::{NUMBERS, Query, Workload},
    schema::{Identity, SCHEMA, vary_planner},
    writer::{Target, Writer, fill},
};
use crate::TEST_TIMEOUT;

const WRITERS: usize = 3;

const READERS: usize = 4;

/// A query that is not followed by then is explained, to see whether it is refused. That costs too much to do it for all.
const EXPLAIN_AFTER: Duration = Duration::from_secs(10);

#[derive(Default, Debug)]
pub(super) struct Counts {
    pub(super) queries: usize,
    pub(super) refused: usize,
    /// The gets that were compared after writes.
    pub(super) gets: usize,
    pub(super) hits: usize,
    /// The hits just after another key of the same query was invalidated.
    pub(super) narrowed_hits: usize,
}

pub(super) struct Trial<'workload> {
    workload: &'workload Workload,
    followed: Vec<FollowedQuery<'workload>>,
    writers: Vec<Writer>,
    url: String,
    direct: Client,
    rng: Rng,
    _nodes: Vec<Node>,
    _server: PostgresServer,
}

struct FollowedQuery<'workload> {
    query: &'workload Query,
    /// The name of its group and of its direct statement.
    name: String,
    /// Its group on each node. The first is synced, and the last is compared.
    groups: Vec<Group>,
}

impl<'workload> Trial<'workload> {
    pub(super) async fn start(workload: &'workload Workload, identity: Identity, mut rng: Rng) -> Self {
        let server = PostgresServer::start_logical();
        let url = server.url().replace("user=larder", "user=reader");
        set_up(&server, &url, workload, identity, &mut rng).await;
        let cluster = TestCluster::new();
        let mut nodes = Vec::new();
        for _ in 0..workload.nodes {
            nodes.push(cluster.start_node(Node::builder()).await.unwrap());
        }
        let direct = connect(&url).await;
        let mut opened = Vec::new();
        for (number, query) in workload.queries.iter().enumerate() {
            let name = format!("query_{number}");
            let select = &query.select;
            let prepare = format!("PREPARE {name} AS SELECT coalesce(json_agg(found), '[]') FROM ({select}) found");
            direct.batch_execute(&prepare).await.expect(select);
            let groups = nodes.iter().map(|node| node.group(&name, query.origin(&url)).open().unwrap()).collect();
            opened.push(FollowedQuery { query, name, groups });
        }
        let accepted = join_all(opened.into_iter().map(|it| it.unless_refused(&url))).await;
        let followed = accepted.into_iter().flatten().collect();
        let mut writers = Vec::new();
        for _ in 0..WRITERS {
            writers.push(Writer::new(connect(&server.url()).await, workload.tables.clone()).await);
        }
        Self { workload, followed, writers, url, direct, rng, _nodes: nodes, _server: server }
    }

    pub(super) async fn run(mut self, counts: &mut Counts) {
        counts.queries += self.workload.queries.len();
        counts.refused += self.workload.queries.len() - self.followed.len();
        self.sync().await;
        self.compare(&mut Counts::default()).await;
        for _ in 0..self.workload.comparisons {
            self.writers.iter_mut().for_each(|writer| writer.log.clear());
            // The first wave leaves entries invalid, whose loads then race with the second.
            for _wave in 0..self.rng.choice([1, 1, 2]).unwrap() {
                self.race().await;
                self.sync().await;
            }
            self.compare(counts).await;
        }
    }

    /// Reads for as long as the writers are busy.
    async fn race(&mut self) {
        let contended = Target::choose(&self.workload.tables, &mut self.rng);
        let writers = join_all(self.writers.iter_mut().map(|writer| writer.write(contended, self.rng.fork())));
        let readers = join_all((0..READERS).map(|_| keep_reading(&self.followed, self.rng.fork())));
        tokio::select! {
            _ = writers => {}
            _ = readers => {}
        }
    }

    async fn sync(&self) {
        join_all(self.followed.iter().map(async |it| it.groups[0].sync().await.expect(&it.query.select))).await;
    }

    async fn compare(&self, counts: &mut Counts) {
        for hits in join_all(self.followed.iter().map(|followed| self.compare_query(followed))).await {
            let hit_count = hits.iter().filter(|is_hit| **is_hit).count();
            counts.gets += hits.len();
            counts.hits += hit_count;
            if hit_count < hits.len() {
                counts.narrowed_hits += hit_count;
            }
        }
    }

    /// Returns for each get whether it was a hit.
    async fn compare_query(&self, followed: &FollowedQuery<'_>) -> Vec<bool> {
        let FollowedQuery { query, name, groups } = followed;
        let group = groups.last().unwrap();
        let mut hits = Vec::new();
        for (place, ((key, _), before)) in
            query.keys().iter().zip(followed.read_directly(&self.direct).await).enumerate()
        {
            let answer = group.core().get(key, TEST_TIMEOUT).await.expect(&query.select);
            hits.push(answer.is_cluster_hit());
            // A result that the clock has changed during the get has no single right value.
            if query.select.contains("now()") && followed.read_directly(&self.direct).await[place] != before {
                continue;
            }
            assert_eq!(
                sorted_rows(&answer.value.unwrap()),
                before,
                "the key {key} of {name} is wrong:\n{}{}\n\n{}\nThe writers have run {:#?}",
                query.views,
                query.select,
                query.origin(&self.url).explain().await.unwrap(),
                Vec::from_iter(self.writers.iter().map(|writer| &writer.log)),
            );
        }
        hits
    }
}

impl FollowedQuery<'_> {
    /// Waits until every node serves from its cache.
    async fn unless_refused(self, url: &str) -> Option<Self> {
        let select = &self.query.select;
        let is_followed = async || self.groups.iter().all(|group| group.core().feed().following().unwrap().is_followed);
        let wait = || poll_until(TEST_TIMEOUT, select, is_followed);
        if timeout(EXPLAIN_AFTER, wait()).await.is_err() {
            if let Err(error) = self.query.origin(url).explain().await {
                println!("{select}: {error}");
                return None;
            }
            wait().await;
        }
        Some(self)
    }

    /// Returns the rows of each key.
    async fn read_directly(&self, direct: &Client) -> Vec<Vec<String>> {
        let execute = |(_, arguments): &(String, String)| format!("EXECUTE {} {arguments};", self.name);
        let statements = String::from_iter(self.query.keys().iter().map(execute));
        let messages = direct.simple_query(&statements).await.expect(&self.query.select);
        let results = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0),
            _ => None,
        });
        results.map(|result| sorted_rows(result.as_bytes())).collect()
    }
}

async fn set_up(server: &PostgresServer, url: &str, workload: &Workload, identity: Identity, rng: &mut Rng) {
    let admin = server.admin();
    admin.run(SCHEMA);
    admin.run(workload.schema);
    for table in &workload.tables {
        admin.run(&fill(table, rng));
    }
    admin.run(&String::from_iter(workload.queries.iter().map(|query| &*query.views)));
    admin.run(&vary_planner(&workload.tables, rng));
    // Plans for each key would take most of the time.
    admin.run("ALTER ROLE reader SET plan_cache_mode = force_generic_plan");

    // The set-up would make every query need a second analysis, so one query stands in for all.
    let scans = workload.tables.iter().map(|table| format!("SELECT v FROM {table} WHERE id = $1"));
    let all_tables =
        Query { select: Vec::from_iter(scans).join(" UNION ALL "), views: String::new(), parts: vec![NUMBERS] };
    let explanation = all_tables.origin(url).explain().await.unwrap();
    admin.run(&Explanation::setup_sql([&explanation]));
    admin.run(&identity.statements());
}

async fn connect(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

async fn keep_reading(followed: &[FollowedQuery<'_>], mut rng: Rng) {
    loop {
        let FollowedQuery { query, groups, .. } = rng.choice(followed).unwrap();
        let group = rng.choice(groups).unwrap();
        let (key, _) = rng.choice(query.keys()).unwrap();
        group.core().get(&key, TEST_TIMEOUT).await.expect(&query.select);
        // A hit is ready at once.
        yield_now().await;
    }
}

fn sorted_rows(array: &[u8]) -> Vec<String> {
    let rows: Vec<Json> = serde_json::from_slice(array).unwrap();
    let mut rows = Vec::from_iter(rows.iter().map(Json::to_string));
    rows.sort();
    rows
}
