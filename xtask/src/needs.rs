//! Detects and installs the external software that some tests run against.
//!
//! Missing software is installed if that needs no interaction. Otherwise it is reported, and its tests are skipped.
//! Under [`CI`], skipping installable software is an error.

use std::{collections::BTreeSet, env, fmt, path::Path, process::Command};

use crate::{
    TaskResult,
    command::{run_to_stderr, succeeds},
    older_debian, workspace,
};

/// The environment variable with a comma-separated list of names from [`PREREQUISITES`] whose tests are skipped.
pub(crate) const SKIP_ENV: &str = "LARDER_WITHOUT";

/// Common CI systems set this variable to `true`.
const CI: &str = "CI";

pub(crate) struct Prerequisite {
    name: &'static str,
    /// A shell command that succeeds if the prerequisite is available.
    probe: &'static str,
    debian_packages: &'static [&'static str],
    /// The older Debian release to download from, for packages that newer releases have dropped.
    older_release: Option<&'static str>,
    used_by: &'static str,
}

const WRK: Prerequisite = Prerequisite {
    name: "wrk",
    probe: "command -v wrk",
    debian_packages: &["wrk"],
    older_release: None,
    used_by: "benchmarks over HTTP",
};

const GO: Prerequisite = Prerequisite {
    name: "go",
    probe: "go version && test -d /usr/share/gocode/src/github.com/golang/groupcache",
    debian_packages: &["golang-go", "golang-github-golang-groupcache-dev"],
    older_release: None,
    used_by: "the tests with real golang/groupcache peers",
};

const ETCD: Prerequisite = Prerequisite {
    name: "etcd",
    probe: "etcd --version && etcdctl version",
    debian_packages: &["etcd-server", "etcd-client"],
    older_release: None,
    used_by: "the tests with real etcd servers",
};

const CONSUL: Prerequisite = Prerequisite {
    name: "consul",
    probe: "consul version || target/needs/consul version",
    debian_packages: &["consul"],
    older_release: Some("bullseye"),
    used_by: "the tests with real Consul agents",
};

pub(crate) const REDIS: Prerequisite = Prerequisite {
    name: "redis",
    probe: "redis-server --version && redis-cli --version",
    debian_packages: &["redis-server"],
    older_release: None,
    used_by: "the tests with real Redis servers",
};

pub(crate) const POSTGRES: Prerequisite = Prerequisite {
    name: "postgres",
    probe: "ls /usr/lib/postgresql/*/bin/initdb || command -v initdb",
    debian_packages: &["postgresql"],
    older_release: None,
    used_by: "the tests with a real PostgreSQL",
};

const PGBOUNCER: Prerequisite = Prerequisite {
    name: "pgbouncer",
    probe: "pgbouncer --version || /usr/sbin/pgbouncer --version",
    debian_packages: &["pgbouncer", "postgresql"],
    older_release: None,
    used_by: "the tests with a real pooler in front of PostgreSQL",
};

const NGINX: Prerequisite = Prerequisite {
    name: "nginx",
    probe: "nginx -v || /usr/sbin/nginx -v",
    debian_packages: &["nginx-light"],
    older_release: None,
    used_by: "the walk-through with a real web server",
};

pub(crate) const VALGRIND: Prerequisite = Prerequisite {
    name: "valgrind",
    probe: "valgrind --version",
    debian_packages: &["valgrind"],
    older_release: None,
    used_by: "instruction counting",
};

const RCLONE: Prerequisite = Prerequisite {
    name: "rclone",
    probe: "rclone version",
    debian_packages: &["rclone"],
    older_release: None,
    used_by: "the tests with a real WebDAV server",
};

const MEMCACHED: Prerequisite = Prerequisite {
    name: "memcached",
    probe: "memcached --version",
    debian_packages: &["memcached"],
    older_release: None,
    used_by: "the comparison with memcached",
};

const PROMTOOL: Prerequisite = Prerequisite {
    name: "promtool",
    probe: "promtool --version && prometheus --version",
    debian_packages: &["prometheus"],
    older_release: None,
    used_by: "the tests of the metrics, the dashboard and the alerts",
};

