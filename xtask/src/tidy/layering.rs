//! Enforces the layering of the crates through their manifests, and keeps I/O out of the core.

use super::{Violation, rust};
use crate::workspace::{Dependency, Package, Workspace};

/// The workspace members that each member may depend on, including in tests. [`TEST_TOOLS`] are also allowed as
/// dev-dependencies.
const LAYERS: &[(&str, &[&str])] = &[
    ("larder-core", &[]),
    ("larder-net", &[]),
    ("larder-peer", &["larder-core", "larder-net"]),
    ("larder-cluster", &["larder-core", "larder-net"]),
    ("larder-origin", &["larder-core", "larder-net"]),
    ("larder", &["larder-core", "larder-net", "larder-peer", "larder-cluster", "larder-origin"]),
    ("larder-redis", &["larder-core", "larder-peer"]),
    ("larder-bench", &[]),
    ("larder-server", &["larder", "larder-core", "larder-net", "larder-redis", "larder-bench"]),
    ("larder-count", &["larder-core", "larder-peer", "larder-redis", "larder-server"]),
    ("larder-sim", &["larder", "larder-core", "larder-peer", "larder-cluster", "larder-harness"]),
    ("larder-harness", &["larder", "larder-core", "larder-peer"]),
    ("larder-testkit", &["larder-core"]),
    ("xtask", &[]),
];

/// The load generator and the crates that only tests use.
const TEST_TOOLS: [&str; 4] = ["larder-bench", "larder-harness", "larder-sim", "larder-testkit"];

/// The modules that the core must not use.
const IO_MODULES: &[&str] = &[
    "std::env",
    "std::fs",
    "std::net",
    "std::os",
    "std::process",
    "tokio::fs",
    "tokio::io",
    "tokio::net",
    "tokio::process",
    "tokio::signal",
];

/// Shared test helpers. They aren't part of a node, so the import rules don't apply.
const TESTING: &str = "crates/core/src/testing/";

/// The tokio features that enable sockets, files or processes.
const TOKIO_IO_FEATURES: &[&str] = &["full", "fs", "io-std", "net", "process", "signal"];

pub(super) fn check_crate_dependencies(workspace: &Workspace) -> Vec<Violation> {
    let members: Vec<&Package> = workspace.graph.members().collect();
    let mut violations = Vec::new();
    for member in &members {
        let Some((_, allowed)) = LAYERS.iter().find(|(name, _)| *name == member.name) else {
            violations.push(Violation::new(&member.name, "is missing from LAYERS: list its allowed dependencies"));
            continue;
        };
        let ours = |name: &str| name == "larder" || name.starts_with("larder-") || name == "xtask";
        let is_allowed = |other: &Dependency| {
            let name = other.name.as_str();
            name == member.name
                || allowed.contains(&name)
                || TEST_TOOLS.contains(&name) && other.kind.as_deref() == Some("dev")
        };
        let wrong = member.dependencies.iter().filter(|other| ours(&other.name) && !is_allowed(other));
        violations
            .extend(wrong.map(|other| Violation::new(&member.name, format!("must not depend on {}", other.name))));
    }
    violations
}

pub(super) fn check_core_tokio_features(workspace: &Workspace) -> Vec<Violation> {
    let core = workspace.graph.members().filter(|member| member.name == "larder-core");
    let tokio = core.flat_map(|core| &core.dependencies).filter(|other| other.name == "tokio" && other.kind.is_none());
    let forbidden =
        tokio.flat_map(|tokio| &tokio.features).filter(|feature| TOKIO_IO_FEATURES.contains(&feature.as_str()));
    forbidden
        .map(|feature| Violation::new("larder-core", format!("must not use tokio's feature `{feature}`")))
        .collect()
}

pub(super) fn check_core_has_no_io(workspace: &Workspace) -> Vec<Violation> {
    let is_core = |path: &str| path.starts_with("crates/core/src/") && !path.starts_with(TESTING);
    let mut violations = Vec::new();
    for file in workspace.files.iter().filter(|file| is_core(&file.path)) {
        for (line, path) in rust::extract_paths(file.tokens.clone(), "") {
            if IO_MODULES.iter().any(|module| is_within(&path, module)) {
                let message = format!("must not use {path}: the core gets sockets, files and the environment injected");
                violations.push(Violation::on_line(&file.path, line, message));
            }
        }
    }
    violations
}

fn is_within(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{locations, with_file, with_member};

    fn dependency(name: &str, kind: Option<&str>, features: &[&str]) -> Dependency {
        let features = features.iter().map(|&feature| feature.to_owned()).collect();
        Dependency { name: name.into(), kind: kind.map(str::to_owned), features }
    }

    #[test]
    fn siblings_and_upper_layers_are_refused_in_tests_too() {
        let violations =
            |name, other, kind| check_crate_dependencies(&with_member(name, vec![dependency(other, kind, &[])]));
        assert_eq!(violations("larder-peer", "larder-core", None), []);
        assert_eq!(violations("larder-peer", "tokio", None), []);
        assert_eq!(violations("larder-core", "larder-core", Some("dev")), []);
        assert_eq!(violations("larder", "larder-bench", Some("dev")), []);
        for (name, other) in [
            ("larder-peer", "larder-origin"),
            ("larder-core", "larder-peer"),
            ("larder", "larder-server"),
            ("larder-bench", "larder"),
            ("xtask", "larder-core"),
        ] {
            assert_eq!(locations(&violations(name, other, None)), [name], "{other}");
            assert_eq!(locations(&violations(name, other, Some("dev"))), [name], "{other}");
        }
        assert_eq!(locations(&violations("larder", "larder-bench", None)), ["larder"]);
    }

    #[test]
    fn member_missing_from_layers_is_rejected() {
        assert_eq!(locations(&check_crate_dependencies(&with_member("larder-new", vec![]))), ["larder-new"]);
    }

    #[test]
    fn core_may_take_time_from_tokio_but_no_sockets() {
        let violations = |kind, features| {
            check_core_tokio_features(&with_member("larder-core", vec![dependency("tokio", kind, features)]))
        };
        assert_eq!(violations(None, &["rt", "time"]), []);
        assert_eq!(violations(Some("dev"), &["net"]), []);
        assert_eq!(violations(None, &["time", "net", "fs"]).len(), 2);
    }

    #[test]
    fn io_imports_in_core_are_detected_in_every_syntax() {
        let violations = |text| check_core_has_no_io(&with_file("crates/core/src/group.rs", text));
        assert_eq!(violations("use std::{fmt, time::Duration};\nuse tokio::sync::Mutex; // not std::fs\n"), []);
        assert_eq!(violations("use tokio::iota;"), []);
        for text in [
            "use std::fs;",
            "use std::{fmt, fs::File};",
            "use ::std::net::TcpStream;",
            "fn f() { std::fs::read(\"x\"); }",
            "use tokio::{sync, net::{TcpStream}};",
        ] {
            assert_eq!(locations(&violations(text)), ["crates/core/src/group.rs:1"], "{text}");
        }
    }

    #[test]
    fn shared_test_helpers_may_read_the_environment() {
        let text = "use std::env;";
        assert_eq!(check_core_has_no_io(&with_file("crates/core/src/testing/fuzz.rs", text)), []);
        assert_eq!(check_core_has_no_io(&with_file("crates/core/src/needs.rs", text)).len(), 1);
    }
}
