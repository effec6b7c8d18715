//! Installs the output of `cargo xtask dist` into a temporary root, and runs the unit's commands in systemd's place.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use larder_testkit::http::client::put_key;

use super::{
    notifications::NotifySocket,
    sandbox::{Sandbox, main_pid, terminate},
};
use crate::monitoring::{repository_path, run};

const CONFIG: &str = "etc/larder/larder.toml";

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn debian_package_installs_serves_upgrades_and_leaves_the_journal() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    run(dpkg(root).arg("--install").arg(artifact(".deb")));
    assert!(read(root, "etc/passwd").contains("larder:"));
    check_documents(&root.join("usr/share"), "vendor-completions");
    run_unit(root, "usr").await;

    let edited = read(root, CONFIG);
    run(dpkg(root).arg("--install").arg(artifact(".deb")));
    assert_eq!(read(root, CONFIG), edited);
    run(dpkg(root).args(["--purge", "larder"]));
    let left = ["usr/bin/larder", CONFIG, "var/lib/larder/journal.larder"].map(|path| root.join(path).exists());
    assert_eq!(left, [false, false, true]);
}

#[tokio::test]
#[ignore = "run by `cargo xtask deploy`"]
async fn archive_serves_from_usr_local() {
    let root = tempfile::tempdir().unwrap();
    let prefix = root.path().join("usr/local");
    fs::create_dir_all(&prefix).unwrap();
    run(Command::new("tar").arg("-xf").arg(artifact(".tar.gz")).arg("--strip-components=1").current_dir(&prefix));
    run(Command::new("install").args(["-D", "usr/local/share/larder/larder.toml", CONFIG]).current_dir(&root));
    check_documents(&prefix.join("share"), "site-functions");
    run_unit(root.path(), "usr/local").await;
}

#[test]
#[ignore = "run by `cargo xtask deploy`"]
fn checksums_and_linters_pass() {
    let sums = run(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(dist_dir()));
    assert_eq!(sums.lines().count(), 2);
    let scripts = ["postinst", "prerm", "postrm"];
    run(Command::new("shellcheck").args(scripts).current_dir(repository_path("deploy/debian")));
    run(Command::new("lintian").args(["--fail-on", "error,warning"]).arg(artifact(".deb")));
}

/// Verifies the unit under `prefix`, and then starts, reloads and stops its service.
async fn run_unit(root: &Path, prefix: &str) {
    let path = format!("{prefix}/lib/systemd/system/larder.service");
    let (unit, systemd, mut sandbox) = (read(root, &path), NotifySocket::bind(), Sandbox::default());
    let values =
        |key| Vec::from_iter(unit.lines().filter_map(|line| line.strip_prefix::<&str>(key)?.strip_prefix('=')));
    assert_eq!([values("Type"), values("KillSignal")], [["notify"], ["SIGTERM"]]);
    let state = format!("/var/lib/{}", values("StateDirectory")[0]);
    sandbox.mount(root.join(prefix).join("bin"), &format!("/{prefix}/bin"));
    sandbox.mount(root.join("etc"), "/etc");
    sandbox.mount(root.join(path), "/run/larder.service");
    sandbox.mount(systemd.path(), "/run/notify");
    sandbox.mount_writable(&root.join(&state[1..]), &state);
    sandbox.mount_writable(&root.join("tmp"), "/tmp");
    sandbox.mount_writable(&root.join("run/systemd"), "/run/systemd");

    // A misspelt key is only a warning.
    let verified = sandbox.command("/bin/systemd-analyze verify --man=no /run/larder.service").output().unwrap();
    assert!(verified.status.success() && verified.stderr.is_empty(), "{verified:?}");
    run(&mut sandbox.command("/bin/systemd-analyze security --offline=yes --threshold=20 /run/larder.service"));

    sandbox.env.insert("NOTIFY_SOCKET".into(), "/run/notify".into());
    sandbox.env.extend(["LISTEN", "PEER", "ADMIN"].map(|key| (format!("LARDER_NODE_{key}"), "127.0.0.1:0".into())));
    let node = sandbox.start(values("ExecStart")[0]).await;
    systemd.receive("READY=1").await;
    assert_eq!(node.readiness_status().await, 200);

    let (shipped, pid) = (read(root, CONFIG), main_pid(&node).to_string());
    let reload_with = |line: &str| {
        fs::write(root.join(CONFIG), shipped.clone() + line).unwrap();
        let mut commands = values("ExecReload").into_iter().map(|line| line.replace("$MAINPID", &pid));
        commands.all(|line| sandbox.command(&line).output().unwrap().status.success())
    };
    assert!(!reload_with("[gruops.g]"));
    assert!(reload_with("[groups.g]"));
    systemd.receive("RELOADING=1").await;
    systemd.receive("READY=1").await;
    assert_eq!(node.send(put_key("k", "v")).await.status, 204);

    terminate(&node);
    systemd.receive("STOPPING=1\nEXTEND_TIMEOUT_USEC=315000000").await;
    assert_eq!(node.exit_code().await, Some(0));
}

fn check_documents(share: &Path, zsh_folder: &str) {
    let zsh = format!("zsh/{zsh_folder}/_larder");
    for completions in ["bash-completion/completions/larder", "fish/vendor_completions.d/larder.fish", &zsh] {
        assert!(read(share, completions).contains("first-start"), "{completions}");
    }
    assert!(run(Command::new("zcat").arg(share.join("man/man1/larder-serve.1.gz"))).contains("SYNOPSIS"));
    let licences = read(share, "doc/larder/THIRD-PARTY-LICENSES");
    // An ordinary crate, bundled C code, a crate without a licence file, and a crate for tests.
    let listed = ["\ntokio ", "jemalloc/COPYING", "\nchitchat ", "\nproptest "].map(|it| licences.contains(it));
    assert_eq!(listed, [true, true, true, false]);
}

/// Returns a dpkg that changes only `root`. That has no other package, so the scripts run with this machine's shell.
fn dpkg(root: &Path) -> Command {
    fs::create_dir_all(root.join("var/lib/dpkg")).unwrap();
    let mut dpkg = Command::new("dpkg");
    dpkg.arg("--root").arg(root).arg("--log").arg(root.join("dpkg.log"));
    dpkg.args(["--force-not-root,bad-path,depends,script-chrootless", "--path-include=*"]);
    dpkg
}

fn dist_dir() -> PathBuf {
    env::var_os("LARDER_DIST").expect("LARDER_DIST names the folder of the packages").into()
}

fn artifact(ending: &str) -> PathBuf {
    let mut files = fs::read_dir(dist_dir()).unwrap().map(|entry| entry.unwrap().path());
    files.find(|path| path.to_str().unwrap().ends_with(ending)).unwrap()
}

fn read(dir: &Path, path: &str) -> String {
    fs::read_to_string(dir.join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}
