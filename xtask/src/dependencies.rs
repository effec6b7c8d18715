//! Checks third-party dependencies: allowed licences and sources, one version of each, and a single TLS library.
//!
//! cargo resolves the graph and the `spdx` crate evaluates licences, so this module holds only the policy. cargo-deny
//! could enforce it too, but takes minutes to compile.
//!
//! Security advisories are not checked, because that would need network access on every run.

use spdx::{Expression, LicenseReq, ParseMode};

use crate::{
    TaskResult,
    workspace::{DependencyGraph, Package, PackageVersions, Workspace, built_packages, default_build, linked_packages},
};

/// Licences that require at most a notice when linked into an MIT or Apache-2.0 binary.
const LICENCES: &[&str] = &[
    "MIT",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "ISC",
    "Unicode-3.0",
    "Unlicense",
    "Zlib",
    "0BSD",
    "CC0-1.0",
];

const REGISTRY: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// Packages that may be linked in more than one version, and why.
const ALLOWED_DUPLICATES: &[(&str, &str)] = &[
    ("base64", "tonic takes version 0.22, all others version 0.23"),
    ("crypto-common", "crc-fast of object_store takes version 0.1 through digest, tokio-postgres version 0.2"),
    ("digest", "crc-fast of object_store takes version 0.10, tokio-postgres version 0.11"),
    ("fallible-iterator", "tokio-postgres takes version 0.2, rusqlite version 0.3"),
    ("itertools", "object_store takes version 0.15, chitchat and ratatui version 0.14"),
    ("lru", "chitchat takes version 0.17, ratatui version 0.18"),
    ("lock_api", OLDER_LOCKS),
    ("parking_lot", OLDER_LOCKS),
    ("parking_lot_core", OLDER_LOCKS),
    ("smallvec", "we take version 2, hyper and others version 1"),
    ("zstd", OLDER_ZSTD),
    ("zstd-safe", OLDER_ZSTD),
    ("io-lifetimes", "cap-std 4 takes version 3 itself, and version 2 through fs-set-times"),
];

const OLDER_LOCKS: &str = "we take parking_lot 0.13, tokio-postgres, mlua and others version 0.12";
const OLDER_ZSTD: &str = "we take zstd 0.14, chitchat version 0.13; both link the same C library";

/// Packages that must not be built, and why.
const BANNED: &[(&str, &str)] = &[
    ("ring", TLS),
    ("openssl", TLS),
    ("openssl-sys", TLS),
    ("native-tls", TLS),
    ("boring", TLS),
    ("aws-lc-fips-sys", TOOLS),
    ("bindgen", TOOLS),
];

const TLS: &str = "all TLS must use rustls with the aws-lc-rs provider";
const TOOLS: &str = "a build must need only a C compiler and make";

pub(crate) fn check(workspace: &Workspace) -> TaskResult {
    let (graph, linked, library) = (&workspace.graph, linked_packages()?, default_build("larder")?);
    let built = built_packages()?;
    let violations =
        [check_licences(graph), check_sources(graph), check_duplicates(&linked), check_banned(&built)].concat();
    if violations.is_empty() {
        let (all, linked, library) = (graph.packages.len(), count(&linked), count(&library));
        println!("{all} packages, {linked} of them linked, {library} in the default build of larder.");
        return Ok(());
    }
    Err(format!("Violations: {}.\n{}", violations.len(), violations.join("\n")).into())
}

fn count(packages: &PackageVersions) -> usize {
    packages.values().flatten().count()
}

fn check_licences(graph: &DependencyGraph) -> Vec<String> {
    graph.packages.iter().filter_map(check_licence).collect()
}

fn check_licence(package: &Package) -> Option<String> {
    let Package { name, version, license, .. } = package;
    let Some(text) = license else {
        return Some(format!("{name} {version} names no licence."));
    };
    match Expression::parse_mode(text, ParseMode::LAX) {
        Ok(expression) if expression.evaluate(is_allowed) => None,
        Ok(_) => Some(format!("{name} {version} is under {text}, which LICENCES does not allow.")),
        Err(error) => Some(format!("{name} {version} has a licence that can't be read, {text}: {}.", error.reason)),
    }
}

fn is_allowed(licence: &LicenseReq) -> bool {
    LICENCES.contains(&licence.to_string().as_str())
}

