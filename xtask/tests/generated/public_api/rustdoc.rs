//! Builds a listing from rustdoc's JSON. The `public-api` crate finds the items and renders their signatures; this
//! module groups them, and gives each item a single main path in all crates.

use std::{
    collections::{HashMap, HashSet},
    fmt::Display,
    fs,
    path::Path,
};

use public_api::{PublicItem, tokens::Token};
use serde_json::Value;

use super::{
    is_exempt, is_internal,
    listing::{ALIAS, IMPLEMENTS, Listing, replace_paths},
};

/// The version of rustdoc's JSON that Rust 1.95 writes. Raise it together with xtask's `rust-version` and `public-api`.
const FORMAT_VERSION: u64 = 57;

/// Traits that stable code can't name.
const UNSTABLE_TRAITS: [&str; 4] = ["Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"];

/// Maps each path of an item, including the private path of its definition, to the item's main path.
type MainPaths = HashMap<String, String>;

/// The documentation of one crate.
pub(crate) struct CrateDoc {
    json: Value,
    /// The public items, by the id of their parent.
    children: HashMap<u32, Vec<PublicItem>>,
}

/// The API of some crates, without its exempt items.
#[derive(Default)]
pub(crate) struct Api {
    pub(crate) all: Listing,
    /// The part that is not offered to users: what rustdoc hides, and what names an `internal` type. Here a hidden main
    /// path is listed like an alias.
    pub(crate) hidden: Listing,
}

/// The declaration of an item, a member or an implementation.
struct Declaration {
    text: String,
    is_hidden: bool,
}

pub(crate) fn list(docs: &[CrateDoc]) -> Api {
    let main_paths: MainPaths = docs.iter().flat_map(CrateDoc::main_paths).collect();
    let mut api = Api::default();
    for doc in docs {
        let root = doc.entry(&doc.json["root"]);
        let visible_paths: HashSet<String> =
            HashSet::from_iter(doc.visible_paths(root, root["name"].as_str().unwrap()));
        let visible_items: HashSet<&String> = visible_paths.iter().filter_map(|path| main_paths.get(path)).collect();
        for item in doc.module_items() {
            let path = declared_path(item);
            let main_path = &main_paths[&path];
            if is_exempt(main_path) || is_internal(&path) {
                continue;
            }
            if !visible_paths.contains(&path) {
                api.hidden.add(main_path, format!("{ALIAS}{path}"));
            }
            if path != *main_path {
                api.all.add(main_path, format!("{ALIAS}{path}"));
                continue;
            }
            for Declaration { text, is_hidden } in doc.describe(item, !visible_items.contains(main_path)) {
                let text = replace_paths(&text, |path| shorten(path, main_path, &main_paths));
                let Some(fact) = to_fact(&text) else { continue };
                if is_hidden || fact.contains("::internal::") {
                    api.hidden.add(main_path, fact.clone());
                }
                api.all.add(main_path, fact);
            }
        }
    }
    api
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

    /// Returns the paths that rustdoc shows in `module` and below it.
    fn visible_paths(&self, module: &Value, prefix: &str) -> Vec<String> {
        let mut paths = Vec::new();
        for entry in module["inner"]["module"]["items"].as_array().into_iter().flatten().map(|id| self.entry(id)) {
            let import = &entry["inner"]["use"];
            let (name, target) =
                if import.is_object() { (&import["name"], self.entry(&import["id"])) } else { (&entry["name"], entry) };
            let Some(name) = name.as_str().filter(|_| !is_marked_hidden(entry) && !is_marked_hidden(target)) else {
                continue;
            };
            let path = if import["is_glob"] == true { prefix.to_owned() } else { format!("{prefix}::{name}") };
            paths.extend(self.visible_paths(target, &path));
            paths.push(path);
        }
        paths
    }

    /// Chooses for each item the shortest public path that ends in its current name, if possible outside `internal`.
    fn main_paths(&self) -> MainPaths {
        let mut paths_by_id: HashMap<u32, Vec<String>> = HashMap::new();
        for item in self.module_items() {
            paths_by_id.entry(item.id().0).or_default().push(declared_path(item));
        }
        let mut main_paths = MainPaths::new();
        for (id, mut paths) in paths_by_id {
            let name = self.entry(id)["name"].as_str();
            paths.sort_by_key(|path| (is_internal(path), path.rsplit("::").next() != name, path.len(), path.clone()));
            if let Some(definition) = self.json["paths"][id.to_string()]["path"].as_array() {
                paths.push(definition.iter().filter_map(Value::as_str).collect::<Vec<_>>().join("::"));
            }
            main_paths.extend(paths.iter().map(|path| (path.clone(), paths[0].clone())));
        }
        main_paths
    }

    /// Returns the declarations of an item, its members and its implementations.
    ///
    /// Members are hidden with their parent. Implementations of traits never count as hidden, because they can't move
    /// to `internal`.
    fn describe(&self, item: &PublicItem, is_parent_hidden: bool) -> Vec<Declaration> {
        let entry = self.entry(item.id().0);
        let inner = &entry["inner"];
        let is_hidden = (is_parent_hidden || is_marked_hidden(entry)) && !inner["impl"]["trait"].is_object();
        let mut lines = vec![Declaration { text: item.to_string(), is_hidden }];
        if let Some(members) = self.closed_members(entry) {
            let text = format!("exactly {} {{ {} }}", declared_path(item), members.join(", "));
            lines.push(Declaration { text, is_hidden });
        }
        for child in self.children.get(&item.id().0).into_iter().flatten() {
            let child_inner = &self.entry(child.id().0)["inner"];
            let implementor = &child_inner["impl"]["for"]["resolved_path"]["id"];
            let is_listed_elsewhere = inner["module"].is_object()
                || inner["impl"]["trait"].is_object() && child_inner["function"].is_object()
                || inner["trait"].is_object() && self.entry(implementor).is_object();
            if !is_listed_elsewhere {
                lines.extend(self.describe(child, is_hidden));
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
            "struct" => (&inner["kind"]["plain"], "fields"),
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
}

fn is_marked_hidden(entry: &Value) -> bool {
    entry["attrs"].as_array().into_iter().flatten().any(|attribute| attribute["other"] == "#[doc(hidden)]")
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
