//! Reads from the catalog what the rules and the set-up need to know about a query's tables.

use std::collections::{BTreeMap, BTreeSet};

use tokio_postgres::{Client, Error, Row, types::Type};

use super::FollowError;
use crate::postgres::{
    follow::rules::{Comparable, TableShape},
    pooler::query_text,
    watch::{CatalogWatch, QueryTree},
};

/// The OIDs below this belong to PostgreSQL's own objects.
const FIRST_USER_OID: u32 = 16_384;

/// Whether `REPLICA IDENTITY FULL` leaves the updates of the table `pg_class` working. They fail if a publication lacks a
/// column of the identity, as one with a list of columns does. Since PostgreSQL 18, that includes generated columns.
pub(in crate::postgres::follow) const MAY_BE_FULL: &str = "\
    NOT EXISTS (SELECT FROM pg_publication_rel WHERE prattrs IS NOT NULL
      AND (prrelid = pg_class.oid OR prrelid IN (SELECT relid FROM pg_partition_ancestors(pg_class.oid))))
    AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = pg_class.oid AND attgenerated <> '' AND NOT attisdropped
      AND current_setting('server_version_num')::int >= 180000)";

/// Whether the table `pg_class` can be published with the identity that it has.
pub(in crate::postgres::follow) const HAS_SAFE_IDENTITY: &str = "\
    (relreplident = 'f' OR EXISTS (SELECT FROM pg_index WHERE indrelid = pg_class.oid AND indisvalid AND indimmediate
      AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END))
    AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = pg_class.oid AND attgenerated <> '' AND NOT attisdropped
      AND current_setting('server_version_num')::int >= 180000
      AND (relreplident = 'f' OR EXISTS (SELECT FROM pg_index WHERE indrelid = attrelid AND attnum = ANY(indkey)
        AND CASE relreplident WHEN 'd' THEN indisprimary ELSE indisreplident END)))";

const COLUMNS: &str = "
    SELECT attrelid, attnum::int, attname::text, atttypid, attgenerated <> '',
        EXISTS (SELECT FROM pg_index WHERE indrelid = attrelid AND indkey[0] = attnum AND indisvalid AND indpred IS NULL)
    FROM pg_attribute WHERE attrelid = ANY($1) AND attnum > 0 AND NOT attisdropped";

const HAS_LOOSE_COLLATION: &str = "SELECT FROM pg_collation WHERE oid = ANY($1) AND NOT collisdeterministic LIMIT 1";

pub(in crate::postgres::follow) struct Table {
    pub(in crate::postgres::follow) shape: TableShape,
    /// The columns with which an index begins.
    pub(in crate::postgres::follow) indexed: BTreeSet<String>,
    /// Whether the publication has only some of its rows. `None` if it lacks the table.
    pub(super) is_filtered: Option<bool>,
    /// Whether the server reports the old values of all columns, or will after the set-up.
    pub(in crate::postgres::follow) has_old_values: bool,
    has_safe_identity: bool,
}

impl Table {
    /// Fails if publishing the table would make its updates fail.
    pub(super) fn check_identity(&self) -> Result<(), FollowError> {
        if self.has_safe_identity || self.is_filtered.is_some() {
            return Ok(());
        }
        let cause = format!("reads {}, whose updates would fail if it were published", self.shape.name);
        Err(FollowError::refusal(cause, "make a primary key without generated columns its replica identity"))
    }
}

