//! Maps variables such as `LARDER_GROUPS_USERS_TTL` to the keys that they set.
//!
//! An underscore may stand for a dot, a hyphen or itself, so a name is matched against the keys that exist. Other
//! programs set `LARDER_*` variables too, so a variable that fits no key is never an error.

use std::{collections::BTreeSet, env, ffi::OsString, sync::LazyLock};

use super::{
    Location, Override, ValidationErrors,
    document::{Document, RawValue},
    error::nearest,
    reference,
    settings::add_implied_groups,
};

const PREFIX: &str = "LARDER_";

/// The start of a group's keys in [`reference::key_paths`].
const ANY_GROUP: &str = "groups.NAME.";

/// The tables with free names, each with the character that separates the words of such a name.
const NAME_MAPS: [(&str, &str); 2] = [(".headers", "-"), (".options", "_")];

/// The variables that the commands and the build read or set, without their prefix.
const COMMAND_VARIABLES: [&str; 7] = ["admin", "ca", "commit", "fence", "log", "node", "token"];

/// A variable that ends in one of these words is probably meant to protect a port.
const PASSWORD_WORDS: [&str; 6] = ["auth", "pass", "password", "requirepass", "secret", "token"];

const GENERAL_ADVICE: &str = "see docs/reference/configuration.md";

/// A message for each variable that sets no key.
#[derive(Default)]
pub(super) struct IgnoredVariables {
    /// For the variables that look like a misspelt key.
    pub(super) warnings: Vec<String>,
    /// For the others, which may belong to another program, and so must not fail a strict check.
    pub(super) hints: Vec<String>,
}

/// A variable's name and value. The name is static, because it becomes a [`Location`].
pub(super) type Variable = (&'static str, OsString);

/// Returns the variables of this process that start with `LARDER_`.
pub(super) fn of_process() -> Vec<Variable> {
    static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
        env::vars_os().filter_map(|(name, _)| name.into_string().ok()).filter(|name| name.starts_with(PREFIX)).collect()
    });
    NAMES.iter().filter_map(|name| Some((name.as_str(), env::var_os(name)?))).collect()
}

/// Sets the keys that `variables` name in `file`. `flags` are not applied, but they may name groups and read variables.
pub(super) fn apply(
    variables: &[Variable],
    flags: &[Override],
    file: &mut Document,
    errors: &mut ValidationErrors,
) -> IgnoredVariables {
    let mut referenced = BTreeSet::new();
    collect_references(&file.root.value, &mut referenced);
    for text in flags.iter().map(|flag| &*flag.value).chain(variables.iter().filter_map(|(_, value)| value.to_str())) {
        collect_references(&RawValue::untyped(text.trim_end()), &mut referenced);
    }
    let mut keys = KeyFinder::new(file, flags, variables);
    let sets_key = |(name, value): &&Variable| {
        !value.is_empty() && !referenced.contains(*name) && !is_service_link(name, &value.to_string_lossy())
    };
    let variables = Vec::from_iter(variables.iter().filter(sets_key).cloned());

    // One variable may imply the group that another configures, as `LARDER_REDIS_LISTEN` implies `db1`. So a trial on a
    // copy finds the groups first. Its errors and warnings are dropped, because those that remain come up again.
    let (mut trial, mut dropped) = (file.clone(), ValidationErrors::default());
    set_keys(&variables, &keys, &mut trial, &mut dropped);
    flags.iter().for_each(|flag| trial.set(flag, &mut dropped));
    add_implied_groups(&mut trial);
    let groups = trial.get("groups").and_then(|groups| groups.value.as_table());
    keys.existing_groups.extend(groups.into_iter().flat_map(|groups| groups.keys().cloned()));

    set_keys(&variables, &keys, file, errors)
}

