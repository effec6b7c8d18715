//! Prevents import cycles in the core: a top-level module, or a module of `group/`, may import only from lower layers.

use std::{collections::HashMap, iter};

use super::{Violation, rust, sizes::lines_without_tests};
use crate::workspace::Workspace;

const CORE: &str = "crates/core/src/";

/// The core's modules, lowest first. A module may use only those in earlier rows.
const CORE_LAYERS: &[&[&str]] = &[
    &["support"],
    &["types"],
    &["placement", "identity"],
    &["store"],
    &["stats"],
    &["trace"],
    &["flight", "message"],
    &["ports"],
    &["cluster"],
    &["ownership", "origin"],
    &["locks"],
    &["group"],
    &["replication"],
    &["transfer"],
    &["node"],
    &["facade", "internal", "testing"],
    &["lib"],
];

/// The same for the modules of `group/`.
const GROUP_LAYERS: &[&[&str]] = &[
    &["alias", "answer", "config", "errors", "events", "fingerprint", "limits"],
    &["editor"],
    &["fetch", "host"],
    &["cache"],
    &["changes", "journal", "marks", "origin_calls"],
    &["moves"],
    &["copies", "insight"],
    &["merge", "saved", "write_state"],
    &["healer"],
    &["admission"],
    &["hot", "issuer"],
    &["parts"],
    &["read", "scan", "write"],
    &["invalidation"],
    &["edit", "feed", "flush", "ticket_calls"],
    &["fill", "unreadable"],
    &["handle"],
    &["registry"],
    &["mod"],
];

/// Tests are exempt, because they start whole nodes.
pub(super) fn check_core_layers(workspace: &Workspace) -> Vec<Violation> {
    if workspace.file(&format!("{CORE}lib.rs")).is_none() {
        return Vec::new();
    }
    let mut violations = check_layers(workspace, &[], "lib.rs", CORE_LAYERS);
    violations.extend(check_layers(workspace, &["group"], "mod.rs", GROUP_LAYERS));
    violations
}

/// Checks the children of the module `parent`, whose own file is `root`.
fn check_layers(workspace: &Workspace, parent: &[&str], root: &str, layers: &[&[&str]]) -> Vec<Violation> {
    let folder: String = iter::once(CORE.to_owned()).chain(parent.iter().map(|name| format!("{name}/"))).collect();
    let layer_of = |module: &str| layers.iter().position(|row| row.contains(&module));
    let crate_exports = exports(workspace, &format!("{CORE}lib.rs"));
    let root_exports = exports(workspace, &format!("{folder}{root}"));
    let mut violations = Vec::new();
    for file in workspace.files.iter().filter(|file| file.is_rust_source()) {
        let Some(path) = file.path.strip_prefix(&folder) else { continue };
        let modules: Vec<&str> = path.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
        let Some(layer) = layer_of(modules[0]) else {
            violations.push(Violation::new(&file.path, "is in no layer: move it, or add it to core_layers.rs"));
            continue;
        };
        let last_line = if modules[0] == "testing" { 0 } else { lines_without_tests(&file.text) };
        let place = [parent, &modules].concat();
        for (line, used) in rust::extract_paths(file.tokens.clone(), "") {
            let Some(mut absolute) = make_absolute(&used, &place).filter(|_| line <= last_line) else { continue };
            // `crate::Node` is an import from `node`, and `crate::Group` one from `group::handle`.
            if let Some(home) = absolute.first().and_then(|name| crate_exports.get(*name)) {
                absolute = home.split("::").collect();
            }
            let Some(&[name, ..]) = absolute.strip_prefix(parent) else { continue };
            let target = root_exports.get(name).and_then(|home| home.split("::").next()).unwrap_or(name);
            let is_below = target == "crate" || layer_of(target).is_some_and(|other| other < layer);
            if !is_below && target != modules[0] {
                let message = format!("must not use {used}: `{target}` is not a layer below `{}`", modules[0]);
                violations.push(Violation::on_line(&file.path, line, message));
            }
        }
    }
    violations
}

/// Returns the path of each item that `file` imports, by its name.
fn exports(workspace: &Workspace, file: &str) -> HashMap<String, String> {
    let paths = workspace.file(file).into_iter().flat_map(|file| rust::extract_paths(file.tokens.clone(), ""));
    let by_name = |path: &str| Some((path.rsplit_once("::")?.1.to_owned(), path.to_owned()));
    paths.filter_map(|(_, path)| by_name(path.trim_start_matches("self::"))).collect()
}

/// Returns the segments from the crate's root to `used`, if that starts with `crate` or `super` in the module `place`.
fn make_absolute<'a>(used: &'a str, place: &[&'a str]) -> Option<Vec<&'a str>> {
    let segments: Vec<&str> = used.split("::").collect();
    if segments[0] == "crate" {
        return Some(segments[1..].to_vec());
    }
    let steps_up = segments.iter().take_while(|segment| **segment == "super").count();
    (steps_up > 0).then(|| [&place[..place.len().saturating_sub(steps_up)], &segments[steps_up..]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::with_files;

    fn violations(path: &str, text: &str) -> usize {
        let root = ("crates/core/src/lib.rs", "pub use {node::Node, group::Group, types::{Error, Key}, facade::*};");
        let group = ("crates/core/src/group/mod.rs", "pub use self::{answer::Answer, handle::Group};");
        check_core_layers(&with_files(&[root, group, (&format!("{CORE}{path}"), text)])).len()
    }

    #[test]
    fn import_that_does_not_go_down_is_refused_under_each_of_its_names() {
        for used in ["crate::node::Node", "crate::{Key, Node}", "super::super::Node", "crate::lock::X", "crate::origin"]
        {
            assert_eq!(violations("ownership/gate.rs", &format!("use {used};")), 1, "{used}");
        }
        assert_eq!(violations("loose.rs", ""), 1);
    }

    #[test]
    fn modules_of_a_group_have_layers_too() {
        for used in ["crate::Group", "crate::group::Group", "super::super::Group", "crate::group::write::WritePath"] {
            assert_eq!(violations("group/read/load.rs", &format!("use {used};")), 1, "{used}");
        }
        assert_eq!(violations("group/journal/mod.rs", "use super::{admission::X, cache::Y};"), 1);
        assert_eq!(violations("group/loose.rs", ""), 1);
    }

    #[test]
    fn lower_layers_and_tests_are_allowed() {
        assert_eq!(violations("group/read/load.rs", "use crate::{Key, store::Hit, group::Answer}; use super::X;"), 0);
        assert_eq!(violations("group/scan.rs", "#[cfg(test)]\nmod tests {\n use crate::Node;\n}"), 0);
    }
}
