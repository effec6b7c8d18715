//! `dist`: packs the daemon as an archive for `/usr/local` and as a Debian package. It signs and uploads nothing.

pub(crate) mod check;
mod licences;
mod pgo;
mod release_check;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

pub(crate) use self::release_check::release_check;
use crate::{
    TaskResult,
    command::{WORKSPACE, build_executables, cargo, run_checked, stdout_of},
    needs,
    workspace::{self, DependencyGraph, recreate_dir},
};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Cargo arguments for the daemon's release build.
pub(crate) const BUILD_DAEMON: [&str; 5] = ["build", "--release", "--locked", "--package", "larder-server"];

const UNIT: &str = "lib/systemd/system/larder.service";

/// The repository's files that both formats hold, each with its path under the prefix.
const FILES: [(&str, &str); 8] = [
    ("deploy/systemd/larder.service", UNIT),
    ("deploy/systemd/sysusers.conf", "lib/sysusers.d/larder.conf"),
    ("deploy/systemd/larder.toml", "share/larder/larder.toml"),
    ("dashboards/alerts.yaml", "share/larder/alerts.yaml"),
    ("dashboards/larder.json", "share/larder/dashboard.json"),
    ("README.md", "share/doc/larder/README.md"),
    ("LICENSE-APACHE", "share/doc/larder/LICENSE-APACHE"),
    ("LICENSE-MIT", "share/doc/larder/LICENSE-MIT"),
];

/// The files that only the Debian package holds, each with its path in the package.
const DEBIAN_FILES: [(&str, &str); 7] = [
    ("deploy/systemd/larder.toml", "etc/larder/larder.toml"),
    ("deploy/debian/copyright", "usr/share/doc/larder/copyright"),
    ("deploy/debian/lintian-overrides", "usr/share/lintian/overrides/larder"),
    ("deploy/debian/conffiles", "DEBIAN/conffiles"),
    ("deploy/debian/postinst", "DEBIAN/postinst"),
    ("deploy/debian/prerm", "DEBIAN/prerm"),
    ("deploy/debian/postrm", "DEBIAN/postrm"),
];

const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/larder"),
    ("fish", "share/fish/vendor_completions.d/larder.fish"),
    ("zsh", "share/zsh/site-functions/_larder"),
];

/// The permissions of the packed files, whatever the builder's umask.
const MODE: &str = "u=rwX,go=rX";

pub(crate) fn build_and_pack() -> TaskResult {
    needs::DPKG.require()?;
    pack(&build_daemon(&mut cargo(BUILD_DAEMON))?, "dist").map(drop)
}

pub(crate) fn build_with_pgo_and_pack() -> TaskResult {
    needs::DPKG.require()?;
    pack(&pgo::build()?, "dist").map(drop)
}

/// Replaces `folder` in cargo's target directory with the archive, the package and `SHA256SUMS`. Returns its path.
pub(crate) fn pack(binary: &Path, folder: &str) -> TaskResult<PathBuf> {
    let unusable = |error: &dyn std::fmt::Display| format!("{} can't be run: {error}", binary.display());
    let binary = fs::canonicalize(binary).map_err(|error| unusable(&error))?;
    let version = stdout_of(Command::new(&binary).arg("--version")).map_err(|error| unusable(&error))?;
    if !version.split_whitespace().take(2).eq(["larder", VERSION]) {
        return Err(format!("{} is not larder {VERSION}: build it from this checkout.", binary.display()).into());
    }
    needs::DPKG.require()?;
    let graph = DependencyGraph::read()?;
    let out = graph.target_directory.join(folder);
    recreate_dir(&out)?;
    let root = out.join("debian/larder");
    install(&binary, &graph, &root.join("usr"))?;
    let names = [pack_archive(&root.join("usr"), &out)?, pack_debian(&root, &out)?];
    fs::remove_dir_all(out.join("debian"))?;
    fs::write(out.join("SHA256SUMS"), stdout_of(Command::new("sha256sum").args(&names).current_dir(&out))?)?;
    names.iter().for_each(|name| println!("{}", out.join(name).display()));
    Ok(out)
}

pub(crate) fn build_daemon(build: &mut Command) -> TaskResult<PathBuf> {
    Ok(build_executables(build, |built| built.target.name == "larder")?.remove(0).executable)
}

/// Builds the daemon as the tests do. `cargo build` selects other features, and would compile most dependencies again.
pub(crate) fn build_test_daemon() -> TaskResult<PathBuf> {
    build_daemon(cargo(["test", "--no-run", "--test", "daemon"]).args(WORKSPACE))
}

