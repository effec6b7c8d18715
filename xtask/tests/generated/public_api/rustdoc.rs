//! Builds a listing from rustdoc's JSON. The `public-api` crate finds the items and renders their signatures; this
//! module groups them, and gives each item a single main path in all crates.

use std::{collections::HashMap, fmt::Display, fs, path::Path};

use public_api::{PublicItem, tokens::Token};
use serde_json::Value;

use super::listing::{ALIAS, IMPLEMENTS, Listing, replace_paths};

/// The version of rustdoc's JSON that Rust 1.100 writes. Raise it together with `rust-version` and `public-api`.
const FORMAT_VERSION: u64 = 61;

/// Traits that stable code can't name.
const UNSTABLE_TRAITS: [&str; 4] = ["Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"];

/// The structs that programs only receive and never construct, so that they may gain a field.
const RESULTS: [&str; 3] = ["Answer", "DeadLetter", "SizesSnapshot"];

/// Maps each path of an item, including the private path of its definition, to the item's main path.
type MainPaths = HashMap<String, String>;

/// The documentation of one crate.
pub(crate) struct CrateDoc {
    json: Value,
    /// The public items, by the id of their parent.
    children: HashMap<u32, Vec<PublicItem>>,
}

pub(crate) fn list(docs: &[CrateDoc]) -> Listing {
    let main_paths: MainPaths = docs.iter().flat_map(CrateDoc::main_paths).collect();
    let mut listing = Listing::default();
    for doc in docs {
        for item in doc.module_items() {
            let path = declared_path(item);
            let main_path = &main_paths[&path];
            if path != *main_path {
                listing.add(main_path, format!("{ALIAS}{path}"));
                continue;
            }
            for declaration in doc.describe(item) {
                let declaration = replace_paths(&declaration, |path| shorten(path, main_path, &main_paths));
                if let Some(fact) = to_fact(&declaration) {
                    listing.add(main_path, fact);
                }
            }
        }
    }
    listing
}

impl CrateDoc {
    /// Reads rustdoc's JSON. Fails if another version of rustdoc has written it in another format.
    pub(crate) fn read(path: &Path) -> Result<Self, String> {
        let json: Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
        let version = &json["format_version"];
        if *version != FORMAT_VERSION {
            return Err(format!("this rustdoc writes JSON format {version}, and the check reads {FORMAT_VERSION}"));
        }
        let api = public_api::Builder::from_rustdoc_json(path).omit_blanket_impls(true).sorted(false).build().unwrap();
        let mut children: HashMap<u32, Vec<PublicItem>> = HashMap::new();
        for item in api.into_items() {
            if let Some(parent) = item.parent_id() {
                children.entry(parent.0).or_default().push(item);
            }
        }
        Ok(Self { json, children })
    }

    fn entry(&self, id: impl Display) -> &Value {
        &self.json["index"][id.to_string()]
    }

    /// Returns the items that modules export, once for each of their paths.
    fn module_items(&self) -> impl Iterator<Item = &PublicItem> {
        let modules = self.children.iter().filter(|(id, _)| self.entry(id)["inner"]["module"].is_object());
        modules.flat_map(|(_, items)| items)
    }

    /// Chooses for each item the shortest public path that ends in its current name.
    fn main_paths(&self) -> MainPaths {
        let mut paths_by_id: HashMap<u32, Vec<String>> = HashMap::new();
        for item in self.module_items() {
            paths_by_id.entry(item.id().0).or_default().push(declared_path(item));
        }
        let mut main_paths = MainPaths::new();
        for (id, mut paths) in paths_by_id {
            let name = self.entry(id)["name"].as_str();
            paths.sort_by_key(|path| (path.rsplit("::").next() != name, path.len(), path.clone()));
            if let Some(definition) = self.json["paths"][id.to_string()]["path"].as_array() {
                paths.push(definition.iter().filter_map(Value::as_str).collect::<Vec<_>>().join("::"));
            }
            main_paths.extend(paths.iter().map(|path| (path.clone(), paths[0].clone())));
        }
        main_paths
    }

