//! Finds the commit that `larder_build_info` reports.
//!
//! It tries the variable `LARDER_COMMIT`, then a published package's `.cargo_vcs_info.json`, then git. Debug builds
//! don't ask git, because every commit would rebuild the daemon and all its tests.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

fn main() {
    println!("cargo::rerun-if-env-changed=LARDER_COMMIT");
    // Cargo runs this script in the package's directory.
    let package = Path::new(".");
    let given = env::var("LARDER_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(|| packaged_commit(package)).or_else(|| {
        env::var("PROFILE").ok().filter(|profile| profile == "release")?;
        let (commit, watched) = checked_out_commit(package)?;
        watched.iter().for_each(|path| println!("cargo::rerun-if-changed={}", path.display()));
        Some(commit)
    });
    println!("cargo::rustc-env=LARDER_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}

/// Returns the commit that `cargo package` recorded.
pub(crate) fn packaged_commit(package: &Path) -> Option<String> {
    let note = fs::read_to_string(package.join(".cargo_vcs_info.json")).ok()?;
    Some(note.split_once("\"sha1\"")?.1.split('"').nth(1)?.to_owned())
}

/// Returns the commit of the checkout, and the files that change when another commit is checked out.
pub(crate) fn checked_out_commit(package: &Path) -> Option<(String, Vec<PathBuf>)> {
    let rev_parse = |arguments: &[&str]| {
        let output = Command::new("git").arg("rev-parse").args(arguments).current_dir(package).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    };
    // A copy of the sources inside another project's repository must not report that project's commit.
    rev_parse(&["--show-prefix"]).filter(|prefix| prefix == "crates/server/")?;
    let branch = rev_parse(&["--symbolic-full-name", "HEAD"])?;
    // A packed branch has no file of its own until its next commit, which the log also records.
    let names = ["HEAD", "logs/HEAD", &branch];
    let files = names.into_iter().filter_map(|name| Some(package.join(rev_parse(&["--git-path", name])?)));
    // Cargo would run the script on every build if a watched file were missing.
    Some((rev_parse(&["HEAD"])?, files.filter(|file| file.exists()).collect()))
}
