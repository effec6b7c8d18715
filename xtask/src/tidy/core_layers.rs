//! Keeps the imports between the core's top-level modules going down, which rules out cycles.

use std::collections::HashMap;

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
    &["facade", "compat", "internal", "testing"],
    &["lib"],
];

fn layer_of(module: &str) -> Option<usize> {
    CORE_LAYERS.iter().position(|row| row.contains(&module))
}

/// Tests are exempt, because they start whole nodes.
pub(super) fn check_core_layers(workspace: &Workspace) -> Vec<Violation> {
    let Some(root) = workspace.file(&format!("{CORE}lib.rs")) else { return Vec::new() };
    let exports = rust::extract_paths(root.tokens.clone(), "");
    // `crate::Node` is an import from `node`.
    let homes: HashMap<&str, &str> =
        exports.iter().filter_map(|(_, path)| Some((path.rsplit_once("::")?.1, path.split_once("::")?.0))).collect();
    let mut violations = Vec::new();
    for file in workspace.files.iter().filter(|file| file.is_rust_source()) {
        let Some(path) = file.path.strip_prefix(CORE) else { continue };
        let modules: Vec<&str> = path.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
        let Some(layer) = layer_of(modules[0]) else {
            violations.push(Violation::new(&file.path, "is in no layer: move it, or add its module to CORE_LAYERS"));
            continue;
        };
        let (to_root, last_line) = ("super::".repeat(modules.len()), lines_without_tests(&file.text));
        for (line, used) in rust::extract_paths(file.tokens.clone(), "") {
            let from_root = used.strip_prefix("crate::").or_else(|| used.strip_prefix(&to_root));
            let Some(name) = from_root.and_then(|path| path.split("::").next()) else { continue };
            let target = homes.get(name).copied().unwrap_or(name);
            let is_below = layer_of(target).is_some_and(|other| other < layer);
            if !is_below && target != modules[0] && modules[0] != "testing" && line <= last_line {
                let message = format!("must not use {used}: `{target}` is not a layer below `{}`", modules[0]);
                violations.push(Violation::on_line(&file.path, line, message));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::with_files;

    fn violations(path: &str, text: &str) -> usize {
        let root = ("crates/core/src/lib.rs", "pub use node::Node; pub use types::{Error, Key}; pub use facade::*;");
        check_core_layers(&with_files(&[root, (&format!("{CORE}{path}"), text)])).len()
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
    fn lower_layers_and_tests_are_allowed() {
        assert_eq!(violations("group/get.rs", "use crate::{Key, store::Hit, group::X}; use super::Group;"), 0);
        assert_eq!(violations("group/mod.rs", "#[cfg(test)]\nmod tests {\n use crate::Node;\n}"), 0);
    }
}
