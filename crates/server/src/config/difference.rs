//! Compares two configurations key by key during a reload.

/// A key whose value differs between two configurations.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KeyDifference {
    /// The key's dotted path. An added or removed group is reported once, under the group's path.
    pub(crate) key: String,
    /// Whether the change can take effect without a restart.
    pub(crate) live: bool,
}

/// Collects differences while tracking the path of the key being compared.
pub(super) struct Differences<'a> {
    path: String,
    live: bool,
    found: &'a mut Vec<KeyDifference>,
}

impl Differences<'_> {
    /// Returns the differences that `compare` records, in the order of the keys' definitions.
    pub(super) fn collect(compare: impl FnOnce(&mut Differences<'_>)) -> Vec<KeyDifference> {
        let mut found = Vec::new();
        compare(&mut Differences { path: String::new(), live: false, found: &mut found });
        found
    }

    pub(super) fn is_live(&self) -> bool {
        self.live
    }

    /// Returns a collector for the child key `name`.
    pub(super) fn at(&mut self, name: &str, live: bool) -> Differences<'_> {
        let dot = if self.path.is_empty() { "" } else { "." };
        Differences { path: format!("{}{dot}{name}", self.path), live, found: self.found }
    }

    /// Records a difference if the values differ, and applies the new value if the key is reloadable.
    pub(super) fn compare_and_apply<T: PartialEq + Clone>(&mut self, old: &mut T, new: &T) {
        if old == new {
            return;
        }
        self.record();
        if self.live {
            old.clone_from(new);
        }
    }

    /// Records that the current key differs.
    pub(super) fn record(&mut self) {
        self.found.push(KeyDifference { key: self.path.clone(), live: self.live });
    }
}
