//! [`CatalogWatch`]: notices that the schema behind a query has changed.
//!
//! A migration, a restore or a swapped table changes a query's results without changing any row. A feed therefore
//! compares a *fingerprint* of the catalog's rows that describe what the query uses.

mod connection;
mod tree;

use std::collections::BTreeSet;

use tokio_postgres::{Client, Error, Statement, types::Type};

pub(super) use self::{
    connection::{FeedConnection, NoticeInbox},
    tree::{QueryTree, TreeNode},
};

/// Adds their partitions and their parents to the relations `$1`. Also returns the schemas in which names are looked up.
const FAMILIES: &str = "
    WITH RECURSIVE
        down(id) AS (SELECT unnest($1) UNION SELECT inhrelid FROM pg_inherits JOIN down ON inhparent = id),
        up(id) AS (SELECT id FROM down UNION SELECT inhparent FROM pg_inherits JOIN up ON inhrelid = id)
    SELECT ARRAY(SELECT id FROM up), current_schemas(false)::text[]";

/// Describes the relations `$1`, the functions `$2`, and what could hide those relations in the schemas `$3`. Every
/// change to a row of the catalog gives it a new `xmin`, and `VACUUM` and `ANALYZE` don't. None of this waits for a lock
/// on the user's tables.
const DEFINITIONS: &str = "
    WITH relation AS (SELECT oid, xmin, relname, relnamespace, relrowsecurity FROM pg_class WHERE oid = ANY($1)),
        attribute AS (SELECT attrelid, attnum, atttypid, xmin FROM pg_attribute WHERE attrelid = ANY($1) AND attnum > 0),
        type AS (
            SELECT oid, typrelid FROM pg_type WHERE oid = ANY(ARRAY(
                SELECT unnest(ARRAY[oid, typelem, typbasetype]) FROM pg_type
                WHERE oid = ANY(ARRAY(SELECT atttypid FROM attribute)))))
    SELECT concat_ws(' ', 'class', oid, xmin, relnamespace::regnamespace) FROM relation
    UNION ALL SELECT concat_ws(' ', 'namesake', oid) FROM pg_class
        WHERE relname = ANY(ARRAY(SELECT relname FROM relation))
        AND relnamespace = ANY(ARRAY(SELECT oid FROM pg_namespace WHERE nspname = ANY($3)))
    UNION ALL SELECT concat_ws(' ', 'column', attrelid, attnum, xmin) FROM attribute
    UNION ALL SELECT concat_ws(' ', 'field', attrelid, attnum, xmin) FROM pg_attribute
        WHERE attrelid = ANY(ARRAY(SELECT typrelid FROM type))
    UNION ALL SELECT concat_ws(' ', 'label', oid, xmin) FROM pg_enum WHERE enumtypid = ANY(ARRAY(SELECT oid FROM type))
    UNION ALL SELECT concat_ws(' ', 'view', oid, xmin) FROM pg_rewrite WHERE ev_class = ANY($1)
    UNION ALL SELECT concat_ws(' ', 'policy', oid, xmin) FROM pg_policy WHERE polrelid = ANY($1)
    UNION ALL SELECT concat_ws(' ', 'trigger', oid, xmin) FROM pg_trigger WHERE tgrelid = ANY($1) AND NOT tgisinternal
    UNION ALL SELECT concat_ws(' ', 'child', inhrelid, xmin) FROM pg_inherits WHERE inhparent = ANY($1)
    UNION ALL SELECT concat_ws(' ', 'unique', indexrelid, xmin) FROM pg_index WHERE indrelid = ANY($1) AND indisunique
    UNION ALL SELECT concat_ws(' ', 'function', oid, xmin) FROM pg_proc WHERE oid = ANY($2)
    UNION ALL SELECT concat_ws(' ', 'member', roleid, member, xmin) FROM pg_auth_members
        WHERE EXISTS (SELECT FROM relation WHERE relrowsecurity)
    UNION ALL SELECT concat_ws(' ', 'exempt', oid) FROM pg_roles
        WHERE (rolsuper OR rolbypassrls) AND EXISTS (SELECT FROM relation WHERE relrowsecurity)";

/// Continues [`DEFINITIONS`] with how those relations are published.
const PUBLICATION: &str = "
    UNION ALL SELECT concat_ws(' ', 'publication', oid, xmin) FROM pg_publication WHERE pubname = 'larder'
    UNION ALL SELECT concat_ws(' ', 'published', it.oid, it.xmin) FROM pg_publication_rel AS it
        JOIN pg_publication ON pg_publication.oid = prpubid WHERE pubname = 'larder' AND prrelid = ANY($1)
    UNION ALL SELECT concat_ws(' ', 'schema', it.oid, it.xmin) FROM pg_publication_namespace AS it
        JOIN pg_publication ON pg_publication.oid = pnpubid
        WHERE pubname = 'larder' AND pnnspid IN (SELECT relnamespace FROM relation)";

/// The parts of the catalog on which some queries depend.
#[derive(Default)]
pub(super) struct CatalogWatch {
    pub(super) relations: BTreeSet<u32>,
    functions: BTreeSet<u32>,
    schemas: BTreeSet<String>,
}

/// A hash of what a [`CatalogWatch`] covers.
pub(super) type Fingerprint = Vec<u8>;

/// The prepared statement that takes fingerprints.
pub(super) struct Fingerprinter(Statement);

impl CatalogWatch {
    pub(super) async fn of(client: &Client, tree: &QueryTree) -> Result<Self, Error> {
        let row = client.query_typed_one(FAMILIES, &[(&Vec::from_iter(tree.relations()), Type::OID_ARRAY)]).await?;
        let (relations, schemas): (Vec<u32>, Vec<String>) = (row.try_get(0)?, row.try_get(1)?);
        Ok(Self {
            relations: relations.into_iter().collect(),
            functions: tree.functions(),
            schemas: schemas.into_iter().collect(),
        })
    }

    pub(super) fn union<'all>(watches: impl Iterator<Item = &'all Self>) -> Self {
        let mut union = Self::default();
        for watch in watches {
            union.relations.extend(&watch.relations);
            union.functions.extend(&watch.functions);
            union.schemas.extend(watch.schemas.iter().cloned());
        }
        union
    }
}

impl Fingerprinter {
    pub(super) async fn of_definitions(client: &Client) -> Result<Self, Error> {
        Self::prepare(client, DEFINITIONS).await
    }

    /// Needs PostgreSQL 15.
    pub(super) async fn with_publication(client: &Client) -> Result<Self, Error> {
        Self::prepare(client, &format!("{DEFINITIONS}{PUBLICATION}")).await
    }

    async fn prepare(client: &Client, facts: &str) -> Result<Self, Error> {
        let all = "coalesce(string_agg(fact, ',' ORDER BY fact COLLATE \"C\"), '')";
        let sql = format!("SELECT sha256(convert_to({all}, 'UTF8')) FROM ({facts}) AS facts (fact)");
        client.prepare_typed(&sql, &[Type::OID_ARRAY, Type::OID_ARRAY, Type::TEXT_ARRAY]).await.map(Self)
    }

    pub(super) async fn take(&self, client: &Client, watch: &CatalogWatch) -> Result<Fingerprint, Error> {
        let (relations, functions) = (Vec::from_iter(&watch.relations), Vec::from_iter(&watch.functions));
        client.query_one(&self.0, &[&relations, &functions, &Vec::from_iter(&watch.schemas)]).await?.try_get(0)
    }
}
