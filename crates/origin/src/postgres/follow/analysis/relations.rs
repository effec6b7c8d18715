//! Reads from the catalog what the rules and the set-up need to know about a query's relations.

use std::collections::{BTreeMap, BTreeSet};

use tokio_postgres::{Client, Error, Row, types::Type};

use super::{
    FollowError,
    clock::CLOCK_REMEDY,
    columns::{self, WHOLE_ROW},
    publication::{HAS_SAFE_IDENTITY, Membership, ReplicaIdentity},
    table::{Table, TableAccess},
    types::QueryTypes,
};
use crate::postgres::{
    follow::rules::TableShape,
    watch::{CatalogWatch, FIRST_USER_OID, QueryTree},
};

const RELATION_FIELDS: &str = "
    pg_class.oid, nspname::text, relname::text, format('%I.%I', nspname, relname) AS name, relkind::text,
    relpersistence = 'p' AS is_logged, relrowsecurity, relreplident::text,
    row_security_active(pg_class.oid) AS hides_rows, has_schema_privilege(relnamespace, 'USAGE') AS has_usage,
    has_table_privilege(pg_class.oid, 'SELECT') AS has_select,
    ARRAY(WITH RECURSIVE up(id) AS (
        SELECT pg_class.oid UNION SELECT unnest(ARRAY(SELECT inhparent FROM pg_inherits WHERE inhrelid = id)) FROM up
    ) SELECT id FROM up) AS lineage";

/// Before 15.6 and 16.2, the server sends NULL for a default that was added after the row had been written.
const COLUMNS: &str = "
    SELECT attrelid, attnum::int, attname::text, atttypid, attgenerated <> '' AS is_generated,
        has_column_privilege(attrelid, attnum, 'SELECT') AS has_select,
        atthasmissing AND (version < 150006 OR version IN (160000, 160001)) AS has_doubtful_nulls,
        is_indexed IS TRUE AS is_indexed, is_primary IS TRUE AS is_primary, is_replica_key IS TRUE AS is_replica_key
    FROM pg_attribute, CAST(current_setting('server_version_num') AS int) AS version, LATERAL (
        SELECT bool_or(indkey[0] = attnum AND indpred IS NULL) AS is_indexed,
            bool_or(indisprimary AND indimmediate) AS is_primary, bool_or(indisreplident) AS is_replica_key
        FROM pg_index WHERE indrelid = attrelid AND indisvalid AND attnum = ANY((indkey::int2[])[:indnkeyatts - 1])
    ) AS indexes
    WHERE attrelid = ANY($1) AND attnum > 0 AND NOT attisdropped";

/// The tables and views that a query names, with their partitions and their parents.
pub(super) struct Relations {
    by_oid: BTreeMap<u32, Relation>,
}

struct Relation {
    name: String,
    path: [String; 2],
    kind: String,
    is_logged: bool,
    has_policies: bool,
    hides_rows: bool,
    has_usage: bool,
    has_select: bool,
    replica_identity: String,
    has_safe_identity: bool,
    /// The relation itself, and then those above it.
    lineage: Vec<u32>,
    columns: Vec<RelationColumn>,
    /// The numbers of the columns that the query reads through this name.
    selected: Option<BTreeSet<i32>>,
    /// Has those among them on which the results depend.
    used: BTreeSet<u32>,
    /// The names that a plan may print for its columns in place of their own: a query's aliases, and the names that they had
    /// when a view was created.
    aliases: BTreeSet<String>,
    /// If a query gives two columns one name, a plan makes up another for one of them.
    has_distinct_names: bool,
}

struct RelationColumn {
    number: i32,
    name: String,
    type_oid: u32,
    is_generated: bool,
    has_select: bool,
    has_doubtful_nulls: bool,
    is_indexed: bool,
    is_primary: bool,
    is_replica_key: bool,
}

impl Relations {
    /// Fails if the query reads a relation whose changes are not reported.
    pub(super) async fn read(
        client: &Client,
        tree: &QueryTree,
        watch: &CatalogWatch,
        is_load_user: bool,
    ) -> Result<Self, FollowError> {
        let ids = Vec::from_iter(&watch.relations);
        let sql = format!(
            "SELECT {RELATION_FIELDS}, {HAS_SAFE_IDENTITY} AS has_safe_identity
            FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE pg_class.oid = ANY($1)"
        );
        let mut selected = tree.selected_columns();
        let mut by_oid = BTreeMap::new();
        for row in client.query_typed(&sql, &[(&ids, Type::OID_ARRAY)]).await? {
            let oid = row.try_get("oid")?;
            let relation = Relation::from_row(&row, selected.remove(&oid))?;
            relation.check(oid, is_load_user)?;
            by_oid.insert(oid, relation);
        }
        for row in client.query_typed(COLUMNS, &[(&ids, Type::OID_ARRAY)]).await? {
            if let Some(relation) = by_oid.get_mut(&row.try_get("attrelid")?) {
                relation.columns.push(RelationColumn::from_row(&row)?);
            }
        }
        for (oid, names) in tree.column_names() {
            by_oid.entry(oid).and_modify(|relation| relation.add_aliases(names));
        }
        if let Some(mut used) = columns::find_used(tree) {
            by_oid.iter_mut().for_each(|(oid, relation)| relation.used = used.remove(oid).unwrap_or_default());
        }
        Ok(Self { by_oid })
    }

