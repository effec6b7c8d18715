//! Loads the input of the checks: the project's text files and its dependency graph.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use crate::{TaskResult, command::cargo};

/// Names to skip at any depth.
const IGNORED_NAMES: &[&str] = &[".git", "target"];

/// A snapshot of the project, shared by all checks. Tests construct small ones directly.
#[derive(Default)]
pub(crate) struct Workspace {
    pub(crate) files: Vec<TextFile>,
    pub(crate) graph: DependencyGraph,
}

/// A text file's contents and its `/`-separated path relative to the root.
pub(crate) struct TextFile {
    pub(crate) path: String,
    pub(crate) text: String,
}

/// The output of `cargo metadata`: workspace members and their dependencies.
#[derive(Default, Deserialize)]
pub(crate) struct DependencyGraph {
    pub(crate) packages: Vec<Package>,
    pub(crate) workspace_members: Vec<String>,
    pub(crate) resolve: Resolve,
}

#[derive(Clone, Default, Deserialize)]
pub(crate) struct Package {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) license: Option<String>,
    pub(crate) source: Option<String>,
    pub(crate) dependencies: Vec<Dependency>,
    pub(crate) targets: Vec<Target>,
}

#[derive(Clone, Default, Deserialize)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    /// `dev`, `build`, or `None` for a normal dependency.
    pub(crate) kind: Option<String>,
    pub(crate) features: Vec<String>,
}

#[derive(Clone, Default, Deserialize)]
pub(crate) struct Target {
    pub(crate) kind: Vec<String>,
}

#[derive(Default, Deserialize)]
pub(crate) struct Resolve {
    pub(crate) nodes: Vec<Node>,
}

#[derive(Default, Deserialize)]
pub(crate) struct Node {
    pub(crate) id: String,
    pub(crate) deps: Vec<Edge>,
}

#[derive(Default, Deserialize)]
pub(crate) struct Edge {
    pub(crate) pkg: String,
    pub(crate) dep_kinds: Vec<EdgeKind>,
}

#[derive(Default, Deserialize)]
pub(crate) struct EdgeKind {
    pub(crate) kind: Option<String>,
}

/// Returns the project root, regardless of the working directory.
pub(crate) fn root() -> PathBuf {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().unwrap_or(xtask).to_path_buf()
}

impl Workspace {
    pub(crate) fn read() -> TaskResult<Self> {
        let root = root();
        let mut files = Vec::new();
        collect_files(&root, &root, &mut files)?;
        files.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(Self { files, graph: DependencyGraph::read()? })
    }

    pub(crate) fn file(&self, path: &str) -> Option<&TextFile> {
        self.files.iter().find(|file| file.path == path)
    }
}

impl TextFile {
    /// Returns whether this is Rust source of the product or a tool, excluding tests and generated code.
    pub(crate) fn is_rust_source(&self) -> bool {
        self.is_rust() && self.path.contains("src/") && !self.is_test() && !self.path.contains("/generated/")
    }

    pub(crate) fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    fn is_test(&self) -> bool {
        self.path.contains("/tests/") || self.path.ends_with("/tests.rs")
    }
}

impl DependencyGraph {
    /// Reads the graph for the host platform only. Other platforms' dependencies are neither built nor fetched.
    fn read() -> TaskResult<Self> {
        let version = cargo(["-vV"]).output()?;
        let version = String::from_utf8(version.stdout)?;
        let host = version.lines().find_map(|line| line.strip_prefix("host: ")).ok_or("`cargo -vV` names no host.")?;
        let metadata =
            cargo(["metadata", "--format-version", "1", "--locked", "--all-features", "--filter-platform", host])
                .output()?;
        if !metadata.status.success() {
            return Err(String::from_utf8_lossy(&metadata.stderr).trim().to_owned().into());
        }
        Ok(serde_json::from_slice(&metadata.stdout)?)
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Package> {
        self.packages.iter().filter(|package| self.workspace_members.contains(&package.id))
    }

    /// Returns the packages linked into our binaries, each with the names of its dependents. Follows only normal
    /// dependencies, and stops at procedural macros.
    pub(crate) fn linked(&self) -> BTreeMap<&str, (&Package, Vec<&str>)> {
        let packages: BTreeMap<&str, &Package> = self.packages.iter().map(|p| (p.id.as_str(), p)).collect();
        let nodes: BTreeMap<&str, &Node> = self.resolve.nodes.iter().map(|n| (n.id.as_str(), n)).collect();
        let mut linked: BTreeMap<&str, (&Package, Vec<&str>)> = BTreeMap::new();
        let mut stack: Vec<(&str, &str)> = self.workspace_members.iter().map(|id| (id.as_str(), "")).collect();
        while let Some((id, dependent)) = stack.pop() {
            let Some(package) = packages.get(id).filter(|package| !package.is_procedural_macro()) else { continue };
            let visited = linked.contains_key(id);
            linked.entry(id).or_insert((package, Vec::new())).1.push(dependent);
            if visited {
                continue;
            }
            let edges = nodes.get(id).map_or(&[][..], |node| &node.deps);
            let ordinary = edges.iter().filter(|edge| edge.dep_kinds.iter().any(|kind| kind.kind.is_none()));
            stack.extend(ordinary.map(|edge| (edge.pkg.as_str(), package.name.as_str())));
        }
        linked
    }
}

impl Package {
    fn is_procedural_macro(&self) -> bool {
        self.targets.iter().any(|target| target.kind.iter().any(|kind| kind == "proc-macro"))
    }
}

fn collect_files(root: &Path, dir: &Path, files: &mut Vec<TextFile>) -> TaskResult {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if IGNORED_NAMES.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        let (path, kind) = (entry.path(), entry.file_type()?);
        if kind.is_dir() {
            collect_files(root, &path, files)?;
        } else if kind.is_file() {
            let name = path.strip_prefix(root)?.to_string_lossy().replace('\\', "/");
            // Skip files that aren't UTF-8.
            if let Ok(text) = fs::read_to_string(&path) {
                files.push(TextFile { path: name, text });
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_project_itself_can_be_read() {
        let workspace = Workspace::read().unwrap();
        assert!(workspace.file("Cargo.lock").is_some());
        assert!(workspace.file("xtask/src/workspace.rs").is_some_and(TextFile::is_rust_source));
        assert!(workspace.files.iter().all(|file| !file.path.starts_with("target/")));
        assert!(workspace.graph.members().any(|package| package.name == "larder-core"));
        assert!(workspace.graph.linked().values().any(|(package, _)| package.name == "tokio"));
    }
}
