//! [`CatalogWatch`]: notices that the schema behind a query has changed.
//!
//! A migration, a restore or a swapped table changes a query's results without changing any row. A feed therefore
//! compares a *fingerprint* of the catalog. That covers the query's own relations, and all other kinds of objects as a
//! whole, because nothing records which of those a function uses, or which a name would find.

mod connection;
mod scopes;
mod tree;

use std::collections::BTreeSet;

use tokio_postgres::{Client, Error, Statement, types::Type};

pub(super) use self::{
    connection::{FeedConnection, NoticeInbox},
    scopes::TreePlace,
    tree::{FIRST_USER_OID, QueryTree, TreeNode},
};

/// A recursive query that pairs each type in `start(id)` with itself, and with all types that its values have inside them.
/// Before PostgreSQL 14, there are no multiranges.
pub(super) const TYPE_PARTS: &str = "
    part(whole, id) AS (
        SELECT id, id FROM start
        UNION SELECT whole, unnest(ARRAY[typelem, typbasetype]
            || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0)
            || ARRAY(SELECT rngsubtype FROM pg_range WHERE typtype IN ('r', 'm')
                AND id::text IN (rngtypid::text, to_jsonb(pg_range) ->> 'rngmultitypid')))
        FROM part JOIN pg_type ON pg_type.oid = id)";

/// Adds their partitions and their parents to the relations `$1`, and their columns' types to the types `$2`.
const FAMILIES: &str = "
    down(id) AS (SELECT unnest($1) UNION SELECT inhrelid FROM pg_inherits JOIN down ON inhparent = id),
    up(id) AS (SELECT id FROM down UNION SELECT unnest(ARRAY(SELECT inhparent FROM pg_inherits WHERE inhrelid = id)) FROM up),
    start(id) AS (SELECT unnest($2)
        UNION SELECT unnest(ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = id AND attnum > 0)) FROM up)";

/// Describes the relations `$1`, the row types `$2` and all composite types, what could hide those relations in the schemas `$3`,
/// and the roles that the users `$4` belong to. Every change to a row of the catalog gives it a new `xmin`, and `VACUUM`
/// and `ANALYZE` don't. None of this waits for a lock on the user's tables.
///
/// Planning this takes five times as long as running it. The subquery hides the length of `$1`, so that the server keeps
/// one plan, and `OFFSET 0` makes that plan use an index for each relation, so that it suits any length.
const RELATIONS: &str = "
    WITH RECURSIVE
        relation AS (SELECT it.* FROM unnest((SELECT $1)) AS id, LATERAL (
            SELECT oid, xmin, relname, relnamespace, relrowsecurity, relhassubclass FROM pg_class WHERE oid = id OFFSET 0) AS it),
        role(id) AS (SELECT oid FROM pg_roles WHERE rolname = ANY($4)
            UNION SELECT roleid FROM pg_auth_members JOIN role ON member = id),
        temporary(id) AS (SELECT oid FROM pg_namespace WHERE nspname ~ '^pg_(toast_)?temp_'),
        row_type AS (SELECT it.* FROM unnest($2) AS id, LATERAL (SELECT oid, xmin FROM pg_class WHERE oid = id OFFSET 0) AS it
            UNION ALL SELECT oid, xmin FROM pg_class
                WHERE oid >= 16384 AND relkind = 'c' AND relnamespace NOT IN (TABLE temporary))
    SELECT fact FROM relation, LATERAL (
        SELECT concat_ws(' ', 'class', relation.oid, relation.xmin)
        UNION ALL SELECT concat_ws(' ', 'namesake', oid) FROM pg_class WHERE relname = relation.relname
            AND relnamespace = ANY(ARRAY(SELECT oid FROM pg_namespace WHERE nspname = ANY($3)))
        UNION ALL SELECT concat_ws(' ', 'column', attrelid, attnum, xmin) FROM pg_attribute
            WHERE attrelid = relation.oid AND attnum > 0
        UNION ALL SELECT concat_ws(' ', 'view', oid, xmin) FROM pg_rewrite WHERE ev_class = relation.oid
        UNION ALL SELECT concat_ws(' ', 'policy', oid, xmin) FROM pg_policy WHERE polrelid = relation.oid
        UNION ALL SELECT concat_ws(' ', 'trigger', oid, xmin) FROM pg_trigger WHERE tgrelid = relation.oid AND NOT tgisinternal
        UNION ALL SELECT concat_ws(' ', 'child', inhrelid, xmin) FROM pg_inherits
            WHERE inhparent = relation.oid AND relation.relhassubclass
        UNION ALL SELECT concat_ws(' ', 'unique', indexrelid, xmin) FROM pg_index WHERE indrelid = relation.oid AND indisunique
        OFFSET 0) AS facts (fact)
    UNION ALL SELECT concat_ws(' ', 'row type', oid, xmin) FROM row_type
    UNION ALL SELECT concat_ws(' ', 'field', attrelid, attnum, xmin) FROM pg_attribute
        WHERE attrelid = ANY(ARRAY(SELECT oid FROM row_type)) AND attnum > 0
    UNION ALL SELECT concat_ws(' ', 'member', roleid, member, xmin) FROM pg_auth_members
        WHERE member IN (TABLE role) OR EXISTS (SELECT FROM relation WHERE relrowsecurity)
    UNION ALL SELECT concat_ws(' ', 'exempt', oid) FROM pg_roles
        WHERE (rolsuper OR rolbypassrls) AND EXISTS (SELECT FROM relation WHERE relrowsecurity)";