    pub(super) fn name(&self, oid: u32) -> Option<&str> {
        Some(&self.by_oid.get(&oid)?.name)
    }

    pub(super) fn column_types(&self) -> impl Iterator<Item = u32> {
        self.by_oid.values().flat_map(|relation| &relation.columns).map(|column| column.type_oid)
    }

    /// The planner may put the expression of such a column in its place.
    pub(super) fn uses_generated_column(&self) -> bool {
        self.by_oid.values().any(|it| !it.used_columns().is_disjoint(&it.columns_that(|column| column.is_generated)))
    }

    /// Returns whether `table` is the relation `whole`, or lies below it.
    pub(super) fn is_part_of(&self, table: u32, whole: u32) -> bool {
        self.by_oid.get(&table).is_some_and(|relation| relation.lineage.contains(&whole))
    }

    /// Returns the names of a relation and of its column that is compared with the clock. Fails unless all rows can be read.
    pub(super) fn readable_column(&self, oid: u32, number: u32) -> Result<(&str, &str), FollowError> {
        let relation = self.by_oid.get(&oid);
        let column = relation.and_then(|it| it.columns.iter().find(|column| column.number == number.cast_signed()));
        let (relation, column) =
            relation.zip(column).ok_or_else(|| FollowError::refusal("reads the clock", CLOCK_REMEDY))?;
        if !relation.shows_all_rows() || !relation.has_select {
            let cause =
                format!("compares the clock with {}, of which Larder's role may not read all rows", relation.name);
            return Err(FollowError::refusal(cause, "grant it SELECT on the table, and exempt it from row security"));
        }
        Ok((&relation.name, &column.name))
    }

    /// Returns the names of the columns that the query reads, or by which its old rows are found.
    pub(super) fn selected_columns(&self) -> BTreeSet<String> {
        let keys =
            self.by_oid.values().flat_map(|it| it.columns_that(|column| column.is_primary || column.is_replica_key));
        self.by_oid.values().flat_map(|relation| relation.selected_that(|_| true)).chain(keys).collect()
    }

    /// Returns the partitioned tables that the query names, and whose later partitions can be published without harm,
    /// because they inherit a primary key.
    pub(super) fn publishable_roots(&self) -> BTreeSet<String> {
        let roots = self.by_oid.values().filter(|it| it.kind == "p" && it.selected.is_some());
        let roots = roots.filter(|it| it.has_safe_identity && it.primary_key().is_some());
        roots.map(|relation| relation.name.clone()).collect()
    }

    /// Returns the tables that the plan may scan.
    pub(super) async fn tables(&self, client: &Client, types: &QueryTypes) -> Result<BTreeMap<u32, Table>, Error> {
        let plain = self.by_oid.iter().filter(|(_, relation)| relation.kind == "r");
        let mut memberships = Membership::read(client, &Vec::from_iter(plain.clone().map(|(oid, _)| *oid))).await?;
        let tables = plain.map(|(oid, relation)| {
            let memberships = memberships.remove(oid).unwrap_or_default();
            (*oid, self.to_table(*oid, relation, memberships, types))
        });
        Ok(tables.collect())
    }

    fn to_table(&self, oid: u32, relation: &Relation, memberships: Vec<Membership>, types: &QueryTypes) -> Table {
        let lineage = Vec::from_iter(relation.lineage.iter().filter_map(|oid| self.by_oid.get(oid)));
        let is_alias = |column: &RelationColumn| lineage.iter().any(|relation| relation.aliases.contains(&column.name));
        let has_distinct_names = lineage.iter().all(|relation| relation.has_distinct_names);
        let comparable = relation.columns.iter().filter(|it| has_distinct_names && !is_alias(it) && !it.is_generated);
        let comparable = comparable.filter_map(|column| Some((column.name.clone(), types.of(column.type_oid)?)));
        let shape = TableShape {
            oid,
            name: relation.name.clone(),
            path: relation.path.clone(),
            comparable: comparable.collect(),
            used: lineage.iter().flat_map(|relation| relation.used_columns()).collect(),
            is_readable: relation.shows_all_rows() && relation.has_select,
        };
        // A privilege on a parent covers the rows of its children, but only in queries that name the parent.
        let parents = lineage.iter().skip(1).filter(|parent| parent.shows_all_rows() && parent.has_select);
        let through_parents =
            parents.map(|parent| parent.access(format!("{} WHERE tableoid = {oid} AND", parent.name)));
        let direct = relation.shows_all_rows().then(|| relation.access(format!("ONLY {} WHERE", relation.name)));
        Table {
            shape,
            generated: relation.columns_that(|column| column.is_generated),
            indexed: relation.columns_that(|column| column.is_indexed),
            doubtful_nulls: relation.columns_that(|column| column.has_doubtful_nulls),
            identity: relation.identity(),
            primary_key: relation.primary_key(),
            has_safe_identity: relation.has_safe_identity,
            memberships,
            accesses: direct.into_iter().chain(through_parents).collect(),
            hides_rows: lineage.iter().any(|relation| relation.hides_rows),
        }
    }
}