/// Sets the key of each variable in `file`.
fn set_keys(
    variables: &[Variable],
    keys: &KeyFinder,
    file: &mut Document,
    errors: &mut ValidationErrors,
) -> IgnoredVariables {
    let (mut overrides, mut ignored) = (Vec::new(), IgnoredVariables::default());
    for &(name, ref value) in variables {
        let words = words_of(name);
        match (keys.find(&words).as_slice(), value.to_str()) {
            ([], _) if COMMAND_VARIABLES.contains(&words.as_str()) => {}
            ([], _) => {
                let message = |advice| format!("{name} matches no configuration key and is ignored; {advice}");
                match keys.advice(&words) {
                    Some(advice) => ignored.warnings.push(message(advice)),
                    None => ignored.hints.push(message(keys.guess(&words))),
                }
            }
            ([key], Some(value)) => overrides.push(Override::new(name, key, value.trim_end())),
            ([key], None) => errors.add(Location::Flag(name), key, "expected UTF-8 text"),
            (several, _) => {
                let message = format!("this matches {}: use the file or --set instead", several.join(" and "));
                errors.add(Location::Flag(name), "", message);
            }
        }
    }
    // A whole table goes before the keys in it.
    overrides.sort_by(|one, other| one.key.cmp(&other.key));
    overrides.iter().for_each(|variable| file.set(variable, errors));
    ignored
}

fn words_of(name: &str) -> String {
    name.strip_prefix(PREFIX).unwrap_or_default().to_ascii_lowercase()
}

/// Finds keys by their *words*: a variable's name in lower case, without its prefix.
struct KeyFinder {
    paths: Vec<String>,
    /// The file and the flags, which tell how the names of groups and headers are written.
    named: Document,
    /// The words of the variables.
    given: Vec<String>,
    /// The groups that the node will have, including those without a table.
    existing_groups: BTreeSet<String>,
}

impl KeyFinder {
    fn new(file: &Document, flags: &[Override], variables: &[Variable]) -> Self {
        let mut named = file.clone();
        // A flag's errors are reported when it is applied to the real document.
        flags.iter().for_each(|flag| named.set(flag, &mut ValidationErrors::default()));
        let given = variables.iter().map(|(name, _)| words_of(name)).collect();
        Self { paths: reference::key_paths(), named, given, existing_groups: BTreeSet::new() }
    }

    /// Returns the paths that `words` may mean. There are several only if they fit several configured groups.
    fn find(&self, words: &str) -> Vec<String> {
        let Some(words) = words.strip_prefix("groups_") else { return Vec::from_iter(self.find_in("", "", words)) };
        let in_group = |name: &str, rest| self.find_in(ANY_GROUP, &format!("groups.{name}."), rest);
        let splits = || words.match_indices('_').map(|(at, _)| (&words[..at], &words[at + 1..]));
        let configured: Vec<String> = splits()
            .flat_map(|(name, rest)| self.names_in("groups", name).filter_map(move |name| in_group(name, rest)))
            .collect();
        if !configured.is_empty() {
            return configured;
        }
        // A new group gets the shortest name, so that `users_negative_ttl` is not the `ttl` of `users_negative`.
        let mut valid = splits().filter(|(name, _)| larder_core::check_group_name(name).is_ok() && self.may_add(name));
        Vec::from_iter(valid.find_map(|(name, rest)| in_group(name, rest)))
    }

    /// Beside configured groups, an unknown name is more likely a misspelling, unless it is given an origin.
    fn may_add(&self, group: &str) -> bool {
        self.named.get("groups").is_none()
            || self.existing_groups.contains(group)
            || ["origin", "origin_kind"].iter().any(|key| self.given.contains(&format!("groups_{group}_{key}")))
    }

    /// Searches the paths that start with `pattern`, and returns the match with `table` in place of `pattern`.
    fn find_in(&self, pattern: &str, table: &str, words: &str) -> Option<String> {
        self.paths.iter().filter_map(|path| path.strip_prefix(pattern)).find_map(|key| {
            let (rest, path) = (words.strip_prefix(&key.replace('.', "_"))?, format!("{table}{key}"));
            if rest.is_empty() {
                return Some(path);
            }
            let (_, separator) = NAME_MAPS.iter().find(|(end, _)| path.ends_with(end))?;
            let name = rest.strip_prefix('_').filter(|name| !name.is_empty())?;
            let name = self.names_in(&path, name).next().cloned().unwrap_or_else(|| name.replace('_', separator));
            Some(format!("{path}.{name}"))
        })
    }