/// The other catalogs that a query may depend on, each with the condition for its rows that count. Users' objects have
/// OIDs from 16384 on. Of the built-in ones, only those for text search are meant to be altered.
const CATALOGS: [(&str, &str); 19] = [
    ("pg_namespace", "oid NOT IN (TABLE temporary)"),
    ("pg_proc", "oid >= 16384 AND pronamespace NOT IN (TABLE temporary)"),
    ("pg_operator", "oid >= 16384 AND oprnamespace NOT IN (TABLE temporary)"),
    // Each table has a row type and an array of that.
    ("pg_type", "oid >= 16384 AND typnamespace NOT IN (TABLE temporary) AND typrelid = 0 AND typarray <> 0"),
    ("pg_enum", "(SELECT typnamespace FROM pg_type WHERE oid = enumtypid) NOT IN (TABLE temporary)"),
    ("pg_constraint", "contypid >= 16384 AND connamespace NOT IN (TABLE temporary)"),
    ("pg_cast", "oid >= 16384 AND (SELECT typnamespace FROM pg_type WHERE oid = castsource) NOT IN (TABLE temporary)"),
    ("pg_collation", "oid >= 16384 AND collnamespace NOT IN (TABLE temporary)"),
    ("pg_conversion", "oid >= 16384"),
    ("pg_opclass", "oid >= 16384"),
    ("pg_amop", "oid >= 16384"),
    ("pg_amproc", "oid >= 16384"),
    ("pg_extension", "true"),
    ("pg_transform", "true"),
    ("pg_ts_config", "true"),
    ("pg_ts_config_map", "true"),
    ("pg_ts_dict", "true"),
    ("pg_ts_parser", "true"),
    ("pg_ts_template", "true"),
];

/// Describes how the relations `$1` are published. Others' publications count, because they can make updates fail.
const PUBLICATIONS: &str = "
    UNION ALL SELECT concat_ws(' ', 'publication', oid, xmin) FROM pg_publication
    UNION ALL SELECT concat_ws(' ', 'published', it.oid, it.xmin) FROM relation,
        LATERAL (SELECT oid, xmin FROM pg_publication_rel WHERE prrelid = relation.oid OFFSET 0) AS it
    UNION ALL SELECT concat_ws(' ', 'schema', oid, xmin) FROM pg_publication_namespace
        WHERE pnnspid IN (SELECT relnamespace FROM relation)";

/// The kinds of facts that also change with what a query does not use. [`DEPENDENCIES`] takes their place.
const BROAD_FACTS: &str = "class|column|trigger|unique";

/// The kinds of facts that matter only to a query which uses objects that are not built in.
const FACTS_OF_USERS_OBJECTS: &str = "row type|field|pg_(?!ts_)\\w+";

/// Describes the relations as far as a query depends on them that reads the columns `$5`.
///
/// A change that is undone between two looks must count too, so this still uses `xmin` where it can. That of the row type
/// changes with the relation's name and owner.
const DEPENDENCIES: &str = "
    UNION ALL SELECT concat_ws(' ', 'table', pg_class.oid, relfilenode, relreplident, pg_class.relhassubclass, reloptions,
        (SELECT xmin FROM pg_type WHERE oid = reltype),
        (SELECT indexrelid FROM pg_index WHERE indrelid = pg_class.oid AND indisreplident),
        (SELECT indkey FROM pg_index WHERE indrelid = pg_class.oid AND indisprimary),
        CASE WHEN pg_class.relrowsecurity OR EXISTS (SELECT FROM pg_policy WHERE polrelid = pg_class.oid) THEN pg_class.xmin END,
        ARRAY(SELECT has_table_privilege(name::name, pg_class.oid, 'SELECT') FROM unnest($4) AS name))
        FROM relation JOIN pg_class ON pg_class.oid = relation.oid
    UNION ALL SELECT concat_ws(' ', 'used', attrelid, attnum, it.xmin) FROM relation, LATERAL (
        SELECT attrelid, attnum, xmin FROM pg_attribute WHERE attrelid = relation.oid AND attname = ANY($5) OFFSET 0) AS it
    UNION ALL SELECT concat_ws(' ', 'namespace', oid, xmin) FROM pg_namespace
        WHERE nspname = ANY($3) OR oid IN (SELECT relnamespace FROM relation)";