/// Installs the files that both formats hold.
fn install(binary: &Path, graph: &DependencyGraph, prefix: &Path) -> TaskResult {
    copy_files(&FILES, prefix)?;
    run_checked(Command::new("strip").arg(binary).arg("-o").arg(new_file(prefix, "bin/larder")?))?;
    for (shell, path) in COMPLETIONS {
        fs::write(new_file(prefix, path)?, stdout_of(Command::new(binary).args(["completions", shell]))?)?;
    }
    let (man, changelog) = (prefix.join("share/man/man1"), prefix.join("share/doc/larder/changelog"));
    run_checked(Command::new(binary).arg("man").arg(&man))?;
    fs::copy(workspace::root().join("CHANGELOG.md"), &changelog)?;
    run_checked(Command::new("gzip").args(["--best", "--no-name", "--recursive"]).args([man, changelog]))?;
    Ok(fs::write(prefix.join("share/doc/larder/THIRD-PARTY-LICENSES"), licences::of_dependencies(graph)?)?)
}

/// Packs a copy of `prefix`, and returns the archive's name.
fn pack_archive(prefix: &Path, out: &Path) -> TaskResult<String> {
    let name = format!("larder-{VERSION}-{}", workspace::host()?);
    let (dir, archive) = (out.join(&name), format!("{name}.tar.gz"));
    run_checked(Command::new("cp").arg("-R").args([prefix, &dir]))?;
    fs::write(dir.join(UNIT), fs::read_to_string(dir.join(UNIT))?.replace("/usr/bin/", "/usr/local/bin/"))?;
    let options = ["--sort=name", "--owner=0", "--group=0", "--mode", MODE, "-czf", &archive, &name];
    run_checked(Command::new("tar").args(options).current_dir(out))?;
    fs::remove_dir_all(dir)?;
    Ok(archive)
}

/// Completes and packs `root`, which is where dpkg's tools expect it in `out`. Returns the package's name.
fn pack_debian(root: &Path, out: &Path) -> TaskResult<String> {
    copy_files(&DEBIAN_FILES, root)?;
    // Debian's zsh reads `site-functions` only under /usr/local.
    fs::rename(root.join("usr/share/zsh/site-functions"), root.join("usr/share/zsh/vendor-completions"))?;
    let sums = stdout_of(Command::new("find").args("usr -type f -exec md5sum {} +".split(' ')).current_dir(root))?;
    fs::write(root.join("DEBIAN/md5sums"), sums)?;

    // In Debian's order of versions, only a tilde puts a pre-release before its release.
    let version = VERSION.replace('-', "~");
    let architecture = stdout_of(Command::new("dpkg").arg("--print-architecture"))?.trim().to_owned();
    // dpkg-shlibdeps insists on this file of a source package.
    fs::write(out.join("debian/control"), "")?;
    let libraries =
        stdout_of(Command::new("dpkg-shlibdeps").arg("-O").arg(root.join("usr/bin/larder")).current_dir(out))?;
    let size = stdout_of(Command::new("du").args(["-sk", "--apparent-size"]).arg(root))?;
    let control = fs::read_to_string(workspace::root().join("deploy/debian/control"))?
        .replace("${version}", &version)
        .replace("${architecture}", &architecture)
        .replace("${libraries}", libraries.trim().trim_start_matches("shlibs:Depends="))
        .replace("${size}", size.split('\t').next().unwrap_or_default());
    fs::write(root.join("DEBIAN/control"), control)?;

    let name = format!("larder_{version}_{architecture}.deb");
    run_checked(Command::new("chmod").args(["-R", MODE]).arg(root))?;
    run_checked(
        Command::new("dpkg-deb")
            .args(["--root-owner-group", "-Zgzip", "-z6", "--build"])
            .arg(root)
            .arg(out.join(&name)),
    )?;
    Ok(name)
}

fn copy_files(files: &[(&str, &str)], into: &Path) -> TaskResult {
    for (from, to) in files {
        fs::copy(workspace::root().join(from), new_file(into, to)?).map_err(|error| format!("{from}: {error}."))?;
    }
    Ok(())
}

/// Returns `path` within `dir`, after creating the directories that lead to it.
fn new_file(dir: &Path, path: &str) -> TaskResult<PathBuf> {
    let path = dir.join(path);
    fs::create_dir_all(path.parent().unwrap_or(dir))?;
    Ok(path)
}