const CURL: Prerequisite = Prerequisite {
    name: "curl",
    probe: "curl --version",
    debian_packages: &["curl"],
    older_release: None,
    used_by: "the tests that run the guide and real clients",
};

const BASH: Prerequisite = Prerequisite {
    name: "bash",
    probe: "bash --version",
    debian_packages: &["bash"],
    older_release: None,
    used_by: "the tests of how the README's commands are run",
};

const CRATES: Prerequisite = Prerequisite {
    name: "all-crates",
    probe: "cargo fetch --locked",
    debian_packages: &[],
    older_release: None,
    used_by: "the tests that read the dependencies of every platform, which `cargo fetch` downloads",
};

const GIT: Prerequisite = Prerequisite {
    name: "git",
    probe: "git --version",
    debian_packages: &["git"],
    older_release: None,
    used_by: "the test of the commit that a build reports",
};

const PYTHON: Prerequisite = Prerequisite {
    name: "python",
    probe: "python3 --version",
    debian_packages: &["python3"],
    older_release: None,
    used_by: "the test that runs the guide",
};

const NODE: Prerequisite = Prerequisite {
    name: "node",
    probe: "node --eval fetch",
    debian_packages: &["nodejs"],
    older_release: None,
    used_by: "the test of the manual's JavaScript client",
};

const PYTHON_CLIENTS: Prerequisite = Prerequisite {
    name: "python-clients",
    probe: "test -d target/needs/python-clients/grpc && /usr/bin/python3 -c 'import requests'",
    debian_packages: &["python3-pip", "python3-requests"],
    older_release: None,
    used_by: "the tests of TLS and tokens with Python's clients, with grpcio from PyPI in target/needs/python-clients",
};

pub(crate) const CLIENT_TOOLS: Prerequisite = Prerequisite {
    name: "client-tools",
    probe: "python3 -c 'import ensurepip, tomllib' && npm --version",
    debian_packages: &["python3-venv", "npm"],
    older_release: None,
    used_by: "the checks of the libraries for Python and Node.js, with their tools from PyPI and npm",
};

const CHROMIUM: Prerequisite = Prerequisite {
    name: "chromium",
    probe: "chromium --version",
    debian_packages: &["chromium"],
    older_release: None,
    used_by: "the tests of the console in a real browser",
};

/// Debian has no receiver of OTLP, so the tests build one on OpenTelemetry's own message definitions.
const OTLP: Prerequisite = Prerequisite {
    name: "otlp",
    probe: "PYTHONPATH=target/needs/otlp /usr/bin/python3 -c 'import opentelemetry.proto.trace.v1.trace_pb2'",
    debian_packages: &["python3-pip"],
    older_release: None,
    used_by: "the tests of exported traces, with opentelemetry-proto from PyPI in target/needs/otlp",
};

/// The Python packages that prerequisites install with pip, each into a folder of its name. Debian 12's grpcio reads
/// `errno` too late after `connect`, and so now and then fails a connection that has succeeded.
const PIP_PACKAGES: [(&str, &str); 2] =
    [(OTLP.name, "opentelemetry-proto==1.45.2"), (PYTHON_CLIENTS.name, "grpcio==1.85.5")];

/// Permission to mount file systems. Root usually has it, but not in every container.
const MOUNT: Prerequisite = Prerequisite {
    name: "mount",
    probe: "folder=$(mktemp -d) && mount -t tmpfs larder $folder && umount $folder && rmdir $folder",
    debian_packages: &[],
    older_release: None,
    used_by: "the tests with disks that are full",
};

const LOOP: Prerequisite = Prerequisite {
    name: "loop",
    probe: "test \"$(id -u)\" = 0 && losetup --find && command -v mkfs.ext4",
    debian_packages: &["mount", "e2fsprogs"],
    older_release: None,
    used_by: "the tests with disks that can't be synced",
};

const RESOLVER: Prerequisite = Prerequisite {
    name: "resolver",
    probe: "grep -q '^nameserver' /etc/resolv.conf",
    debian_packages: &[],
    older_release: None,
    used_by: "the tests that read the system's name servers from /etc/resolv.conf",
};

/// What the machine grants or denies, and what cannot be installed. A missing one is reported but never fails the run.
const PRIVILEGES: [&str; 3] = [MOUNT.name, LOOP.name, RESOLVER.name];

