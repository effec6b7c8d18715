//! Checks that the compiler and clippy can't do: layering, leftovers, file sizes, type names, links and citations.
//!
//! Each rule in [`RULES`] maps the project to a list of violations. Anything clippy can check belongs in the root
//! manifest's lints table instead: unwrap and expect, dbg!, todo!, and `allow` without a reason.

mod citations;
mod core_layers;
mod documents;
mod layering;
mod leftovers;
mod manifests;
mod printed_links;
mod rust;
mod sizes;
mod type_names;
mod versions;

use crate::{TaskResult, workspace::Workspace};

/// A rule violation. The location is a `path:line` or a package name.
#[derive(Debug, PartialEq)]
struct Violation {
    location: String,
    message: String,
}

impl Violation {
    fn new(location: impl Into<String>, message: impl Into<String>) -> Self {
        Self { location: location.into(), message: message.into() }
    }

    /// Creates a violation at a 1-based line number.
    fn on_line(path: &str, line: usize, message: impl Into<String>) -> Self {
        Self::new(format!("{path}:{line}"), message)
    }
}

const RULES: &[fn(&Workspace) -> Vec<Violation>] = &[
    layering::check_crate_dependencies,
    layering::check_core_tokio_features,
    layering::check_core_has_no_io,
    core_layers::check_core_layers,
    manifests::check_inherited_settings,
    versions::check_versions,
    leftovers::check_unfinished_work,
    leftovers::check_local_paths,
    rust::check_module_docs,
    rust::check_print_macros,
    sizes::check_file_lengths,
    sizes::check_folders,
    type_names::check_unique_type_names,
    documents::check_links,
    documents::check_hidden_lines,
    printed_links::check_printed_links,
    printed_links::check_links_of_earlier_builds,
    citations::check_citations,
    citations::check_rule_index,
];

pub(crate) fn check(workspace: &Workspace) -> TaskResult {
    let violations: Vec<Violation> = RULES.iter().flat_map(|rule| rule(workspace)).collect();
    if violations.is_empty() {
        println!("{} files, {} rules.", workspace.files.len(), RULES.len());
        return Ok(());
    }
    let lines: Vec<String> =
        violations.iter().map(|violation| format!("{}: {}", violation.location, violation.message)).collect();
    Err(format!("Violations: {}.\n{}", lines.len(), lines.join("\n")).into())
}

#[cfg(test)]
mod testing {
    //! Minimal workspaces for testing rules.

    use super::*;
    use crate::workspace::{Dependency, DependencyGraph, Package, TextFile};

    pub(super) fn with_file(path: &str, text: &str) -> Workspace {
        with_files(&[(path, text)])
    }

    pub(super) fn with_files(files: &[(&str, &str)]) -> Workspace {
        let files = files.iter().map(|&(path, text)| TextFile::new(path.into(), text.into()).unwrap()).collect();
        Workspace { files, ..Workspace::default() }
    }

    /// Returns a workspace with one member that has the given dependencies.
    pub(super) fn with_member(name: &str, dependencies: Vec<Dependency>) -> Workspace {
        let package = Package { id: name.into(), name: name.into(), dependencies, ..Package::default() };
        let graph = DependencyGraph {
            workspace_members: vec![name.into()],
            packages: vec![package],
            ..DependencyGraph::default()
        };
        Workspace { graph, ..Workspace::default() }
    }

    pub(super) fn locations(violations: &[Violation]) -> Vec<&str> {
        violations.iter().map(|violation| violation.location.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{testing::with_file, *};

    #[test]
    fn violations_of_all_rules_are_reported_together() {
        let text = format!("fn f() {{}} // {}\n", concat!("TO", "DO"));
        let failure = check(&with_file("crates/core/src/x.rs", &text)).unwrap_err().to_string();
        assert!(failure.starts_with("Violations: 2.\n"), "{failure}");
        assert!(check(&Workspace::default()).is_ok());
    }
}
