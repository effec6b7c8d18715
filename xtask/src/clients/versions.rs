//! `client-versions`: runs the tests of the libraries in `clients/` with every major version of their Redis clients.
//!
//! The newest release of each is looked up at every run, so a new release can break this command without any change
//! here. That is why `cargo xtask test` uses only pinned versions.

use std::process::{Command, ExitCode};

use super::libraries::{install_node, install_python, installed, npm_install, pip_install, python_tool};
use crate::{TaskResult, command::run, needs::CLIENT_TOOLS, steps::Steps, suite::tests_in};

/// The oldest allowed release of each major version.
const REDIS_PY: [&str; 4] = ["5.0.0", "6.0.0", "7.0.0", "8.0.0"];
const IOREDIS: [&str; 2] = ["5.3.0", "6.0.0"];
const NODE_REDIS: [&str; IOREDIS.len()] = ["5.0.0", "6.0.0"];

pub(crate) fn check() -> ExitCode {
    let mut steps = Steps::new().step("installation", || {
        CLIENT_TOOLS.require()?;
        install_python()?;
        install_node()
    });
    if steps.last_pass().is_none() {
        return steps.finish();
    }
    for version in REDIS_PY.into_iter().flat_map(oldest_and_newest) {
        steps = steps.step(&format!("redis-py {version}"), || test_python(&version));
    }
    // One run of the tests covers both clients for Node.js.
    let ioredis = IOREDIS.into_iter().flat_map(oldest_and_newest);
    let node_redis = NODE_REDIS.into_iter().flat_map(oldest_and_newest);
    for (ioredis, node_redis) in ioredis.zip(node_redis) {
        steps = steps.step(&format!("ioredis {ioredis}, node-redis {node_redis}"), || test_node(&ioredis, &node_redis));
    }
    steps.finish()
}

/// Both pip and npm understand `5.*`.
fn oldest_and_newest(oldest: &str) -> [String; 2] {
    [oldest.to_owned(), format!("{}.*", major(oldest))]
}

fn major(version: &str) -> &str {
    version.split_once('.').map_or(version, |(major, _)| major)
}

fn test_python(version: &str) -> TaskResult {
    run(pip_install().arg("--upgrade").arg(format!("redis=={version}")))?;
    run(python_tool("python").args(["-c", "import redis; print('redis-py', redis.__version__)"]))?;
    run(&mut tests_in("client_libraries::python_", &[]))
}

fn test_node(ioredis: &str, node_redis: &str) -> TaskResult {
    run(npm_install().arg(format!("ioredis@{ioredis}")).arg(format!("redis@{node_redis}")))?;
    let print = "for (const name of ['ioredis', 'redis']) console.log(name, require(name + '/package.json').version)";
    run(Command::new("node").args(["-e", print]).current_dir(installed("node")))?;
    run(&mut tests_in("client_libraries::node_", &[]))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::clients::libraries::source;

    #[test]
    fn manifests_allow_only_the_tested_versions() {
        let python = fs::read_to_string(source("python").join("pyproject.toml")).unwrap();
        let first_major: usize = major(REDIS_PY[0]).parse().unwrap();
        assert!(python.contains(&format!(r#""redis>={},<{}""#, REDIS_PY[0], first_major + REDIS_PY.len())));

        let node = fs::read_to_string(source("node").join("package.json")).unwrap();
        for (name, versions) in [("ioredis", IOREDIS), ("redis", NODE_REDIS)] {
            assert!(node.contains(&format!(r#""{name}": "^{}""#, versions.join(" || ^"))), "{name}");
        }
    }
}
