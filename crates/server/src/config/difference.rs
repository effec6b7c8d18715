//! Compares two configurations key by key during a reload.

/// A key whose value differs between two configurations, as returned by
/// [`Config::take_live`](super::Config::take_live).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Difference {
    /// The key's dotted path. An added or removed group is reported once, under the group's path.
    pub key: String,
    /// Whether the change can take effect without a restart.
    pub live: bool,
}

/// Collects differences while tracking the path of the key being compared.
pub(super) struct Differences<'a> {
    path: String,
    live: bool,
    found: &'a mut Vec<Difference>,
}

impl<'a> Differences<'a> {
    pub(super) fn new(found: &'a mut Vec<Difference>) -> Self {
        Self { path: String::new(), live: false, found }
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
        self.found.push(Difference { key: self.path.clone(), live: self.live });
    }
}