/// The prerequisites of the tests and of the benchmarks' smoke runs.
const PREREQUISITES: &[Prerequisite] = &[
    GO,
    ETCD,
    CONSUL,
    POSTGRES,
    PGBOUNCER,
    REDIS,
    RCLONE,
    NGINX,
    MEMCACHED,
    WRK,
    PROMTOOL,
    MOUNT,
    LOOP,
    CURL,
    BASH,
    GIT,
    CRATES,
    PYTHON,
    NODE,
    PYTHON_CLIENTS,
    CLIENT_TOOLS,
    CHROMIUM,
    OTLP,
    RESOLVER,
];

const COMPARED_GO: Prerequisite = Prerequisite { used_by: "the comparison with golang/groupcache", ..GO };

/// The prerequisites of the churn comparison.
pub(crate) const CHURN: &[Prerequisite] = &[COMPARED_GO];

const COMPARED_NGINX: Prerequisite = Prerequisite { used_by: "the comparison with nginx", ..NGINX };

/// Only its comparison installs it. Smoke runs use it if it is there.
pub(crate) const VARNISH: Prerequisite = Prerequisite {
    name: "varnish",
    probe: "varnishd -V || /usr/sbin/varnishd -V",
    debian_packages: &["varnish"],
    older_release: None,
    used_by: "the comparison with Varnish",
};

/// The prerequisites of the comparison with caching proxies.
pub(crate) const PROXIES: &[Prerequisite] = &[COMPARED_GO, COMPARED_NGINX, VARNISH, WRK];

/// The prerequisites of the hop comparison.
pub(crate) const HOP: &[Prerequisite] = &[COMPARED_NGINX, WRK];

/// The prerequisites of the shop comparison.
pub(crate) const SHOP: &[Prerequisite] = &[
    Prerequisite { used_by: "the comparison of a shop's caches", ..POSTGRES },
    Prerequisite { used_by: "the comparison of a shop's caches", ..REDIS },
];

/// The prerequisites of the peer comparison.
pub(crate) const PEERS: &[Prerequisite] =
    &[COMPARED_GO, Prerequisite { used_by: "the comparison with Redis", ..REDIS }, MEMCACHED];

/// The prerequisites of the lock benchmark.
pub(crate) const LOCK_SERVERS: &[Prerequisite] = &[
    Prerequisite { used_by: "the benchmark of locks", ..ETCD },
    Prerequisite { used_by: "the benchmark of locks", ..CONSUL },
    Prerequisite { used_by: "the benchmark of locks", ..REDIS },
];

/// The prerequisites of the trials of Redis libraries that Debian has.
pub(crate) const REDIS_TRIALS: &[Prerequisite] = &[
    Prerequisite { used_by: "the control of the trials of Redis libraries", ..REDIS },
    Prerequisite {
        name: "php",
        probe: "php --ri redis && cd /usr/share/php && ls Illuminate/Cache Illuminate/Redis Symfony/Component/Cache \
                Symfony/Component/Lock",
        debian_packages: &[
            "php-cli",
            "php-redis",
            "php-illuminate-cache",
            "php-illuminate-redis",
            "php-symfony-cache",
            "php-symfony-lock",
        ],
        older_release: None,
        used_by: "the trials of phpredis, Laravel and Symfony",
    },
];

/// The prerequisites of the training load for profile-guided optimization.
pub(crate) const TRAINING: &[Prerequisite] = &[
    Prerequisite { used_by: "the training load", ..WRK },
    Prerequisite {
        name: "redis-benchmark",
        probe: "redis-benchmark --version",
        debian_packages: &["redis-tools"],
        older_release: None,
        used_by: "the training load",
    },
];

pub(crate) const DPKG: Prerequisite = Prerequisite {
    name: "dpkg",
    probe: "dpkg-deb --version && dpkg-shlibdeps --version && strip --version",
    debian_packages: &["dpkg-dev"],
    older_release: None,
    used_by: "building the Debian package",
};

const BUBBLEWRAP: Prerequisite = Prerequisite {
    name: "bubblewrap",
    probe: "bwrap --version",
    debian_packages: &["bubblewrap"],
    older_release: None,
    used_by: "giving a service or a pod its own root directory",
};

