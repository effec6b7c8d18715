//! Compares two configurations key by key during a reload.

/// A key whose value differs between two configurations.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Difference {
    /// The key's dotted path. An added or removed group is reported once, under the group's path.
    pub key: String,
    /// Whether the change can take effect without a restart.
    pub live: bool,
}

/// A reload lists the frozen keys first, and then the others by table, in this order. Scripts may compare its output.
const REPORT_ORDER: [&str; 8] = ["groups", "node", "cluster", "redis", "proxy", "security", "console", "tracing"];

/// Collects differences while tracking the path of the key being compared.
pub(super) struct Differences<'a> {
    path: String,
    live: bool,
    /// Whether the key follows the frozen keys of its table.
    is_added: bool,
    found: &'a mut Vec<(Difference, bool)>,
}

impl Differences<'_> {
    /// Returns the differences that `compare` records.
    pub(super) fn collect(compare: impl FnOnce(&mut Differences<'_>)) -> Vec<Difference> {
        let mut found = Vec::new();
        compare(&mut Differences { path: String::new(), live: false, is_added: false, found: &mut found });
        found.sort_by_key(|(Difference { key, .. }, is_added)| {
            let table = key.split('.').next().unwrap_or(key);
            let is_frozen = !is_added && matches!(table, "node" | "cluster" | "groups") || key == "security.insecure";
            (!is_frozen).then(|| REPORT_ORDER.iter().position(|name| *name == table))
        });
        found.into_iter().map(|(difference, _)| difference).collect()
    }

    pub(super) fn is_live(&self) -> bool {
        self.live
    }

    pub(super) fn begin_added_keys(&mut self) {
        self.is_added = true;
    }

    /// Returns a collector for the child key `name`.
    pub(super) fn at(&mut self, name: &str, live: bool) -> Differences<'_> {
        let dot = if self.path.is_empty() { "" } else { "." };
        Differences { path: format!("{}{dot}{name}", self.path), live, is_added: self.is_added, found: self.found }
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

    /// Records that the current key differs, once even if several fields depend on it.
    pub(super) fn record(&mut self) {
        if self.found.iter().all(|(known, _)| known.key != self.path) {
            self.found.push((Difference { key: self.path.clone(), live: self.live }, self.is_added));
        }
    }
}
