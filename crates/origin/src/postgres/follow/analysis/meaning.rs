//! [`Meaning`]: tells a migration that may have changed a query's results from one that can't have, such as most new
//! columns, grants and indexes.

use std::collections::{BTreeMap, BTreeSet};

use larder_core::internal::crc_64;
use tokio_postgres::{Client, Error, types::Type};

use crate::postgres::watch::{CatalogWatch, Fingerprint, QueryTree};

/// A plan may leave a join out because of such an index. Its name does not matter, so it can be rebuilt.
const UNIQUE_INDEXES: &str = "
    SELECT concat_ws(' ', indrelid, indkey, indclass, indcollation, indimmediate, indexprs, indpred)
    FROM pg_index WHERE indrelid = ANY($1) AND indisunique AND indisvalid";

/// Each relation's version, and what a harmless migration changes in its row.
const VERSIONS: &str = "
    SELECT xmin::text, concat_ws(' ', oid, relnatts, relchecks, relhastriggers, relacl) FROM pg_class WHERE oid = ANY($1)";

/// Each relation's number of columns, including dropped ones, and the last that has been dropped.
const COLUMNS: &str = "
    SELECT attrelid, max(attnum), max(attnum) FILTER (WHERE attisdropped) FROM pg_attribute WHERE attrelid = ANY($1) GROUP BY 1";

/// All that the results of a query depend on, apart from the rows of its tables.
pub(in crate::postgres::follow) struct Meaning {
    tree: u64,
    dependencies: Fingerprint,
    unique_indexes: BTreeSet<String>,
    /// A new version without a difference may stand for a change that has been undone, such as row security for a moment.
    versions: BTreeMap<String, String>,
    /// A `*` may have shown a column that has come and gone.
    columns: BTreeMap<u32, (i16, Option<i16>)>,
}

impl Meaning {
    /// `columns` has the names of all columns that the query reads, in any of its relations.
    pub(super) async fn read(
        client: &Client,
        tree: &QueryTree,
        watch: &CatalogWatch,
        columns: &BTreeSet<String>,
    ) -> Result<Self, Error> {
        let relations = Vec::from_iter(&watch.relations);
        let indexes = client.query_typed(UNIQUE_INDEXES, &[(&relations, Type::OID_ARRAY)]).await?;
        let versions = client.query_typed(VERSIONS, &[(&relations, Type::OID_ARRAY)]).await?;
        let numbers = client.query_typed(COLUMNS, &[(&relations, Type::OID_ARRAY)]).await?;
        let numbers = numbers.iter().map(|row| Ok((row.try_get(0)?, (row.try_get(1)?, row.try_get(2)?))));
        Ok(Self {
            columns: numbers.collect::<Result<_, Error>>()?,
            versions: versions
                .iter()
                .map(|row| Ok((row.try_get(1)?, row.try_get(0)?)))
                .collect::<Result<_, Error>>()?,
            tree: tree.digest,
            dependencies: watch.fingerprint_dependencies(client, columns, tree.has_users_objects).await?,
            unique_indexes: indexes.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?,
        })
    }

    /// Returns a hash of all that the rules depend on, which is the same on all nodes.
    pub(super) fn id(&self) -> u64 {
        let facts = self.unique_indexes.iter().chain([&self.dependencies]).map(String::as_str);
        self.tree ^ crc_64(Vec::from_iter(facts).join("\n").as_bytes())
    }

    /// Returns whether the values and the rules from the time of the `earlier` meaning still hold.
    pub(in crate::postgres::follow) fn continues(&self, earlier: &Self) -> bool {
        self.tree == earlier.tree
            && self.dependencies == earlier.dependencies
            && self.unique_indexes.is_superset(&earlier.unique_indexes)
            && earlier
                .columns
                .iter()
                .all(|(table, (len, _))| self.columns.get(table).is_some_and(|it| it.1 <= Some(*len)))
            && self.versions.iter().all(|(row, version)| earlier.versions.get(row).is_none_or(|it| it == version))
    }
}