/// The prerequisites of the Debian package's tests.
pub(crate) const PACKAGE_TOOLS: &[Prerequisite] = &[
    BUBBLEWRAP,
    Prerequisite {
        name: "lintian, shellcheck, systemd or kill",
        probe: "lintian --version && shellcheck --version && systemd-analyze --version && test -x /bin/kill",
        debian_packages: &["lintian", "shellcheck", "systemd", "procps"],
        older_release: None,
        used_by: "the tests of the Debian package",
    },
];

/// The prerequisites of the chart's tests that Debian has.
pub(crate) const CHART_TOOLS: &[Prerequisite] = &[BUBBLEWRAP, ETCD, PROMTOOL, CURL];

/// Installs programs that Debian lacks under `prefix`, with micromamba.
pub(crate) fn install_from_conda_forge(prefix: &Path, packages: &[&str]) -> TaskResult {
    let mut install = Command::new("micromamba");
    install.args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"]).arg(prefix);
    run_to_stderr(install.args(packages))
}

/// Returns the names by which tests ask for prerequisites.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    PREREQUISITES.iter().map(|need| need.name)
}

impl Prerequisite {
    fn is_available(&self) -> bool {
        succeeds(self.probe)
    }

    /// Installs the prerequisite if it is missing. Fails if it is still unavailable.
    pub(crate) fn require(&self) -> TaskResult {
        if !self.is_available() && can_install() {
            install(&[self])?;
        }
        if self.is_available() {
            return Ok(());
        }
        let Self { name, used_by, .. } = self;
        Err(format!("{name} is missing, for {used_by}: install it ({}).", self.install_hint()).into())
    }

    /// Describes how to obtain the prerequisite.
    fn install_hint(&self) -> String {
        match self.debian_packages {
            [] => "not installable: the machine must provide it".to_owned(),
            packages => format!("Debian: {}", packages.join(" ")),
        }
    }
}

/// The names of the prerequisites whose tests are skipped.
#[derive(Default, Debug, PartialEq)]
pub(crate) struct SkipList(BTreeSet<String>);

impl SkipList {
    pub(crate) fn parse(list: &str) -> Self {
        Self(list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect())
    }

    pub(crate) fn contains(&self, need: &Prerequisite) -> bool {
        self.has_name(need.name)
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.0.contains(name)
    }

    /// Returns this list, with `need` added if the machine lacks it.
    pub(crate) fn and_if_missing(&self, need: &Prerequisite) -> Self {
        let missing = (!need.is_available()).then(|| need.name.to_owned());
        Self(self.0.iter().cloned().chain(missing).collect())
    }

    /// Reads the list from `LARDER_WITHOUT`.
    pub(crate) fn from_env() -> Self {
        Self::parse(&env::var(SKIP_ENV).unwrap_or_default())
    }
}

impl fmt::Display for SkipList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(String::as_str).collect::<Vec<_>>().join(","))
    }
}

/// Installs the tests' prerequisites and stores the unavailable ones in `without`.
pub(crate) fn install_for_tests(without: &mut SkipList) -> TaskResult {
    *without = install_missing(PREREQUISITES);
    let verdict = check_skip_list(without, env::var(CI).is_ok_and(|value| value == "true"));
    for need in PREREQUISITES {
        println!("{:<14} {}", need.name, if without.0.contains(need.name) { "skipped" } else { "available" });
    }
    verdict
}

/// Installs a comparison's prerequisites and reports the skipped ones on stderr.
pub(crate) fn install_for_comparison(needs: &'static [Prerequisite]) -> SkipList {
    let without = install_missing(needs);
    skip_messages(needs, &without).for_each(|line| eprintln!("{line} Skipped."));
    without
}

/// Installs missing prerequisites where possible. Returns those that must be skipped.
fn install_missing(needs: &'static [Prerequisite]) -> SkipList {
    let mut without = SkipList::from_env();
    let missing = |without: &SkipList| -> Vec<&Prerequisite> {
        needs.iter().filter(|need| !without.0.contains(need.name) && !need.is_available()).collect()
    };
    let to_install: Vec<&Prerequisite> =
        missing(&without).into_iter().filter(|need| !need.debian_packages.is_empty()).collect();
    if !to_install.is_empty()
        && can_install()
        && let Err(error) = install(&to_install)
    {
        eprintln!("{error}");
    }
    let missing = missing(&without);
    without.0.extend(missing.iter().map(|need| need.name.to_owned()));
    without
}

