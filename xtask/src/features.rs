//! `features`: checks the library with each of its features alone.
//!
//! All other steps enable every feature at once, which hides a feature that forgets one of its dependencies. Warnings
//! fail too, because cargo shows them to everyone who depends on the library by path.

use crate::{TaskResult, command::cargo, workspace::DependencyGraph};

pub(crate) fn check_each_alone() -> TaskResult {
    let graph = DependencyGraph::read()?;
    let library = graph.members().find(|member| member.name == "larder").ok_or("The workspace has no crate larder.")?;
    let mut failed = Vec::new();
    for feature in [""].into_iter().chain(library.features.keys().map(String::as_str)) {
        let selection = format!("--features={feature}");
        println!("{selection}");
        // With `--quiet`, cargo prints only warnings and errors.
        let check = ["check", "--quiet", "--package", "larder", "--locked", "--no-default-features", &selection];
        let output = cargo(check).output()?;
        if !output.status.success() || !output.stderr.is_empty() {
            failed.push(format!("With {selection}:\n{}", String::from_utf8_lossy(&output.stderr)));
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n").into()) }
}
