//! `deploy`: runs the tests of the packages and the Helm chart with a debug build, and those of the sizing formulas.

use std::env;

use super::{BUILD_DAEMON, build_daemon, build_test_daemon, pack};
use crate::{
    TaskResult,
    clients::BINARY_ENV,
    command::{cargo, run, succeeds},
    needs::{self, Prerequisite},
    suite::tests_in,
    workspace,
};

/// Debian lacks these programs. Each comes with its package in conda-forge.
const KUBERNETES: [(&str, &str); 4] = [
    ("helm", "kubernetes-helm"),
    ("kubectl", "kubernetes-client"),
    ("kube-apiserver", "kubernetes-server"),
    ("kube-controller-manager", "kubernetes-server"),
];

pub(crate) fn debian() -> TaskResult {
    needs::PACKAGE_TOOLS.iter().try_for_each(Prerequisite::require)?;
    let binary = build_test_daemon()?;
    run(tests_in("deploy::packages::", &[]).env("LARDER_DIST", pack(&binary, "dist-debug")?))
}

pub(crate) fn chart() -> TaskResult {
    needs::CHART_TOOLS.iter().try_for_each(Prerequisite::require)?;
    let prefix = workspace::root().join("target/needs/kubernetes");
    let bin = prefix.join("bin");
    if !KUBERNETES.iter().all(|(program, _)| bin.join(program).exists() || succeeds(&format!("command -v {program}"))) {
        needs::install_from_conda_forge(&prefix, &KUBERNETES.map(|(_, package)| package)).map_err(|error| {
            format!(
                "Put helm, kubectl, kube-apiserver and kube-controller-manager on PATH, or install micromamba. {error}"
            )
        })?;
    }
    let path = env::join_paths(env::split_paths(&env::var_os("PATH").unwrap_or_default()).chain([bin]))?;
    ["deploy::chart::", "deploy::chart_values::", "deploy::disruptions::"]
        .iter()
        .try_for_each(|tests| run(tests_in(tests, &[]).env("PATH", &path)))
}

/// Measures a release build. The formulas count the resident code, and a debug build's alone exceeds their 64 MiB.
pub(crate) fn sizing() -> TaskResult {
    let binary = build_daemon(&mut cargo(BUILD_DAEMON))?;
    run(tests_in("deploy::sizing::", &[]).env(BINARY_ENV, binary))
}
