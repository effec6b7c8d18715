//! [`Query`] and [`Workload`]: what a trial follows.

use larder::origin::{PostgresConfig, PostgresOrigin, SqlFormat};

/// The values that a part has in the three keys that are read.
pub(super) type PartValues = [&'static str; 3];

pub(super) const NUMBERS: PartValues = ["1", "2", "3"];
pub(super) const SECOND_NUMBERS: PartValues = ["1", "1", "2"];
pub(super) const TEXTS: PartValues = ["k1", "K1", "k2"];
pub(super) const ARRAYS: PartValues = ["{1}", "{2, 3}", "{}"];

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
    /// Its rows are deterministic, except for their order.
    pub(super) select: String,
    /// The statements that create its views.
    pub(super) views: String,
    /// One for each parameter.
    pub(super) parts: Vec<PartValues>,
}

impl Query {
    pub(super) fn origin(&self, url: &str) -> PostgresOrigin {
        let config = PostgresConfig::new(url, &*self.select).format(SqlFormat::Rows).follow(true);
        let pattern = ["{first}", "{second}"][..self.parts.len()].join(":");
        PostgresOrigin::new(if self.parts.is_empty() { config } else { config.key(pattern) }).unwrap()
    }

    /// Returns each key with its arguments in SQL.
    pub(super) fn keys(&self) -> Vec<(String, String)> {
        if self.parts.is_empty() {
            return vec![("all".to_owned(), String::new())];
        }
        let parts = (0..3).map(|key| Vec::from_iter(self.parts.iter().map(|values| values[key])));
        parts.map(|parts| (parts.join(":"), format!("('{}')", parts.join("', '")))).collect()
    }
}
