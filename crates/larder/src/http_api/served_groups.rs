//! [`ServedGroups`]: the groups that the API serves, and how long clients may cache their values.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwapOption;
use larder_core::{Group, Node};

/// The groups that the API serves. Without a list, those are all that the node has when a request arrives, and clients
/// must revalidate every value.
#[derive(Default)]
pub(super) struct ServedGroups(ArcSwapOption<GroupList>);

/// Each group with the time for which clients may cache its values.
type GroupList = BTreeMap<Arc<str>, (Group, Duration)>;

impl ServedGroups {
    pub(super) fn set_list(&self, groups: Vec<Group>, max_ages: &HashMap<String, Duration>) {
        let listed = groups.into_iter().map(|group| {
            let max_age = max_ages.get(&**group.name()).copied().unwrap_or_default();
            (group.name().clone(), (group, max_age))
        });
        self.0.store(Some(Arc::new(listed.collect())));
    }

    /// Returns the named group and how long clients may cache its values.
    #[inline]
    pub(super) fn find(&self, node: &Node, name: &str) -> Option<(Group, Duration)> {
        match &*self.0.load() {
            None => Some((node.group(name).ok()?, Duration::ZERO)),
            Some(groups) => groups.get(name).cloned(),
        }
    }

    /// Returns the groups, sorted by name.
    pub(super) fn list(&self, node: &Node) -> Vec<Group> {
        match &*self.0.load() {
            None => node.groups(),
            Some(groups) => groups.values().map(|(group, _)| group.clone()).collect(),
        }
    }
}
