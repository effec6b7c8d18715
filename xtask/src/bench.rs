//! `bench`: lists the benchmarks that the workspace's manifests declare, or runs one.

use std::fs;

use crate::{
    TaskResult,
    command::{cargo, run},
    needs::{self, Prerequisite},
    workspace::{DependencyGraph, Package, Target},
};

/// Prints each benchmark with the first paragraph of its module's comment.
pub(crate) fn list() -> TaskResult {
    for (_, benchmark) in benchmarks(&DependencyGraph::read()?) {
        let source = fs::read_to_string(&benchmark.src_path)?;
        let summary = Vec::from_iter(source.lines().map_while(|line| line.strip_prefix("//! ")));
        println!("{}\n    {}", benchmark.name, summary.join("\n    "));
    }
    Ok(())
}

/// Runs a benchmark, which receives `arguments`.
pub(crate) fn measure(name: &str, arguments: &[&str]) -> TaskResult {
    let graph = DependencyGraph::read()?;
    let (package, _) = benchmarks(&graph)
        .find(|(_, benchmark)| benchmark.name == name)
        .ok_or_else(|| format!("There is no benchmark {name}. `cargo xtask bench` lists them."))?;
    match name {
        "behind" => needs::POSTGRES.require()?,
        "locks" => needs::LOCK_SERVERS.iter().try_for_each(Prerequisite::require)?,
        _ => {}
    }
    run(cargo(["bench", "--package", &package.name, "--all-features", "--locked", "--bench", name, "--"])
        .args(arguments))
}

fn benchmarks(graph: &DependencyGraph) -> impl Iterator<Item = (&Package, &Target)> {
    let targets = graph.members().flat_map(|package| package.targets.iter().map(move |target| (package, target)));
    targets.filter(|(_, target)| target.kind == ["bench"])
}