/// Returns a message for each skipped prerequisite.
fn skip_messages(needs: &[Prerequisite], without: &SkipList) -> impl Iterator<Item = String> {
    let skipped = needs.iter().filter(|need| without.0.contains(need.name));
    skipped.map(|need| format!("Without {}: {} ({}).", need.name, need.used_by, need.install_hint()))
}

fn can_install() -> bool {
    succeeds("test \"$(id -u)\" = 0 && command -v apt-get")
}

fn install(missing: &[&Prerequisite]) -> TaskResult {
    let (older, present): (Vec<&Prerequisite>, Vec<&Prerequisite>) =
        missing.iter().partition(|need| need.older_release.is_some());
    let unpacked = older.iter().flat_map(|need| need.debian_packages.iter().zip(need.older_release.iter().cycle()));
    for (package, release) in unpacked {
        older_debian::unpack(package, release)?;
    }
    if present.is_empty() {
        return Ok(());
    }
    run_to_stderr(Command::new("apt-get").args(["-q", "update"]))?;
    run_to_stderr(
        Command::new("apt-get")
            .args(["-qy", "install", "--no-install-recommends"])
            .args(present.iter().flat_map(|need| need.debian_packages))
            .env("DEBIAN_FRONTEND", "noninteractive"),
    )?;
    for (name, package) in PIP_PACKAGES.into_iter().filter(|(name, _)| present.iter().any(|need| need.name == *name)) {
        let pip = ["-m", "pip", "install", "--quiet", "--upgrade", package, "--target"];
        run_to_stderr(
            Command::new("/usr/bin/python3").args(pip).arg(workspace::root().join("target/needs").join(name)),
        )?;
    }
    Ok(())
}

/// Reports the skipped prerequisites and how to install them. Fails on an unknown name, or in CI if an installable one
/// is skipped.
fn check_skip_list(without: &SkipList, is_ci: bool) -> TaskResult {
    if let Some(unknown) = without.0.iter().find(|name| PREREQUISITES.iter().all(|need| need.name != **name)) {
        let names = names().collect::<Vec<_>>().join(", ");
        return Err(format!("{SKIP_ENV} names `{unknown}`; it can name {names}.").into());
    }
    let installable = |name: &&String| !PRIVILEGES.contains(&name.as_str());
    let missing = SkipList(without.0.iter().filter(installable).cloned().collect());
    let missing: Vec<String> = skip_messages(PREREQUISITES, &missing).collect();
    if is_ci && !missing.is_empty() {
        return Err(format!("Under {CI}=true no test may be skipped. {}", missing.join(" ")).into());
    }
    for line in skip_messages(PREREQUISITES, without) {
        println!("{line} Skipped.");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_list_round_trips_through_text() {
        let without = SkipList::parse(" go, etcd,,");
        assert_eq!(without.to_string(), "etcd,go");
        assert_eq!(SkipList::parse(&without.to_string()), without);
    }

    #[test]
    fn skipping_tests_fails_only_in_ci() {
        let without = SkipList::parse("go");
        assert!(check_skip_list(&without, false).is_ok());
        let message = check_skip_list(&without, true).unwrap_err().to_string();
        assert!(message.contains("golang-go") && message.contains("groupcache peers"), "{message}");
        assert!(check_skip_list(&SkipList::default(), true).is_ok());
        assert!(check_skip_list(&SkipList::parse("mount"), true).is_ok(), "no CI can install it");
    }

    #[test]
    fn unknown_prerequisite_name_is_rejected() {
        let message = check_skip_list(&SkipList::parse("og"), false).unwrap_err().to_string();
        assert!(
            message.contains("`og`")
                && message.contains(
                    "it can name go, etcd, consul, postgres, pgbouncer, redis, rclone, nginx, memcached, wrk, promtool, mount, loop"
                ),
            "{message}"
        );
    }
}
