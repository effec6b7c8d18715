//! [`ServedGroups`]: the groups that the API serves, and how long clients may cache their values.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use larder_core::{Error, Group, GroupConfig, Node};

/// The groups that the API serves.
pub(super) enum ServedGroups {
    /// The groups that the node has when a request arrives. Clients must revalidate every value.
    All,
    /// A fixed set, which requests read without a lock.
    Listed(BTreeMap<Arc<str>, ListedGroup>),
}

/// A group and its HTTP-specific settings.
pub(super) struct ListedGroup {
    group: Group,
    /// How long clients may cache the group's values.
    max_age_ns: AtomicU64,
}

impl ServedGroups {
    pub(super) fn listed(groups: Vec<Group>, max_ages: &HashMap<String, Duration>) -> Self {
        let listed = groups.into_iter().map(|group| {
            let max_age = max_ages.get(&**group.name()).copied().unwrap_or_default();
            (group.name().clone(), ListedGroup { group, max_age_ns: nanos(max_age).into() })
        });
        Self::Listed(listed.collect())
    }

    /// Returns the named group and how long clients may cache its values.
    #[inline]
    pub(super) fn find(&self, node: &Node, name: &str) -> Option<(Cow<'_, Group>, Duration)> {
        match self {
            Self::All => Some((Cow::Owned(node.group(name).ok()?), Duration::ZERO)),
            Self::Listed(groups) => {
                let ListedGroup { group, max_age_ns } = groups.get(name)?;
                Some((Cow::Borrowed(group), Duration::from_nanos(max_age_ns.load(Relaxed))))
            }
        }
    }

    /// Returns the groups, sorted by name.
    pub(super) fn list(&self, node: &Node) -> Vec<Group> {
        match self {
            Self::All => node.groups(),
            Self::Listed(groups) => groups.values().map(|listed| listed.group.clone()).collect(),
        }
    }

    /// Changes the settings of a listed group. Does nothing for any other name.
    pub(super) fn update(&self, name: &str, config: GroupConfig, max_age: Duration) -> Result<(), Error> {
        if let Self::Listed(groups) = self
            && let Some(listed) = groups.get(name)
        {
            listed.group.set_config(config)?;
            listed.max_age_ns.store(nanos(max_age), Relaxed);
        }
        Ok(())
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
