//! How the build script finds the commit for `larder_build_info`.

#[path = "../../../build.rs"]
#[expect(dead_code, reason = "only cargo calls `main`")]
mod build_script;

use std::{fs, process::Command};

use super::run;

#[test]
#[ignore = "needs git"]
fn commit_comes_from_larders_own_checkout_and_follows_it() {
    let dir = tempfile::tempdir().unwrap();
    let git = |arguments: &str| {
        let mut git = Command::new("git");
        git.env("GIT_CONFIG_GLOBAL", "/dev/null").args(["-c", "user.name=a", "-c", "user.email=a@example.org"]);
        run(git.args(arguments.split(' ')).current_dir(&dir)).trim().to_owned()
    };
    let [package, vendored] = ["crates/server", "vendor/larder/crates/server"].map(|path| dir.path().join(path));
    [&package, &vendored].iter().for_each(|path| fs::create_dir_all(path).unwrap());
    git("init");
    git("commit --allow-empty --message first");
    assert_eq!(build_script::checked_out_commit(&vendored), None);

    for before in ["status", "pack-refs --all", "checkout --detach"] {
        git(before);
        let (commit, watched) = build_script::checked_out_commit(&package).unwrap();
        assert_eq!(commit, git("rev-parse HEAD"));
        let contents = || watched.iter().map(|file| fs::read(file).unwrap()).collect::<Vec<_>>();
        let old = contents();
        git("commit --allow-empty --message next");
        assert_ne!(contents(), old, "cargo would miss a commit after `git {before}`");
    }
}

#[test]
fn commit_of_a_published_package_comes_from_cargos_note() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(build_script::packaged_commit(dir.path()), None);
    let note = "{\n  \"git\": {\n    \"sha1\": \"02def45\"\n  },\n  \"path_in_vcs\": \"crates/server\"\n}";
    fs::write(dir.path().join(".cargo_vcs_info.json"), note).unwrap();
    assert_eq!(build_script::packaged_commit(dir.path()).as_deref(), Some("02def45"));
}
