//! Finds out how tables are published, and whether that makes PostgreSQL refuse their updates.
//!
//! The server refuses to update a published table unless each publication can send the table's *replica identity*, which
//! tells a reader which row has changed. The view `pg_publication_tables` is not used here, because it locks the tables
//! and takes quadratic time.

use std::collections::{BTreeSet, HashMap};

use larder_core::Excerpt;
use tokio_postgres::{Client, Error, Row, types::Type};

/// The name of Larder's own publication.
const OWN: &str = "larder";

/// Has a row for each way in which a publication has the table `followed`, which may be through the table above it. In a
/// publication of all tables, a listed table is an exception.
///
/// `OFFSET 0` keeps the server from searching all tables of a publication, which it may still believe to be empty.
pub(in crate::postgres::follow) const MEMBERSHIPS: &str = "\
    FROM pg_class AS member CROSS JOIN pg_publication
      LEFT JOIN LATERAL (SELECT * FROM pg_publication_rel WHERE prrelid = member.oid OFFSET 0) AS listing
        ON prpubid = pg_publication.oid
    WHERE member.oid = ANY(followed || ARRAY(SELECT relid FROM pg_partition_ancestors(followed)))
      AND CASE WHEN puballtables THEN prrelid IS NULL AND NOT relispartition ELSE prrelid IS NOT NULL
        OR EXISTS (SELECT FROM pg_publication_namespace WHERE pnpubid = pg_publication.oid AND pnnspid = relnamespace) END";

/// Whether the table `pg_class` can be published with the identity that it has. Since PostgreSQL 18, updates fail if the
/// identity has a generated column that is not published, and a key with one would make them fail after an upgrade.
pub(in crate::postgres::follow) const HAS_SAFE_IDENTITY: &str = "\
    CASE relreplident
      WHEN 'f' THEN current_setting('server_version_num')::int < 180000
        OR NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = pg_class.oid AND attgenerated <> '' AND NOT attisdropped)
      ELSE EXISTS (SELECT FROM pg_index WHERE indrelid = pg_class.oid AND indisvalid AND indimmediate
        AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END
        AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = indrelid AND attgenerated <> ''
          AND attnum = ANY((indkey::int2[])[:indnkeyatts - 1])))
      END";

/// The column `pubgencols` exists since PostgreSQL 18, and so do virtual columns.
const MEMBERSHIP_FIELDS: &str = r"
    quote_ident(pubname) AS publication, pubupdate OR pubdelete AS needs_identity,
    pubviaroot AND member.oid <> followed AS is_via_root, prattrs IS NOT NULL AS has_column_list,
    ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = member.oid AND attnum > 0 AND NOT attisdropped
        AND coalesce(attnum <> ALL(prattrs), attgenerated = 'v'
            OR attgenerated = 's' AND to_jsonb(pg_publication) ->> 'pubgencols' = 'n')) AS omitted,
    CASE WHEN prqual IS NOT NULL THEN ARRAY(SELECT attname::text FROM pg_attribute
        WHERE attrelid = member.oid AND prqual::text ~ format(':varattno %s ', attnum)) END AS filtered";

const OPTIONS: &str =
    "SELECT pubinsert AND pubupdate AND pubdelete AND pubtruncate, pubviaroot FROM pg_publication WHERE pubname = $1";

/// The options of Larder's publication.
#[derive(Clone, Copy)]
pub(super) struct PublicationOptions {
    pub(super) has_all_changes: bool,
    /// Whether the changes of a partition are reported as those of a published table above it.
    pub(super) is_via_root: bool,
}

#[derive(Clone, PartialEq, Eq)]
pub(in crate::postgres::follow) enum ReplicaIdentity {
    None,
    Key(BTreeSet<String>),
    Full,
}

/// One way in which a publication has a table.
pub(super) struct Membership {
    /// The name as SQL needs it.
    publication: String,
    /// Whether it publishes updates or deletes.
    pub(super) needs_identity: bool,
    pub(super) is_via_root: bool,
    has_column_list: bool,
    /// The columns that the publication leaves out.
    omitted: Vec<String>,
    /// The columns in the publication's `WHERE`, if it has one.
    filtered: Option<Vec<String>>,
}

impl PublicationOptions {
    /// Returns `None` if the publication does not exist.
    pub(super) async fn read(client: &Client) -> Result<Option<Self>, Error> {
        let Some(row) = client.query_typed_opt(OPTIONS, &[(&OWN, Type::TEXT)]).await? else { return Ok(None) };
        Ok(Some(Self { has_all_changes: row.try_get(0)?, is_via_root: row.try_get(1)? }))
    }
}

impl Membership {
    /// Returns the memberships of these tables, in all publications.
    pub(super) async fn read(client: &Client, tables: &[u32]) -> Result<HashMap<u32, Vec<Self>>, Error> {
        let sql = format!(
            "SELECT followed::oid, found.* FROM unnest($1::regclass[]) AS followed,
                LATERAL (SELECT {MEMBERSHIP_FIELDS} {MEMBERSHIPS} OFFSET 0) AS found"
        );
        let mut memberships = HashMap::<_, Vec<_>>::new();
        for row in client.query_typed(&sql, &[(&tables, Type::OID_ARRAY)]).await? {
            memberships.entry(row.try_get("followed")?).or_default().push(Self::from_row(&row)?);
        }
        Ok(memberships)
    }

    fn from_row(row: &Row) -> Result<Self, Error> {
        Ok(Self {
            publication: row.try_get("publication")?,
            needs_identity: row.try_get("needs_identity")?,
            is_via_root: row.try_get("is_via_root")?,
            has_column_list: row.try_get("has_column_list")?,
            omitted: row.try_get("omitted")?,
            filtered: row.try_get("filtered")?,
        })
    }

    pub(super) fn is_own(&self) -> bool {
        self.publication == OWN
    }

    pub(super) const fn is_filtered(&self) -> bool {
        self.filtered.is_some()
    }

    /// Returns why the server would refuse to update the table if it had this identity, and how that can be cured
    /// without resetting the identity.
    pub(super) fn refusal_with(&self, identity: &ReplicaIdentity) -> Option<(String, String)> {
        if !self.needs_identity {
            return None;
        }
        let name = Excerpt(&self.publication);
        let key = match identity {
            ReplicaIdentity::None => {
                let cure = "give it a primary key as its replica identity, or drop it from that publication";
                return Some((
                    format!("it is in the publication {name}, and has no replica identity"),
                    cure.to_owned(),
                ));
            }
            ReplicaIdentity::Full if self.has_column_list => {
                let cause = format!("it has a full replica identity, and the publication {name} lists its columns");
                return Some((cause, "remove that list".to_owned()));
            }
            ReplicaIdentity::Full => None,
            ReplicaIdentity::Key(key) => Some(key),
        };
        let is_in_identity = |column: &&String| key.is_none_or(|key| key.contains(*column));
        if let Some(column) = self.omitted.iter().find(is_in_identity) {
            let cause = format!("the publication {name} lacks the column {} of its replica identity", Excerpt(column));
            let cure = if self.has_column_list {
                "publish that column".to_owned()
            } else {
                format!(
                    "make it a stored column and run ALTER PUBLICATION {name} SET (publish_generated_columns = stored)"
                )
            };
            return Some((cause, cure));
        }
        let column = Excerpt(self.filtered.iter().flatten().find(|column| !is_in_identity(column))?);
        let cause =
            format!("the publication {name} filters by its column {column}, which is not in its replica identity");
        Some((cause, "remove that WHERE".to_owned()))
    }
}