impl Relation {
    fn from_row(row: &Row, selected: Option<BTreeSet<i32>>) -> Result<Self, Error> {
        Ok(Self {
            name: row.try_get("name")?,
            path: [row.try_get("nspname")?, row.try_get("relname")?],
            kind: row.try_get("relkind")?,
            is_logged: row.try_get("is_logged")?,
            has_policies: row.try_get("relrowsecurity")?,
            hides_rows: row.try_get("hides_rows")?,
            has_usage: row.try_get("has_usage")?,
            has_select: row.try_get("has_select")?,
            replica_identity: row.try_get("relreplident")?,
            has_safe_identity: row.try_get("has_safe_identity")?,
            lineage: row.try_get("lineage")?,
            columns: Vec::new(),
            selected,
            used: [WHOLE_ROW].into(),
            aliases: BTreeSet::new(),
            has_distinct_names: true,
        })
    }

    fn check(&self, oid: u32, is_load_user: bool) -> Result<(), FollowError> {
        let (what, remedy) = match self.kind.as_str() {
            "v" => return Ok(()),
            "m" => ("a materialized view, whose refreshes are not reported", "read its tables, or a plain view"),
            "r" | "p" if oid < FIRST_USER_OID => ("a system catalog, whose changes are not reported", "leave it out"),
            "r" | "p" if !self.is_logged => ("an unlogged table", "run ALTER TABLE … SET LOGGED"),
            "r" | "p" if self.selected.iter().flatten().any(|number| *number < 0) => {
                ("with a system column such as xmin, whose changes are not reported", "leave that out")
            }
            "r" | "p" if self.has_policies && !is_load_user => {
                ("whose policies depend on the user", "give url and listen_url the same user")
            }
            "r" | "p" => return Ok(()),
            _ => ("a foreign table or a sequence, whose changes are not reported", "leave it out"),
        };
        Err(FollowError::refusal(format!("reads {}, {what}", self.name), remedy))
    }

    /// Takes note of the names that one mention of the relation has for its columns.
    fn add_aliases(&mut self, names: &[String]) {
        // A dropped column has the empty name.
        let mut seen = BTreeSet::new();
        self.has_distinct_names &= names.iter().all(|name| name.is_empty() || seen.insert(name));
        for column in &self.columns {
            let name = usize::try_from(column.number - 1).ok().and_then(|place| names.get(place));
            self.aliases.extend(name.filter(|name| **name != column.name).cloned());
        }
    }

    fn columns_that(&self, is_chosen: impl Fn(&RelationColumn) -> bool) -> BTreeSet<String> {
        self.columns.iter().filter(|column| is_chosen(column)).map(|column| column.name.clone()).collect()
    }

    fn used_columns(&self) -> BTreeSet<String> {
        self.selected_that(|number| self.used.contains(&number) || self.used.contains(&WHOLE_ROW))
    }

    fn selected_that(&self, counts: impl Fn(u32) -> bool) -> BTreeSet<String> {
        let Some(selected) = &self.selected else { return BTreeSet::new() };
        let is_selected = |number| selected.contains(&number) || selected.contains(&0);
        // The tree does not say which columns a policy reads.
        self.columns_that(|it| is_selected(it.number) && counts(it.number.cast_unsigned()) || self.has_policies)
    }

    const fn shows_all_rows(&self) -> bool {
        self.has_usage && !self.hides_rows
    }

    fn access(&self, table_and_where: String) -> TableAccess {
        TableAccess { table_and_where, columns: self.columns_that(|column| column.has_select) }
    }

    fn identity(&self) -> ReplicaIdentity {
        let key = match self.replica_identity.as_str() {
            "f" => return ReplicaIdentity::Full,
            "d" => self.columns_that(|column| column.is_primary),
            "i" => self.columns_that(|column| column.is_replica_key),
            _ => BTreeSet::new(),
        };
        if key.is_empty() { ReplicaIdentity::None } else { ReplicaIdentity::Key(key) }
    }

    fn primary_key(&self) -> Option<BTreeSet<String>> {
        let key = self.columns_that(|column| column.is_primary);
        let has_generated = self.columns.iter().any(|column| column.is_primary && column.is_generated);
        (!key.is_empty() && !has_generated).then_some(key)
    }
}

impl RelationColumn {
    fn from_row(row: &Row) -> Result<Self, Error> {
        Ok(Self {
            number: row.try_get("attnum")?,
            name: row.try_get("attname")?,
            type_oid: row.try_get("atttypid")?,
            is_generated: row.try_get("is_generated")?,
            has_select: row.try_get("has_select")?,
            has_doubtful_nulls: row.try_get("has_doubtful_nulls")?,
            is_indexed: row.try_get("is_indexed")?,
            is_primary: row.try_get("is_primary")?,
            is_replica_key: row.try_get("is_replica_key")?,
        })
    }
}
