//! Uses Larder as its users do: from a directory that is outside the checkout, its workspace and its configuration.

use std::{
    env, fs,
    os::unix::{fs::symlink, process::CommandExt},
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
    time::Duration,
};

use super::{archive::Archive, cargo_into};
use crate::{
    TaskResult,
    command::{command_line, run, wait_within},
    workspace,
};

/// The examples that need no feature and no database, each with a text that it must print.
const EXAMPLES: [(&str, &str); 3] =
    [("embed", "100 callers: 1 load,"), ("lock", " begins with fence "), ("typed", "CHF was never asked before")];

const EXAMPLES_DEPENDENCIES: &str = r#"
serde = { version = "1", features = ["derive"] }
tokio = { version = "1", features = ["macros", "net", "rt-multi-thread", "time"] }
"#;

/// Every origin but SQLite, and a rusqlite older than ours. Cargo refuses to link two versions of SQLite.
const FEATURES_WITHOUT_SQLITE: &str =
    r#"["origin-directory", "origin-http", "origin-journal", "origin-object", "origin-postgres", "origin-redis"]"#;
const OWN_RUSQLITE: &str = r#"rusqlite = "0.32""#;

/// How long a program or the demo may run. Each needs a few seconds, even unoptimized.
const RUN_TIME_MAX: Duration = Duration::from_secs(120);

/// Where a user gets Larder from.
pub(super) enum Source {
    /// The unpacked archives, in place of crates.io.
    Packages(Vec<Archive>),
    /// The last commit of this checkout.
    Git,
}

impl Source {
    fn name(&self) -> &'static str {
        match self {
            Self::Packages(_) => "packages",
            Self::Git => "git",
        }
    }

    /// Returns the keys that select this source in a dependency on `larder`.
    fn dependency_keys(&self) -> String {
        match self {
            Self::Packages(_) => format!("version = {:?}", env!("CARGO_PKG_VERSION")),
            Self::Git => format!("git = {:?}", git_url()),
        }
    }

    /// Returns the arguments that make cargo take Larder's crates from this source instead of crates.io.
    fn patches(&self) -> Vec<String> {
        let Self::Packages(archives) = self else { return Vec::new() };
        let libraries = archives.iter().filter(|archive| archive.name != "larder-server");
        libraries.map(|Archive { name, dir, .. }| format!("--config=patch.crates-io.{name}.path={dir:?}")).collect()
    }
}

fn git_url() -> String {
    format!("file://{}", workspace::root().display())
}

/// A temporary directory for the user's projects, which is removed on drop.
pub(super) struct OutsideDir {
    path: PathBuf,
    target_dir: PathBuf,
}

impl OutsideDir {
    pub(super) fn create(target_dir: PathBuf) -> TaskResult<Self> {
        let path = env::temp_dir().join(format!("larder-outside-{}", process::id()));
        fs::create_dir(&path).map_err(|error| format!("{} can't be created: {error}.", path.display()))?;
        Ok(Self { path, target_dir })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a path to the target directory that no earlier run has used.
    ///
    /// `cargo package` verifies against a temporary registry in the target directory, and caches that registry's crates
    /// by its path and their version. Under an old path, it would verify against the sources of an earlier run.
    pub(super) fn link_to_target_dir(&self) -> TaskResult<PathBuf> {
        let link = self.path.join("target");
        symlink(&self.target_dir, &link)?;
        Ok(link)
    }

    /// Builds the examples with the library's default features, and runs them.
    pub(super) fn run_examples(&self, source: &Source) -> TaskResult {
        let project =
            self.create_project(&format!("programs-{}", source.name()), source, "[]", EXAMPLES_DEPENDENCIES)?;
        // The workspace's versions of third-party crates are the ones that are already built.
        fs::copy(workspace::root().join("Cargo.lock"), project.join("Cargo.lock"))?;
        for (name, _) in EXAMPLES {
            let program = workspace::root().join(format!("crates/larder/examples/{name}.rs"));
            fs::copy(program, project.join(format!("src/bin/{name}.rs")))?;
        }
        run(self.cargo(source, &["build"]).current_dir(&project))?;
        EXAMPLES.into_iter().try_for_each(|(name, expected)| {
            self.expect_output(Command::new(self.target_dir.join("debug").join(name)), expected)
        })
    }

    /// Checks that a program can have its own rusqlite beside the other origins. A conflict fails the resolution, so
    /// nothing is compiled.
    pub(super) fn resolve_with_own_rusqlite(&self, source: &Source) -> TaskResult {
        let project = self.create_project("own-rusqlite", source, FEATURES_WITHOUT_SQLITE, OWN_RUSQLITE)?;
        fs::write(project.join("src/main.rs"), "fn main() {}\n")?;
        run(self.cargo(source, &["generate-lockfile"]).current_dir(&project))
    }

    /// Installs the daemon, and runs its demo in a directory that has none of the project's files.
    pub(super) fn install_and_run_demo(&self, source: &Source) -> TaskResult {
        let root = self.path.join(format!("installed-{}", source.name()));
        let mut install = self.cargo(source, &["install", "--debug", "--locked"]);
        match source {
            Source::Packages(archives) => {
                let server = archives.iter().find(|archive| archive.name == "larder-server");
                install.arg("--path").arg(&server.ok_or("larder-server was not packaged.")?.dir)
            }
            Source::Git => install.args(["--git", &git_url(), "larder-server"]),
        };
        run(install.arg("--root").arg(&root))?;
        let mut demo = Command::new(root.join("bin/larder"));
        demo.args(["demo", "--duration", "1s"]);
        self.expect_output(demo, "none failed")
    }

    fn create_project(&self, name: &str, source: &Source, features: &str, dependencies: &str) -> TaskResult<PathBuf> {
        let project = self.path.join(name);
        fs::create_dir_all(project.join("src/bin"))?;
        let larder = format!("larder = {{ {}, features = {features} }}", source.dependency_keys());
        let package = format!("[package]\nname = {name:?}\nedition = \"2024\"");
        fs::write(
            project.join("Cargo.toml"),
            format!("{package}\n[workspace]\n[dependencies]\n{larder}\n{dependencies}"),
        )?;
        Ok(project)
    }

    fn cargo(&self, source: &Source, arguments: &[&str]) -> Command {
        let mut command = cargo_into(&self.target_dir, arguments);
        command.args(source.patches()).current_dir(&self.path);
        command
    }

    /// Runs `command` in this directory. It must succeed and print `expected`.
    fn expect_output(&self, mut command: Command, expected: &str) -> TaskResult {
        let (line, log) = (command_line(&command), self.path.join("output"));
        println!("$ {line}");
        command.current_dir(&self.path).stdin(Stdio::null()).stdout(fs::File::create(&log)?).process_group(0);
        let status = wait_within(command.spawn()?, RUN_TIME_MAX).map_err(|error| format!("`{line}` {error}."))?;
        let output = fs::read_to_string(log)?;
        print!("{output}");
        if !status.success() {
            return Err(format!("`{line}` failed ({status}).").into());
        }
        if output.contains(expected) { Ok(()) } else { Err(format!("`{line}` did not print `{expected}`.").into()) }
    }
}

impl Drop for OutsideDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            println!("warning: {} was not removed: {error}.", self.path.display());
        }
    }
}
