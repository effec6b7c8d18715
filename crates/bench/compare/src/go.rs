//! Builds Go programs against Debian's golang/groupcache package.

use std::{env, fs, path::PathBuf, process::Command};

use crate::process::BenchResult;

/// Where Debian puts the sources of Go packages.
const GOPATH: &str = "/usr/share/gocode";

/// Builds a single-file program. `source` is relative to this workspace. Go skips the build if it is up to date.
pub(crate) fn build(source: &str) -> BenchResult<PathBuf> {
    let dir = env::current_exe()?.with_file_name("go");
    fs::create_dir_all(&dir)?;
    let source = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(source);
    let built = Command::new("go")
        .args(["build", "-o"])
        .arg(&dir)
        .arg(&source)
        .env("GO111MODULE", "off")
        .env("GOPATH", GOPATH)
        .env("GOCACHE", dir.join("cache"))
        .output()
        .map_err(|error| format!("go could not be started: {error}"))?;
    if !built.status.success() {
        return Err(format!("{} does not build: {}", source.display(), String::from_utf8_lossy(&built.stderr)).into());
    }
    Ok(dir.join(source.file_stem().ok_or("no name")?))
}