    /// Returns the names in the table at `path` that `words` spell.
    fn names_in(&self, path: &str, words: &str) -> impl Iterator<Item = &String> {
        let names = self.named.get(path).and_then(|entry| entry.value.as_table()).into_iter().flat_map(|it| it.keys());
        names.filter(move |name| name.eq_ignore_ascii_case(words) || name.replace('-', "_").eq_ignore_ascii_case(words))
    }

    /// Returns advice if `words` start with a table's name. Any other variable may be meant for another program.
    fn advice(&self, words: &str) -> Option<String> {
        let (table, key) = words.split_once('_')?;
        let mut keys = self.paths.iter().filter_map(|path| path.strip_prefix(table)?.strip_prefix('.')).peekable();
        keys.peek()?;
        Some(match nearest(key, keys.filter(|key| !key.contains('.'))) {
            Some(near) => suggest(&format!("{table}.{near}")),
            // A name such as `LARDER_REDIS_URL` is more likely about an origin or a lock service.
            None if table == "redis" => return None,
            None => self.guess(words),
        })
    }

    /// Returns advice that names the nearest setting in any table.
    fn guess(&self, words: &str) -> String {
        let paths = || self.paths.iter().map(String::as_str);
        let without_table = format!(".{words}");
        if let Some(path) = paths().find(|path| path.ends_with(&without_table) && !path.contains(".origin.")) {
            return suggest(path);
        }
        let (table, last_word) = words.rsplit_once('_').unwrap_or(("node", words));
        let listener = format!("{table}.listen");
        let has_listener = self.paths.contains(&listener);
        if has_listener && ["host", "port"].contains(&last_word) {
            return suggest(&listener);
        }
        if ["admin", "node", "redis", "security"].contains(&table) && PASSWORD_WORDS.contains(&last_word) {
            return format!("it protects no port: set security.tokens or {PREFIX}SECURITY_TOKENS");
        }
        nearest(words, paths().chain(COMMAND_VARIABLES)).map_or_else(|| GENERAL_ADVICE.to_owned(), suggest)
    }
}

fn suggest(path: &str) -> String {
    format!("did you mean {PREFIX}{}?", path.replace('.', "_").to_ascii_uppercase())
}

/// Collects the variables that `value` reads with `env:`.
fn collect_references(value: &RawValue, names: &mut BTreeSet<String>) {
    match value {
        RawValue::Table(table) => table.values().for_each(|entry| collect_references(&entry.value, names)),
        RawValue::Array(elements) => elements.iter().for_each(|entry| collect_references(&entry.value, names)),
        RawValue::Text(text) | RawValue::Plain(text) => names.extend(text.strip_prefix("env:").map(str::to_owned)),
        _ => {}
    }
}

/// Returns whether Kubernetes sets such a variable for a service, as it sets `LARDER_NODE_PORT` for `larder-node`.
fn is_service_link(name: &str, value: &str) -> bool {
    let is_protocol = |word: &str| ["tcp", "udp", "sctp"].iter().any(|protocol| word.eq_ignore_ascii_case(protocol));
    let words: Vec<&str> = name.split('_').collect();
    name.ends_with("_SERVICE_HOST")
        || name.ends_with("_PORT") && value.split_once("://").is_some_and(|(scheme, _)| is_protocol(scheme))
        || words.windows(2).any(|words| words == ["SERVICE", "PORT"])
        || words.windows(3).any(|words| words[0] == "PORT" && is_protocol(words[2]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_has_a_variable_of_its_own() {
        let keys = KeyFinder::new(&Document::parse("", &mut ValidationErrors::default()), &[], &[]);
        assert!(keys.paths.len() > 100);
        for path in keys.paths.iter().map(|path| path.replace("NAME", "my_users")) {
            assert_eq!(keys.find(&path.replace('.', "_")), [path]);
        }
    }
}
