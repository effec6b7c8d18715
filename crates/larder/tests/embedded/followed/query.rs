//! [`Query`] and [`Workload`]: what a trial follows.

use larder::origin::{PostgresConfig, PostgresOrigin, SqlFormat};

/// The parts of the keys that are read. A query with one part ignores the second.
const KEYS: [[u8; 2]; 3] = [[1, 1], [2, 1], [3, 2]];

pub(super) struct Workload {
    /// Adds to the common schema.
    pub(super) schema: &'static str,
    /// The tables that the queries read.
    pub(super) tables: Vec<&'static str>,
    pub(super) queries: Vec<Query>,
    /// Each node analyses every query, which takes most of a trial's time.
    pub(super) nodes: usize,
    /// How often the gets are compared after writes.
    pub(super) comparisons: u64,
}

pub(super) struct Query {
    /// Has the parameter `$1`, and may have `$2`. Its rows are deterministic, except for their order.
    pub(super) select: String,
    /// The statements that create its views.
    pub(super) views: String,
}

impl Query {
    pub(super) fn origin(&self, url: &str) -> PostgresOrigin {
        let pattern = ["{first}", "{second}"][..self.part_count()].join(":");
        let config = PostgresConfig::new(url, &*self.select).key(pattern).format(SqlFormat::Rows);
        PostgresOrigin::new(config.follow(true)).unwrap()
    }

    /// Returns the parts of each key.
    pub(super) fn keys(&self) -> Vec<Vec<String>> {
        let parts_of = |key: &[u8; 2]| key[..self.part_count()].iter().map(u8::to_string).collect();
        KEYS.iter().map(parts_of).collect()
    }

    fn part_count(&self) -> usize {
        if self.select.contains("$2") { 2 } else { 1 }
    }
}