fn check_sources(graph: &DependencyGraph) -> Vec<String> {
    let is_off_registry = |package: &&Package| package.source.as_deref().is_some_and(|source| source != REGISTRY);
    let message = |package: &Package| {
        let source = package.source.as_deref().unwrap_or_default();
        format!("{} {} comes from {source}; only crates.io keeps packages permanently.", package.name, package.version)
    };
    graph.packages.iter().filter(is_off_registry).map(message).collect()
}

fn check_duplicates(linked: &PackageVersions) -> Vec<String> {
    let is_duplicate = |name: &str| linked.get(name).is_some_and(|versions| versions.len() > 1);
    let excess = linked.keys().filter(|name| is_duplicate(name) && !is_allowed_duplicate(name));
    let message =
        |name| format!("{name} is linked more than once: `cargo tree --all-features --duplicates` shows why.");
    let mut violations: Vec<String> = excess.map(message).collect();
    let unused = ALLOWED_DUPLICATES.iter().filter(|(name, _)| !is_duplicate(name));
    violations.extend(unused.map(|(name, _)| format!("{name} is linked once: remove it from ALLOWED_DUPLICATES.")));
    violations
}

fn is_allowed_duplicate(name: &str) -> bool {
    ALLOWED_DUPLICATES.iter().any(|(allowed, _)| *allowed == name)
}

fn check_banned(built: &PackageVersions) -> Vec<String> {
    let message = |(name, reason): &(&str, &str)| format!("{name} must not be built: {reason}.");
    BANNED.iter().filter(|(name, _)| built.contains_key(*name)).map(message).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str, version: &str) -> Package {
        Package {
            id: format!("{name}@{version}"),
            name: name.into(),
            version: version.into(),
            license: Some("MIT OR Apache-2.0".into()),
            source: Some(REGISTRY.into()),
            ..Package::default()
        }
    }

    fn graph(package: Package) -> DependencyGraph {
        DependencyGraph { packages: vec![package], ..DependencyGraph::default() }
    }

    /// Returns whether `name` is reported when it is linked in the given versions.
    fn is_reported(name: &str, versions: &[&str]) -> bool {
        let linked = [(name.into(), versions.iter().map(|&version| version.into()).collect())].into();
        check_duplicates(&linked).iter().any(|line| line.starts_with(name))
    }

    fn licence_of(text: Option<&str>) -> Option<String> {
        check_licence(&Package { license: text.map(str::to_owned), ..package("other", "1.0.0") })
    }

    #[test]
    fn a_licence_off_the_list_is_refused() {
        for good in ["MIT", "MIT/Apache-2.0", "(MIT OR GPL-3.0-only) AND Unicode-3.0", "Apache-2.0 WITH LLVM-exception"]
        {
            assert_eq!(licence_of(Some(good)), None);
        }
        for bad in ["GPL-3.0-only", "MIT AND MPL-2.0", "Apache-2.0 WITH Classpath-exception-2.0", "Something"] {
            assert!(licence_of(Some(bad)).is_some(), "{bad}");
        }
        assert_eq!(licence_of(None).unwrap(), "other 1.0.0 names no licence.");
    }

    #[test]
    fn package_not_from_crates_io_is_rejected() {
        let git = Package { source: Some("git+https://example.org/x".into()), ..package("other", "1.0.0") };
        assert_eq!(check_sources(&graph(git)).len(), 1);
        assert!(check_sources(&graph(package("other", "1.0.0"))).is_empty());
    }

    #[test]
    fn duplicate_versions_are_rejected() {
        assert!(is_reported("other", &["v1.0.0", "v2.0.0"]));
        assert!(!is_reported("other", &["v1.0.0"]));
    }

    #[test]
    fn unused_duplicate_exemption_is_rejected() {
        let (name, _) = ALLOWED_DUPLICATES[0];
        assert!(is_reported(name, &["v1.0.0"]));
        assert!(!is_reported(name, &["v1.0.0", "v2.0.0"]));
    }

    #[test]
    fn a_second_tls_library_is_refused() {
        let violations = |name: &str| check_banned(&[(name.into(), ["v1.0.0".into()].into())].into()).len();
        assert_eq!(["native-tls", "ring", "aws-lc-rs"].map(violations), [1, 1, 0]);
    }
}
