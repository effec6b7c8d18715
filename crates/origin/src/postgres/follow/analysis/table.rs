//! [`Table`]: what the analysis knows about a table that a query scans.

use std::collections::BTreeSet;

use larder_core::Excerpt;

use super::{
    FollowError,
    publication::{Membership, ReplicaIdentity},
};
use crate::postgres::follow::rules::TableShape;

/// What the owner of a table should know before they give it a full identity.
pub(in crate::postgres::follow) const FULL_IDENTITY_RISKS: &str = "A full identity writes each old row to the WAL, and \
    makes the table's updates fail once any publication lists its columns. Since PostgreSQL 18, so does a generated \
    column that is virtual, or that any publication leaves out, also Larder's own after an upgrade";

pub(in crate::postgres::follow) struct Table {
    pub(in crate::postgres::follow) shape: TableShape,
    /// The server may leave these columns out of the stream.
    pub(in crate::postgres::follow) generated: BTreeSet<String>,
    /// The columns with which an index begins.
    pub(in crate::postgres::follow) indexed: BTreeSet<String>,
    /// The columns for which the server may send NULL in place of their default.
    pub(super) doubtful_nulls: BTreeSet<String>,
    pub(in crate::postgres::follow) identity: ReplicaIdentity,
    /// The primary key, if it can be a replica identity in every version.
    pub(super) primary_key: Option<BTreeSet<String>>,
    /// Whether publishing the table leaves its updates working.
    pub(super) has_safe_identity: bool,
    pub(super) memberships: Vec<Membership>,
    /// The ways in which Larder's role can read all rows of the table, the most direct first.
    pub(super) accesses: Vec<TableAccess>,
    /// Whether row security hides rows of the table from Larder's role.
    pub(in crate::postgres::follow) hides_rows: bool,
}

pub(super) struct TableAccess {
    /// The text between a query's `FROM` and its condition.
    pub(super) table_and_where: String,
    pub(super) columns: BTreeSet<String>,
}

impl Table {
    pub(super) fn own_memberships(&self) -> impl Iterator<Item = &Membership> {
        self.memberships.iter().filter(|membership| membership.is_own())
    }

    pub(super) fn is_published(&self) -> bool {
        self.own_memberships().next().is_some()
    }

    /// Returns a way to read the used columns of a row by this key.
    pub(super) fn access_by(&self, key: &BTreeSet<String>) -> Option<&TableAccess> {
        self.accesses.iter().find(|access| key.is_subset(&access.columns) && self.shape.used.is_subset(&access.columns))
    }

    /// Fails if publishing the table would make its updates fail.
    pub(super) fn check_identity(&self) -> Result<(), FollowError> {
        if self.has_safe_identity || self.own_memberships().any(|membership| membership.needs_identity) {
            return Ok(());
        }
        let name = Excerpt(&self.shape.name);
        let remedy = if self.works_with_default_identity() {
            self.reset_statement()
        } else if self.identity == ReplicaIdentity::Full {
            "make a primary key without generated columns its replica identity".to_owned()
        } else {
            format!(
                "give it a primary key that is not deferrable and has no generated column, or make a unique index its \
                 identity with REPLICA IDENTITY USING INDEX, or else run \
                 ALTER TABLE {name} REPLICA IDENTITY FULL. {FULL_IDENTITY_RISKS}"
            )
        };
        Err(FollowError::refusal(format!("reads {name}, whose updates would fail if it were published"), &remedy))
    }

    /// Returns why the server refuses to update the table, and the cure.
    pub(super) fn refusal_of_updates(&self) -> Option<String> {
        let (cause, cure) = self.memberships.iter().find_map(|membership| membership.refusal_with(&self.identity))?;
        let cure =
            if self.works_with_default_identity() { format!("{cure}, or {}", self.reset_statement()) } else { cure };
        Some(format!("PostgreSQL refuses to update {}, because {cause}: {cure}", Excerpt(&self.shape.name)))
    }

    /// Returns whether the table has a full identity that neither its updates nor the query's rules need.
    pub(in crate::postgres::follow) fn has_needless_full_identity(&self) -> bool {
        let is_readable = self.primary_key.as_ref().is_some_and(|key| self.access_by(key).is_some());
        self.identity == ReplicaIdentity::Full && is_readable && self.works_with_default_identity()
    }

    fn works_with_default_identity(&self) -> bool {
        let Some(key) = self.primary_key.clone().map(ReplicaIdentity::Key) else { return false };
        self.memberships.iter().all(|membership| membership.refusal_with(&key).is_none())
    }

    pub(in crate::postgres::follow) fn reset_statement(&self) -> String {
        format!("run ALTER TABLE {} REPLICA IDENTITY DEFAULT", Excerpt(&self.shape.name))
    }
}