/// Returns the tables that the plan may scan. Fails if the query reads a relation whose changes are not reported.
pub(super) async fn read(
    client: &Client,
    tree: &QueryTree,
    watch: &CatalogWatch,
    load_user: &str,
) -> Result<Vec<Table>, FollowError> {
    let ids = Vec::from_iter(&watch.relations);
    let relations = client.query_typed(&relations_query(), &[(&ids, Type::OID_ARRAY)]).await?;
    let columns = client.query_typed(COLUMNS, &[(&ids, Type::OID_ARRAY)]).await?;
    let collations = Vec::from_iter(tree.collations());
    let is_text_exact = client.query_typed(HAS_LOOSE_COLLATION, &[(&collations, Type::OID_ARRAY)]).await?.is_empty();
    let is_load_user = query_text(client, "SELECT current_user").await?.as_deref() == Some(load_user);
    let mut tables = BTreeMap::new();
    let mut secured = BTreeSet::new();
    for relation in &relations {
        check_relation(relation, tree, is_load_user)?;
        let table = to_table(relation)?;
        secured.extend(relation.try_get::<_, bool>("relrowsecurity")?.then_some(table.shape.oid));
        tables.insert(table.shape.oid, table);
    }
    let selected: BTreeMap<_, _> = tree.relations().into_iter().map(|oid| (oid, tree.columns_of(oid))).collect();
    let mut used = BTreeMap::<u32, Vec<String>>::new();
    for column in &columns {
        let (oid, number, name): (u32, i32, String) = (column.try_get(0)?, column.try_get(1)?, column.try_get(2)?);
        // The tree does not say which columns a policy reads.
        if selected.get(&oid).is_some_and(|it| it.contains(&number) || it.contains(&0) || secured.contains(&oid)) {
            used.entry(oid).or_default().push(name.clone());
        }
        let Some(table) = tables.get_mut(&oid) else { continue };
        let is_generated: bool = column.try_get(4)?;
        let comparable = Comparable::of_type(column.try_get(3)?).filter(|it| *it != Comparable::Text || is_text_exact);
        table.shape.comparable.extend(comparable.filter(|_| !is_generated).map(|it| (name.clone(), it)));
        table.indexed.extend(column.try_get::<_, bool>(5)?.then_some(name));
    }
    for relation in &relations {
        let Some(table) = tables.get_mut(&relation.try_get("oid")?) else { continue };
        let lineage: Vec<u32> = relation.try_get("lineage")?;
        table.shape.used.extend(lineage.iter().filter_map(|oid| used.get(oid)).flatten().cloned());
    }
    Ok(tables.into_values().collect())
}

fn relations_query() -> String {
    format!(
        "SELECT pg_class.oid, nspname::text, relname::text, format('%I.%I', nspname, relname) AS name, relkind::text,
            relpersistence = 'p' AS is_logged, relrowsecurity, relreplident = 'f' AS is_full,
            has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(pg_class.oid, 'SELECT')
                AND NOT row_security_active(pg_class.oid) AS is_readable,
            ARRAY(WITH RECURSIVE up(id) AS (
                SELECT pg_class.oid UNION SELECT inhparent FROM pg_inherits JOIN up ON inhrelid = id
            ) SELECT id FROM up) AS lineage,
            published.rowfilter IS NOT NULL AS is_filtered, published.pubname IS NOT NULL AS is_published,
            {MAY_BE_FULL} AS may_be_full, {HAS_SAFE_IDENTITY} AS has_safe_identity
        FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        LEFT JOIN (SELECT * FROM pg_publication_tables WHERE pubname = 'larder') AS published
            ON schemaname = nspname AND tablename = relname
        WHERE pg_class.oid = ANY($1)"
    )
}

fn check_relation(relation: &Row, tree: &QueryTree, is_load_user: bool) -> Result<(), FollowError> {
    let (oid, name): (u32, &str) = (relation.try_get("oid")?, relation.try_get("name")?);
    let (what, remedy) = match relation.try_get("relkind")? {
        "v" => return Ok(()),
        "m" => ("a materialized view, whose refreshes are not reported", "read its tables, or a plain view"),
        "r" | "p" if oid < FIRST_USER_OID => ("a system catalog, whose changes are not reported", "leave it out"),
        "r" | "p" if !relation.try_get("is_logged")? => ("an unlogged table", "run ALTER TABLE … SET LOGGED"),
        "r" | "p" if tree.columns_of(oid).iter().any(|number| *number < 0) => {
            ("with a system column such as xmin, whose changes are not reported", "leave that out")
        }
        "r" | "p" if relation.try_get("relrowsecurity")? && !is_load_user => {
            ("whose policies depend on the user", "give url and listen_url the same user")
        }
        "r" | "p" => return Ok(()),
        _ => ("a foreign table or a sequence, whose changes are not reported", "leave it out"),
    };
    Err(FollowError::refusal(format!("reads {name}, {what}"), remedy))
}

fn to_table(relation: &Row) -> Result<Table, Error> {
    let flag = |name| relation.try_get::<_, bool>(name);
    Ok(Table {
        shape: TableShape {
            oid: relation.try_get("oid")?,
            name: relation.try_get("name")?,
            path: [relation.try_get("nspname")?, relation.try_get("relname")?],
            is_readable: flag("is_readable")?,
            ..TableShape::default()
        },
        indexed: BTreeSet::new(),
        is_filtered: flag("is_published")?.then_some(flag("is_filtered")?),
        has_old_values: flag("is_full")? || flag("may_be_full")?,
        has_safe_identity: flag("has_safe_identity")? || flag("may_be_full")?,
    })
}