/// The parts of the catalog on which some queries depend in particular.
#[derive(Default, PartialEq, Eq, Hash)]
pub(super) struct CatalogWatch {
    pub(super) relations: BTreeSet<u32>,
    /// The relations whose rows are values in the queries.
    row_types: BTreeSet<u32>,
    /// The schemas in which names are looked up.
    pub(super) schemas: BTreeSet<String>,
    users: BTreeSet<String>,
}

/// A hash of what a [`CatalogWatch`] covers.
pub(super) type Fingerprint = String;

/// The prepared statement that takes fingerprints.
pub(super) struct Fingerprinter(Statement);

impl CatalogWatch {
    /// `load_user` runs the query, if the client's user does not.
    pub(super) async fn of(client: &Client, tree: &QueryTree, load_user: Option<&str>) -> Result<Self, Error> {
        let sql = format!(
            "WITH RECURSIVE {FAMILIES}, {TYPE_PARTS}
            SELECT ARRAY(TABLE up), ARRAY(SELECT typrelid FROM part JOIN pg_type ON oid = id WHERE typrelid <> 0),
                current_schemas(false)::text[], current_user::text"
        );
        let relations = Vec::from_iter(tree.relations());
        let types = Vec::from_iter(tree.types());
        let row = client.query_typed_one(&sql, &[(&relations, Type::OID_ARRAY), (&types, Type::OID_ARRAY)]).await?;
        Ok(Self {
            relations: BTreeSet::from_iter(row.try_get::<_, Vec<u32>>(0)?),
            row_types: BTreeSet::from_iter(row.try_get::<_, Vec<u32>>(1)?),
            schemas: BTreeSet::from_iter(row.try_get::<_, Vec<String>>(2)?),
            users: load_user.into_iter().chain([row.try_get(3)?]).map(str::to_owned).collect(),
        })
    }

    pub(super) fn union<'all>(watches: impl Iterator<Item = &'all Self>) -> Self {
        let mut union = Self::default();
        for watch in watches {
            union.relations.extend(&watch.relations);
            union.row_types.extend(&watch.row_types);
            union.schemas.extend(watch.schemas.iter().cloned());
            union.users.extend(watch.users.iter().cloned());
        }
        union
    }

    /// Takes a narrower fingerprint, of only what the results of a query can depend on that reads these columns. Needs
    /// PostgreSQL 15.
    pub(super) async fn fingerprint_dependencies(
        &self,
        client: &Client,
        columns: &BTreeSet<String>,
        has_users_objects: bool,
    ) -> Result<Fingerprint, Error> {
        let skipped = [BROAD_FACTS, FACTS_OF_USERS_OBJECTS][..if has_users_objects { 1 } else { 2 }].join("|");
        let sql = format!("{} WHERE fact !~ $6", fingerprint_sql(&format!("{PUBLICATIONS}{DEPENDENCIES}")));
        let statement =
            client.prepare_typed(&sql, &[&PARAMETERS[..], &[Type::TEXT_ARRAY, Type::TEXT]].concat()).await?;
        let [relations, row_types] = [&self.relations, &self.row_types].map(Vec::from_iter);
        let [schemas, users, columns] = [&self.schemas, &self.users, columns].map(Vec::from_iter);
        let pattern = format!("^({skipped}) ");
        client.query_one(&statement, &[&relations, &row_types, &schemas, &users, &columns, &pattern]).await?.try_get(0)
    }
}

impl Fingerprinter {
    pub(super) async fn of_definitions(client: &Client) -> Result<Self, Error> {
        Self::prepare(client, "").await
    }

    /// Needs PostgreSQL 15.
    pub(super) async fn with_publication(client: &Client) -> Result<Self, Error> {
        Self::prepare(client, PUBLICATIONS).await
    }

    async fn prepare(client: &Client, further_facts: &str) -> Result<Self, Error> {
        client.prepare_typed(&fingerprint_sql(further_facts), &PARAMETERS).await.map(Self)
    }

    pub(super) async fn take(&self, client: &Client, watch: &CatalogWatch) -> Result<Fingerprint, Error> {
        let [relations, row_types] = [&watch.relations, &watch.row_types].map(Vec::from_iter);
        let [schemas, users] = [&watch.schemas, &watch.users].map(Vec::from_iter);
        client.query_one(&self.0, &[&relations, &row_types, &schemas, &users]).await?.try_get(0)
    }
}

/// The types of the fields of a [`CatalogWatch`].
const PARAMETERS: [Type; 4] = [Type::OID_ARRAY, Type::OID_ARRAY, Type::TEXT_ARRAY, Type::TEXT_ARRAY];

fn fingerprint_sql(further_facts: &str) -> String {
    let catalogs = String::from_iter(CATALOGS.map(|(catalog, condition)| {
        format!(" UNION ALL SELECT '{catalog} ' || xmin::text FROM {catalog} WHERE {condition}")
    }));
    format!("SELECT sum(hashtextextended(fact, 0))::text FROM ({RELATIONS}{catalogs}{further_facts}) AS facts (fact)")
}
