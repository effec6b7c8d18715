//! [`AnalysedQuery`]: the rules of a query that can be followed, and what the database lacks for that.

use std::collections::{BTreeMap, BTreeSet};

use larder_core::{Excerpt, internal::QueryHazard};

use super::{
    FollowError,
    deadlines::LifetimeQuery,
    meaning::Meaning,
    needs::{Needs, TableNeeds},
    publication::{Membership, PublicationOptions},
    relations::Relations,
    table::Table,
};
use crate::postgres::{
    follow::{error::PublicationError, rules::Rule},
    watch::QueryTree,
};

pub(in crate::postgres::follow) struct AnalysedQuery {
    /// The tables that the plan scans, by their OIDs.
    pub(in crate::postgres::follow) tables: BTreeMap<u32, Table>,
    /// In the order of their tables' OIDs.
    pub(in crate::postgres::follow) rules: Vec<Rule>,
    pub(in crate::postgres::follow) needs: Needs,
    pub(in crate::postgres::follow) meaning: Meaning,
    /// Set if the query reads the clock.
    pub(in crate::postgres::follow) lifetime: Option<LifetimeQuery>,
    /// The names of the partitioned tables that the set-up publishes as a whole.
    pub(in crate::postgres::follow) roots: BTreeSet<String>,
    /// The tables that row security applies to in this query, each with whether it hides all their rows.
    pub(in crate::postgres::follow) secured: BTreeMap<String, bool>,
    /// `None` if there is no publication.
    publication: Option<PublicationOptions>,
}

impl AnalysedQuery {
    /// Fails if publishing a table would make its updates fail.
    pub(super) fn new(
        tree: &QueryTree,
        relations: &Relations,
        mut tables: BTreeMap<u32, Table>,
        (mut rules, meaning, lifetime): (Vec<Rule>, Meaning, Option<LifetimeQuery>),
        publication: Option<PublicationOptions>,
    ) -> Result<Self, FollowError> {
        rules.sort_by_key(|rule| rule.table);
        tables.retain(|oid, _| !rules_of(&rules, *oid).is_empty());
        tables.values().try_for_each(Table::check_identity)?;
        let needs = tables.iter().map(|(oid, table)| (*oid, TableNeeds::new(table, rules_of(&rules, *oid)))).collect();

        let is_via_root = publication.is_some_and(|options| options.is_via_root);
        let roots = if is_via_root { BTreeSet::new() } else { relations.publishable_roots() };

        let secured = tree.secured_relations().into_iter();
        let secured = secured.filter_map(|(oid, hides_all)| Some((relations.name(oid)?.to_owned(), hides_all)));
        Ok(Self { needs, meaning, lifetime, roots, secured: secured.collect(), tables, rules, publication })
    }

    pub(in crate::postgres::follow) fn rules_of(&self, table: u32) -> &[Rule] {
        rules_of(&self.rules, table)
    }

    /// Fails unless the publication has all changes of the query's tables, under their own names.
    pub(in crate::postgres::follow) fn check_publication(&self) -> Result<(), PublicationError> {
        let find_table = |is_wrong: fn(&Table) -> bool| {
            self.tables.values().find(|table| is_wrong(table)).map(|table| table.shape.name.clone())
        };
        if let Some(table) = find_table(|table| !table.is_published()) {
            return Err(PublicationError::UnpublishedTable { table });
        }
        let options = self.publication.ok_or(PublicationError::Missing)?;
        if !options.has_all_changes {
            return Err(PublicationError::OmittedOperations);
        }
        if let Some(table) = find_table(|table| table.own_memberships().any(|it| it.is_via_root)) {
            return Err(PublicationError::ViaPartitionRoot { table });
        }
        if let Some(table) = find_table(|table| table.own_memberships().any(Membership::is_filtered)) {
            return Err(PublicationError::RowFilter { table });
        }
        Ok(())
    }

    /// Returns what is wrong although the query can be followed.
    pub(in crate::postgres::follow) fn hazards(&self) -> Vec<QueryHazard> {
        let refusals = self.tables.values().filter_map(Table::refusal_of_updates).map(QueryHazard::UpdatesRefused);
        let hidden = self.secured.iter().filter(|(_, hides_all)| **hides_all).map(|(table, _)| {
            let table = Excerpt(table);
            let cure = "create a policy for SELECT that applies to it";
            QueryHazard::RowsHidden(format!("no policy lets Larder's role read a row of {table}: {cure}"))
        });
        refusals.chain(hidden).collect()
    }
}

fn rules_of(sorted: &[Rule], table: u32) -> &[Rule] {
    let start = sorted.partition_point(|rule| rule.table < table);
    let end = sorted.partition_point(|rule| rule.table <= table);
    &sorted[start..end]
}
