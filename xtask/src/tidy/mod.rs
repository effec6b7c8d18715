//! What neither the compiler nor clippy can see: layering, leftovers, sizes, links.
//!
//! A rule is a function from the project to its complaints; [`RULES`] names them all. What clippy can see stays with
//! clippy, in the lints table of the root manifest: unwrap and expect, dbg!, todo!, `allow` without a reason.

mod documents;
mod layering;
mod leftovers;
mod manifests;
mod rust;
mod sizes;

use crate::{TaskResult, workspace::Workspace};

/// Something that has to change: where it is, as `path:line` or a package's name, and what is wrong with it.
#[derive(Debug, PartialEq)]
struct Violation {
    location: String,
    message: String,
}

impl Violation {
    fn new(location: impl Into<String>, message: impl Into<String>) -> Self {
        Self { location: location.into(), message: message.into() }
    }

    /// Lines count from 1.
    fn on_line(path: &str, line: usize, message: impl Into<String>) -> Self {
        Self::new(format!("{path}:{line}"), message)
    }
}

const RULES: &[fn(&Workspace) -> Vec<Violation>] = &[
    layering::check_crate_dependencies,
    layering::check_core_tokio_features,
    layering::check_imports,
    manifests::check_inherited_settings,
    leftovers::check_unfinished_work,
    leftovers::check_local_paths,
    rust::check_module_docs,
    rust::check_print_macros,
    sizes::check_file_lengths,
    documents::check_links,
];

pub(crate) fn check(workspace: &Workspace) -> TaskResult {
    let violations: Vec<Violation> = RULES.iter().flat_map(|rule| rule(workspace)).collect();
    if violations.is_empty() {
        println!("{} files, {} rules.", workspace.files.len(), RULES.len());
        return Ok(());
    }
    let lines: Vec<String> =
        violations.iter().map(|violation| format!("{}: {}", violation.location, violation.message)).collect();
    Err(format!("Complaints: {}.\n{}", lines.len(), lines.join("\n")).into())
}

#[cfg(test)]
mod testing {
    //! Small projects to try rules on.

    use super::*;
    use crate::workspace::{Dependency, DependencyGraph, Package, TextFile};

    pub(super) fn with_file(path: &str, text: &str) -> Workspace {
        Workspace { files: vec![TextFile { path: path.into(), text: text.into() }], ..Workspace::default() }
    }

    /// A member `name` that depends on `dependencies` in the ordinary way.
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
        assert!(failure.starts_with("Complaints: 2.\n"), "{failure}");
        assert!(check(&Workspace::default()).is_ok());
    }
}