    /// Returns the declarations of an item, its members and its implementations.
    fn describe(&self, item: &PublicItem) -> Vec<String> {
        let entry = self.entry(item.id().0);
        let inner = &entry["inner"];
        let mut lines = vec![item.to_string()];
        if let Some(members) = self.closed_members(entry) {
            lines.push(format!("exactly {} {{ {} }}", declared_path(item), members.join(", ")));
        }
        for child in self.children.get(&item.id().0).into_iter().flatten() {
            let child_inner = &self.entry(child.id().0)["inner"];
            let implementor = &child_inner["impl"]["for"]["resolved_path"]["id"];
            let is_listed_elsewhere = inner["module"].is_object()
                || inner["impl"]["trait"].is_object() && child_inner["function"].is_object()
                || inner["trait"].is_object() && self.entry(implementor).is_object();
            if !is_listed_elsewhere {
                lines.extend(self.describe(child));
            }
        }
        lines
    }

    /// Returns the members that users may have to list in full, so that adding one breaks their code: a trait's
    /// required methods, an exhaustive enum's variants, or the fields of a struct or variant that has no private ones.
    fn closed_members(&self, entry: &Value) -> Option<Vec<&str>> {
        let (kind, inner) = entry["inner"].as_object()?.iter().next()?;
        let (parent, key) = match kind.as_str() {
            "trait" => (inner, "items"),
            "enum" => (inner, "variants"),
            "struct" if !self.may_gain_fields(entry) => (&inner["kind"]["plain"], "fields"),
            "variant" => (&inner["kind"]["struct"], "fields"),
            _ => return None,
        };
        if parent["has_stripped_fields"] == true || entry["attrs"].as_array()?.contains(&"non_exhaustive".into()) {
            return None;
        }
        let members = parent[key].as_array()?.iter().map(|id| self.entry(id));
        let required = members.filter(|member| member["inner"]["function"]["has_body"] != true);
        let mut names: Vec<&str> = required.filter_map(|member| member["name"].as_str()).collect();
        names.sort_unstable();
        Some(names)
    }

    /// Returns whether a struct is a result, or has a default with which programs fill the fields that they don't name.
    fn may_gain_fields(&self, entry: &Value) -> bool {
        let mut implementations = entry["inner"]["struct"]["impls"].as_array().into_iter().flatten();
        let has_default = implementations.any(|id| self.entry(id)["inner"]["impl"]["trait"]["path"] == "Default");
        has_default || RESULTS.iter().any(|name| entry["name"] == *name)
    }
}

/// Returns the first path in an item's declaration, which is its own.
fn declared_path(item: &PublicItem) -> String {
    let is_in_path = |token: &&Token| {
        matches!(token, Token::Identifier(_) | Token::Type(_) | Token::Function(_)) || token.text() == "::"
    };
    item.tokens().skip_while(|token| !is_in_path(token)).take_while(is_in_path).map(Token::text).collect()
}

/// Returns how `path` is written in the facts about `item`.
fn shorten(path: &str, item: &str, main_paths: &MainPaths) -> String {
    let mut prefix_ends = path.match_indices("::").map(|(at, _)| at).chain([path.len()]);
    if let Some(end) = prefix_ends.find(|&end| main_paths.get(&path[..end]).is_some_and(|main| main == item)) {
        return format!("Self{}", &path[end..]);
    }
    if let Some(main_path) = main_paths.get(path) {
        return main_path.clone();
    }
    // Omit the modules of other crates, which are often private and change between versions.
    match path.split("::").collect::<Vec<_>>()[..] {
        ["alloc" | "core" | "std", .., name] => name.to_owned(),
        [crate_name, .., name] => format!("{crate_name}::{name}"),
        _ => path.to_owned(),
    }
}

/// Abbreviates a declaration. Returns `None` if users can't depend on it.
fn to_fact(line: &str) -> Option<String> {
    let is_unstable = UNSTABLE_TRAITS.iter().any(|name| line.contains(&format!(" {name} for ")));
    let is_negative = line.starts_with("impl") && line.contains(" !");
    if is_unstable || is_negative || line == "impl Self" {
        return None;
    }
    // The number of a tuple struct's private fields doesn't matter.
    let has_public_fields = line.contains("(pub ") || line.contains(", pub ");
    let line = if line.starts_with("pub struct") && !has_public_fields { line.split("(_").next()? } else { line };
    Some(match line.strip_prefix("impl ").and_then(|rest| rest.strip_suffix(" for Self")) {
        Some(name) if !name.contains(';') => format!("{IMPLEMENTS}{name}"),
        _ => line.trim_start_matches("pub ").to_owned(),
    })
}
