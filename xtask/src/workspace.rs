//! Loads the input of the checks: the project's text files and its dependency graph.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use proc_macro2::{LexError, TokenStream};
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
    /// Empty unless this is a Rust file.
    pub(crate) tokens: TokenStream,
}

/// The output of `cargo metadata`: workspace members and their dependencies.
#[derive(Default, Deserialize)]
pub(crate) struct DependencyGraph {
    pub(crate) packages: Vec<Package>,
    pub(crate) workspace_members: Vec<String>,
    pub(crate) target_directory: PathBuf,
}

#[derive(Clone, Default, Deserialize)]
pub(crate) struct Package {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) license: Option<String>,
    pub(crate) authors: Vec<String>,
    pub(crate) manifest_path: PathBuf,
    pub(crate) source: Option<String>,
    /// The registries that may receive the package. `None` allows all of them.
    pub(crate) publish: Option<Vec<String>>,
    pub(crate) features: BTreeMap<String, Vec<String>>,
    pub(crate) dependencies: Vec<Dependency>,
    pub(crate) targets: Vec<Target>,
}

/// A library, program, test or benchmark of a package.
#[derive(Clone, Deserialize)]
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) kind: Vec<String>,
    pub(crate) src_path: PathBuf,
}

#[derive(Clone, Default, Deserialize)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    /// `dev`, `build`, or `None` for a normal dependency.
    pub(crate) kind: Option<String>,
    pub(crate) features: Vec<String>,
}

/// The versions of each package, by name.
pub(crate) type PackageVersions = BTreeMap<String, BTreeSet<String>>;

/// Returns the project root, regardless of the working directory.
pub(crate) fn root() -> PathBuf {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().unwrap_or(xtask).to_path_buf()
}

impl Workspace {
    pub(crate) fn read() -> TaskResult<Self> {
        Ok(Self { files: text_files(&root())?, graph: DependencyGraph::read()? })
    }

    pub(crate) fn file(&self, path: &str) -> Option<&TextFile> {
        self.files.iter().find(|file| file.path == path)
    }
}

impl TextFile {
    /// Fails if a Rust file cannot be split into tokens.
    pub(crate) fn new(path: String, text: String) -> TaskResult<Self> {
        let invalid = |error: LexError| format!("{path}:{}: is not valid Rust.", error.span().start().line);
        let tokens = if path.ends_with(".rs") { text.parse().map_err(invalid)? } else { TokenStream::new() };
        Ok(Self { path, text, tokens })
    }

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

impl Package {
    pub(crate) fn is_in(&self, packages: &PackageVersions) -> bool {
        packages.get(&self.name).is_some_and(|versions| versions.contains(&format!("v{}", self.version)))
    }
}

impl DependencyGraph {
    /// Reads the graph for the host platform only. Other platforms' dependencies are neither built nor fetched.
    pub(crate) fn read() -> TaskResult<Self> {
        let host = host()?;
        let metadata =
            cargo_output(&format!("metadata --format-version 1 --locked --all-features --filter-platform {host}"))?;
        Ok(serde_json::from_str(&metadata)?)
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Package> {
        self.packages.iter().filter(|package| self.workspace_members.contains(&package.id))
    }

    /// Returns the members that may be published.
    pub(crate) fn published(&self) -> impl Iterator<Item = &Package> {
        self.members().filter(|package| package.publish.as_ref().is_none_or(|registries| !registries.is_empty()))
    }
}

/// Returns the target triple of this machine.
pub(crate) fn host() -> TaskResult<String> {
    let version = cargo_output("-vV")?;
    Ok(version.lines().find_map(|line| line.strip_prefix("host: ")).ok_or("`cargo -vV` names no host.")?.to_owned())
}

/// Replaces `dir` with an empty directory.
pub(crate) fn recreate_dir(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => fs::create_dir_all(dir),
    }
}

/// Returns the packages linked into the daemon.
pub(crate) fn daemon_packages() -> TaskResult<PackageVersions> {
    tree_packages("--package larder-server --edges normal,no-proc-macro")
}

/// Returns the packages linked into our binaries. Dependencies of tests, build scripts and macros are not linked.
pub(crate) fn linked_packages() -> TaskResult<PackageVersions> {
    tree_packages("--workspace --all-features --edges normal,no-proc-macro")
}

/// Returns every package that is compiled. The lock file also has optional dependencies that no feature enables.
pub(crate) fn built_packages() -> TaskResult<PackageVersions> {
    tree_packages("--workspace --all-features --edges normal,build,dev")
}

/// Returns the packages that a user compiles for a member with its default features, including the member itself.
pub(crate) fn default_build(member: &str) -> TaskResult<PackageVersions> {
    tree_packages(&format!("--package {member} --edges normal,build"))
}

fn tree_packages(selection: &str) -> TaskResult<PackageVersions> {
    let tree = cargo_output(&format!("tree {selection} --locked --prefix none --color never"))?;
    let mut packages = PackageVersions::new();
    for mut words in tree.lines().map(str::split_whitespace) {
        if let (Some(name), Some(version)) = (words.next(), words.next()) {
            packages.entry(name.into()).or_default().insert(version.into());
        }
    }
    Ok(packages)
}

fn cargo_output(arguments: &str) -> TaskResult<String> {
    let output = cargo(arguments.split(' ')).output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the text files under `root`, sorted by path.
pub(crate) fn text_files(root: &Path) -> TaskResult<Vec<TextFile>> {
    // Skip files that aren't UTF-8.
    let read = |path: String| fs::read_to_string(root.join(&path)).ok().map(|text| TextFile::new(path, text));
    files_under(root)?.into_iter().filter_map(read).collect()
}

/// Returns the sorted, `/`-separated paths of the files under `root`, relative to it.
pub(crate) fn files_under(root: &Path) -> TaskResult<Vec<String>> {
    let mut files = Vec::new();
    collect_files(root, root, &mut files)?;
    files.sort();
    Ok(files)
}

fn collect_files(root: &Path, dir: &Path, files: &mut Vec<String>) -> TaskResult {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if IGNORED_NAMES.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        let (path, kind) = (entry.path(), entry.file_type()?);
        if kind.is_dir() {
            collect_files(root, &path, files)?;
        } else if kind.is_file() {
            files.push(path.strip_prefix(root)?.to_string_lossy().replace('\\', "/"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs all-crates"]
    fn the_project_itself_can_be_read() {
        let workspace = Workspace::read().unwrap();
        assert!(workspace.file("Cargo.lock").is_some());
        assert!(workspace.file("xtask/src/workspace.rs").is_some_and(TextFile::is_rust_source));
        assert!(workspace.files.iter().all(|file| !file.path.starts_with("target/")));
        assert!(workspace.graph.members().any(|package| package.name == "larder-core"));
    }

    #[test]
    #[ignore = "needs all-crates"]
    fn dependencies_of_tests_and_macros_are_not_linked() {
        let linked = linked_packages().unwrap();
        assert_eq!(linked["tokio"].len(), 1);
        for name in ["protox", "serde_derive", "syn", "cc"] {
            assert!(!linked.contains_key(name), "{name}");
        }
    }

    #[test]
    fn invalid_rust_is_reported_with_its_line() {
        let error = TextFile::new("a.rs".into(), "\nuse a::{b".into()).err().unwrap();
        assert_eq!(error.to_string(), "a.rs:2: is not valid Rust.");
    }
}
