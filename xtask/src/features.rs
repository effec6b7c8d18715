//! `features`: checks the library with each of its features alone.
//!
//! All other steps enable every feature at once, which hides a feature that forgets one of its dependencies.

use crate::{
    TaskResult,
    command::{cargo, run},
    workspace::DependencyGraph,
};

pub(crate) fn check_each_alone() -> TaskResult {
    let graph = DependencyGraph::read()?;
    let library = graph.members().find(|member| member.name == "larder").ok_or("The workspace has no crate larder.")?;
    let mut failed = Vec::new();
    for feature in [""].into_iter().chain(library.features.keys().map(String::as_str)) {
        let mut check = cargo(["check", "--package", "larder", "--locked", "--no-default-features"]);
        if let Err(error) = run(check.arg(format!("--features={feature}"))) {
            failed.push(error.to_string());
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n").into()) }
}
