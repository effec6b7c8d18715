//! Generates `docs/reference/configuration.md` from the key definitions. `reference.md` is the template, in which each
//! `<!-- keys: PATH -->` line is replaced by the tables for that path.

use super::document::RawValue;
use super::{
    Settings,
    section::{DefaultColumn, KeyDefinition, Section},
    values::kind::SubTable,
};

const PROSE: &str = include_str!("reference.md");

/// A table of keys with its path.
struct ReferenceTable {
    path: String,
    table: SubTable,
}

/// Generates the contents of `docs/reference/configuration.md`.
#[must_use]
pub fn reference() -> String {
    let tables = tables();
    let mut text = String::new();
    for line in PROSE.lines() {
        match line.strip_prefix("<!-- keys: ").and_then(|rest| rest.strip_suffix(" -->")) {
            Some(path) => tables.iter().filter(|table| table.path == path).for_each(|table| table.write(&mut text)),
            None => {
                text += line;
                text.push('\n');
            }
        }
    }
    text
}

/// Searches all tables for a key called `name` and returns its full path.
pub(super) fn path_of_key(name: &str) -> Option<String> {
    tables().iter().find_map(|ReferenceTable { path, table }| {
        let found = table.keys.iter().any(|key| key.name == name);
        let of_kind = table.variant.map_or(String::new(), |kind| format!(" (of kind = {kind:?})"));
        found.then(|| format!("{path}.{name}{of_kind}"))
    })
}

/// Returns the dotted path of every key in a table, with `NAME` in place of a group's name.
pub(super) fn key_paths() -> Vec<String> {
    let tables = tables().into_iter().filter(ReferenceTable::has_key_paths);
    let paths = tables.flat_map(|ReferenceTable { path, table }| {
        let names = table.keys.iter().map(|key| key.name).chain(table.variant.map(|_| "kind"));
        names.map(move |name| format!("{path}.{name}"))
    });
    paths.collect()
}

/// Returns the table, name and TOML default of every key that has a default, except origin keys.
#[cfg(test)]
pub(super) fn defaults() -> Vec<(String, &'static str, String)> {
    let tables = tables().into_iter().filter(|table| table.table.variant.is_none() && table.has_key_paths());
    let keys = tables.flat_map(|table| table.table.keys.iter().map(move |key| (table.path.clone(), key)));
    keys.filter_map(|(path, key)| match key.shown {
        DefaultColumn::Default(text) => Some((path, key.name, to_toml(text))),
        _ => None,
    })
    .collect()
}

/// Returns all configuration tables, including nested ones.
fn tables() -> Vec<ReferenceTable> {
    let mut tables = Vec::new();
    collect_tables("", Settings::KEYS, &mut tables);
    tables
}

fn collect_tables(path: &str, keys: &[KeyDefinition], tables: &mut Vec<ReferenceTable>) {
    for key in keys {
        for table in key.kind.tables() {
            let dot = if path.is_empty() { "" } else { "." };
            let path = format!("{path}{dot}{}{}", key.name, table.suffix);
            let keys = table.keys;
            tables.push(ReferenceTable { path: path.clone(), table });
            collect_tables(&path, keys, tables);
        }
    }
}

impl ReferenceTable {
    /// Tokens and rules are elements of arrays, so their keys have no path.
    fn has_key_paths(&self) -> bool {
        !matches!(&*self.path, "security.tokens" | "proxy.rules")
    }

    fn write(&self, text: &mut String) {
        let SubTable { variant, about, keys, .. } = &self.table;
        if let Some(kind) = variant {
            *text += &format!("### `kind = \"{kind}\"`\n\n");
        }
        *text += &format!("{}\n", join_lines(about));
        let mut rows = keys.iter().filter(|key| key.kind.tables().is_empty()).map(|key| {
            let meaning = join_lines(key.meaning) + if key.live { " *Live.*" } else { "" };
            let kind = key.kind.type_and_range();
            format!("| `{}` | {kind} | {} | {} |\n", key.name, key.shown.cell(), escape_cell(&meaning))
        });
        if let Some(first) = rows.next() {
            *text += "\n| key | type | default | meaning |\n|---|---|---|---|\n";
            *text += &first;
            rows.for_each(|row| *text += &row);
        }
        text.push('\n');
    }
}

impl DefaultColumn {
    fn cell(self) -> String {
        match self {
            Self::Default(text) | Self::SoftDefault(text) => format!("`{}`", to_toml(text)),
            Self::Absent(meaning) => format!("absent: {}", escape_cell(meaning)),
            Self::Mandatory => "required".to_owned(),
        }
    }
}

/// Formats a default value as TOML, quoting it if necessary.
fn to_toml(text: &str) -> String {
    if RawValue::parse_toml(text).is_some() { text.to_owned() } else { format!("\"{text}\"") }
}

/// Joins the lines of a doc comment into one line.
fn join_lines(lines: &[&str]) -> String {
    let lines: Vec<&str> = lines.iter().map(|line| line.trim()).collect();
    lines.join(" ")
}

/// Escapes text for a Markdown table cell.
fn escape_cell(text: &str) -> String {
    text.replace('|', "\\|")
}
