//! [`Writer`]: one of the connections that change the tables at the same time.

use std::ops::RangeInclusive;

use fastrand::Rng;
use tokio_postgres::{Client, error::SqlState};

const IDS: RangeInclusive<u8> = 1..=6;

/// A writer must not wait long for a transaction that stays open.
const SETTINGS: &str = "SET lock_timeout = '10ms'";

/// The errors that writers cause each other. Each aborts a transaction, as it would in an application. The server can
/// report a lock timeout as a cancellation, if the statement has gone on to wait for another lock.
const CONFLICTS: [SqlState; 4] = [
    SqlState::LOCK_NOT_AVAILABLE,
    SqlState::QUERY_CANCELED,
    SqlState::T_R_SERIALIZATION_FAILURE,
    SqlState::UNIQUE_VIOLATION,
];

/// The rows of a table that have an ID.
#[derive(Clone, Copy)]
pub(super) struct Target {
    table: &'static str,
    id: u8,
}

impl Target {
    pub(super) fn choose(tables: &[&'static str], rng: &mut Rng) -> Self {
        Self { table: rng.choice(tables).unwrap(), id: rng.u8(IDS) }
    }
}

pub(super) struct Writer {
    client: Client,
    tables: Vec<&'static str>,
    is_in_transaction: bool,
    /// What it has run lately, for the report of a failure.
    pub(super) log: Vec<String>,
}

impl Writer {
    pub(super) async fn new(client: Client, tables: Vec<&'static str>) -> Self {
        client.batch_execute(SETTINGS).await.unwrap();
        Self { client, tables, is_in_transaction: false, log: Vec::new() }
    }

    /// Writes little or nothing, because the invalidations of many changes would hide a missing one. All writers prefer
    /// the `contended` row.
    pub(super) async fn write(&mut self, contended: Target, mut rng: Rng) {
        let statements = match rng.u8(..100) {
            0 if !self.is_in_transaction => self.truncation(&mut rng),
            0..70 => self.transaction(contended, &mut rng),
            _ => Vec::new(),
        };
        for statement in statements {
            let outcome = self.client.batch_execute(&statement).await;
            self.log.push(statement);
            if let Err(error) = outcome {
                let is_conflict = error.code().is_some_and(|code| CONFLICTS.contains(code));
                assert!(is_conflict, "{:?}: {error:?}", self.log.last());
                self.log.push(format!("ROLLBACK after {:?}", error.code()));
                self.client.batch_execute("ROLLBACK").await.unwrap();
                self.is_in_transaction = false;
                return;
            }
        }
    }

    /// This never stays open, because its lock would stop the loads.
    fn truncation(&self, rng: &mut Rng) -> Vec<String> {
        let table = rng.choice(&self.tables).unwrap();
        vec![format!("TRUNCATE {table}; {}", fill(table, rng))]
    }

    /// Begins a transaction or continues the open one, and mostly ends it.
    fn transaction(&mut self, contended: Target, rng: &mut Rng) -> Vec<String> {
        let mut statements = Vec::new();
        let mode = if rng.bool() { "on" } else { "off" };
        if !self.is_in_transaction {
            statements.push(format!("BEGIN; SET LOCAL synchronous_commit = {mode}"));
        }
        for _ in 0..rng.choice([1, 1, 2, 3]).unwrap() {
            let target = if rng.bool() { contended } else { Target::choose(&self.tables, rng) };
            let change = change(target, rng);
            statements.push(match rng.u8(..10) {
                0 => format!("SAVEPOINT step; {change}; ROLLBACK TO step"),
                1 => format!("SAVEPOINT step; {change}; RELEASE step"),
                _ => change,
            });
        }
        let end = match rng.u8(..10) {
            0 => None,
            1 => Some("ROLLBACK"),
            _ => Some("COMMIT"),
        };
        self.is_in_transaction = end.is_none();
        statements.extend(end.map(str::to_owned));
        statements
    }
}

/// Returns statements that give an empty table most of the IDs.
pub(super) fn fill(table: &'static str, rng: &mut Rng) -> String {
    let ids = rng.choose_multiple(IDS, IDS.len() - 1);
    Vec::from_iter(ids.into_iter().map(|id| insert(Target { table, id }, rng))).join("; ")
}

fn change(target: Target, rng: &mut Rng) -> String {
    let Target { table, id } = target;
    let delete = format!("DELETE FROM {table} WHERE id = {id}");
    let update = |assignment| format!("UPDATE {table} SET {assignment} WHERE id = {id}");
    match rng.u8(..20) {
        0 | 1 => delete,
        2 | 3 => format!("{delete}; {}", insert(target, rng)),
        4..=7 => insert(target, rng),
        8 | 9 => {
            let free_ids = format!("SELECT generate_series(1, {}) EXCEPT SELECT id FROM {table}", IDS.end());
            update(format!("id = coalesce(({free_ids} ORDER BY 1 LIMIT 1), id)"))
        }
        10 | 11 => update(format!("t = {}", text(rng))),
        _ => update(format!("{} = {}", rng.choice(["g", "r", "v"]).unwrap(), number(rng))),
    }
}

fn insert(Target { table, id }: Target, rng: &mut Rng) -> String {
    // Unlike a partitioned table, a parent does not pass rows on.
    let table = if table == "parent" && rng.bool() { "child" } else { table };
    let numbers = [(); 3].map(|()| number(rng)).join(", ");
    format!("INSERT INTO {table} (id, g, r, v, t) VALUES ({id}, {numbers}, {}) ON CONFLICT DO NOTHING", text(rng))
}

fn number(rng: &mut Rng) -> String {
    if rng.u8(..10) == 0 { "NULL".to_owned() } else { rng.u8(1..=3).to_string() }
}

/// Some tables store the long text outside its row, so that updates don't send it.
fn text(rng: &mut Rng) -> String {
    let digit = rng.u8(1..=2);
    match rng.u8(..12) {
        0 => format!("repeat('{digit}', 3000)"),
        1..5 => format!("'K{digit}'"),
        _ => format!("'k{digit}'"),
    }
}
