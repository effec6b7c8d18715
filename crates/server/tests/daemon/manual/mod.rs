//! Runs the commands in `docs/guide.md` and the README, and validates the manual's configuration examples.
//!
//! The guide follows these conventions:
//!
//! - In a `console` block, `$ ` starts a command, and the lines below it are its output. Every command must succeed.
//! - `…` in the output matches any text within a line.
//! - A command that ends in `&` starts a server, which is listening once it has printed its output.
//! - The `toml` block is saved as `larder.toml`.

mod frozen;
// Only Linux gives each test a loopback address of its own.
#[cfg(target_os = "linux")]
mod recipes;
mod recommended;
mod walk_throughs;

use std::{
    collections::{BTreeSet, HashMap},
    env, fs,
    io::{BufRead, BufReader, Write},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use larder_testkit::{
    daemon::STATE_ENV,
    loopback::{ReservedPort, free_addresses},
};
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;

const LARDER: &str = env!("CARGO_BIN_EXE_larder");
const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs");

/// How long to wait for a line of output. Generous, to allow for busy machines.
const LINE_WAIT_MAX: Duration = Duration::from_secs(60);

/// Precedes the exit status that the shell prints after each command.
const STATUS_MARKER: &str = "command finished with status ";

#[test]
#[ignore = "needs curl, python, redis"]
fn guide_commands_print_the_output_shown() {
    let mut guide = fs::read_to_string(Path::new(DOCS).join("guide.md")).unwrap();
    // A UDP port can't be reserved, so gossip gets an IP address that no other test uses.
    for (shown, used) in ["5275", "5375", "5475"].into_iter().zip(free_addresses::<3>()) {
        guide = guide.replace(&format!("127.0.0.1:{shown}"), &used.to_string());
    }
    let mut ports = PortMap::new(&guide);
    let mut shell = Shell::start();
    let mut commands_run = 0;
    for (language, block) in code_blocks(&guide) {
        match language {
            "console" => {
                for step in steps(block) {
                    step.run(&mut shell, &mut ports);
                    commands_run += 1;
                }
            }
            "toml" => fs::write(shell.dir.path().join("larder.toml"), ports.substitute(block)).unwrap(),
            _ => panic!("no test runs this block:\n{block}"),
        }
    }
    assert!(commands_run > 20, "found only {commands_run} commands");
    // This returns only if the guide stopped every server that it started.
    shell.run("wait");
}

#[test]
#[ignore = "needs curl, python"]
fn readme_shows_a_miss_and_then_a_hit() {
    let readme = fs::read_to_string(Path::new(DOCS).join("../README.md")).unwrap();
    let (_, block) = code_blocks(&readme).find(|(language, _)| *language == "console").unwrap();
    assert!(block.contains("fwd=uri-miss") && block.contains("; hit"), "{block}");
    let block =
        block.replace("larder serve", "larder serve --listen 127.0.0.1:0 --peer 127.0.0.1:0 --admin 127.0.0.1:0");
    let (mut shell, mut ports) = (Shell::start(), PortMap::new(&readme));
    for step in steps(&block) {
        step.run(&mut shell, &mut ports);
    }
    shell.run("wait");
}

#[test]
fn configuration_examples_pass_larder_check() {
    let mut checked = 0;
    for page in pages(Path::new(DOCS)) {
        let text = fs::read_to_string(&page).unwrap();
        for (_, example) in code_blocks(&text).filter(|(language, _)| *language == "toml") {
            check_example(&page.to_string_lossy(), example);
            checked += 1;
        }
    }
    assert!(checked > 10, "found only {checked} examples");
}

/// Asserts that `larder check` accepts an example from `source`.
fn check_example(source: &str, example: &str) {
    // A valid gossip key also works as a password or a token.
    let secret = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("larder.toml"), example).unwrap();
    let mut check = Command::new(LARDER);
    check.args(["check", "--config", "larder.toml"]).current_dir(&dir).env(STATE_ENV, dir.path());
    check.envs(
        ["LARDER_GOSSIP_KEY", "LARDER_ETCD_PASSWORD", "LARDER_CONSUL_TOKEN", "LARDER_WEB_TOKEN"]
            .map(|name| (name, secret)),
    );
    if example.contains("env:LARDER_NAME") {
        check.env("LARDER_NAME", "a");
    }
    let output = check.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{source}:\n{example}\n{errors}");
}

/// Returns the Markdown files in `dir` and its subdirectories.
fn pages(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let files = entries.flat_map(|path| if path.is_dir() { pages(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "md")).collect()
}

/// Returns the language and content of each fenced block.
fn code_blocks(markdown: &str) -> impl Iterator<Item = (&str, &str)> {
    markdown.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap())
}

/// A command from the guide, with the non-empty lines of its output.
struct Step<'a> {
    command: String,
    shown: Vec<&'a str>,
}

fn steps(block: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    for line in block.lines().map(str::trim).filter(|line| !line.is_empty()) {
        match (line.strip_prefix("$ "), steps.last_mut()) {
            (Some(command), _) => steps.push(Step { command: command.to_owned(), shown: Vec::new() }),
            (None, Some(step)) if step.command.ends_with('\\') => step.command += &format!("\n{line}"),
            (None, Some(step)) => step.shown.push(line),
            (None, None) => panic!("output without a command: {line}"),
        }
    }
    steps
}

impl Step<'_> {
    fn run(&self, shell: &mut Shell, ports: &mut PortMap) {
        // Redirect the default addresses too, so that no command reaches a node outside this test.
        shell.send(&ports.substitute("export LARDER_NODE=127.0.0.1:5273 LARDER_ADMIN=127.0.0.1:5276"));
        let command = ports.substitute(&self.command);
        println!("$ {command}");
        let printed = if command.ends_with('&') {
            shell.send(&command);
            let printed: Vec<String> = self.shown.iter().map(|_| shell.read_line()).collect();
            self.shown.iter().zip(&printed).for_each(|(shown, printed)| ports.learn(shown, printed));
            printed
        } else {
            shell.run(&command)
        };
        let shown: Vec<String> = self.shown.iter().map(|line| ports.substitute(line)).collect();
        let lines_match = shown.iter().zip(&printed).all(|(shown, printed)| line_matches(shown, printed));
        assert!(
            lines_match && shown.len() == printed.len(),
            "`{command}` printed {printed:#?}, but the guide shows {shown:#?}"
        );
    }
}

fn line_matches(shown: &str, printed: &str) -> bool {
    match shown.split_once('…') {
        Some((start, end)) => printed
            .strip_prefix(start)
            .and_then(|rest| rest.strip_suffix(end))
            .is_some_and(|varying| !varying.is_empty()),
        None => shown == printed,
    }
}

/// Maps the guide's ports to the ports in use, which are reserved ones unless a server prints another.
struct PortMap {
    ports: HashMap<String, String>,
    _reserved: Vec<ReservedPort>,
}

impl PortMap {
    fn new(guide: &str) -> Self {
        let shown = guide.split("127.0.0.1:").skip(1).filter_map(|rest| split_at_numbers(rest).next());
        let shown = BTreeSet::from_iter(shown);
        let reserved = Vec::from_iter(shown.iter().map(|_| ReservedPort::reserve()));
        let used = reserved.iter().map(|port| port.address().port().to_string());
        Self { ports: shown.into_iter().map(str::to_owned).zip(used).collect(), _reserved: reserved }
    }

    fn substitute(&self, text: &str) -> String {
        split_at_numbers(text).map(|part| self.ports.get(part).map_or(part, String::as_str)).collect()
    }

    /// Records the ports that a server printed in place of those that the guide shows.
    fn learn(&mut self, shown: &str, printed: &str) {
        for (shown, printed) in split_at_numbers(shown).zip(split_at_numbers(printed)) {
            if let Some(port) = self.ports.get_mut(shown) {
                printed.clone_into(port);
            }
        }
    }
}

/// Splits `text` into alternating runs of digits and other characters.
fn split_at_numbers(text: &str) -> impl Iterator<Item = &str> {
    text.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()).map(|run| str::from_utf8(run).unwrap())
}

/// A bash process with its own directory and process group. Dropping it kills the whole group.
struct Shell {
    bash: Child,
    output: Receiver<String>,
    dir: TempDir,
}

impl Shell {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = format!("{}:{}", Path::new(LARDER).parent().unwrap().display(), env::var("PATH").unwrap());
        let mut command = Command::new("bash");
        // Keep the user's proxy, locale and Larder settings out of the test.
        command.env_clear().env("PATH", path).envs(env::var_os("HOME").map(|home| ("HOME", home)));
        command.env(STATE_ENV, dir.path().join("state"));
        command.current_dir(&dir).stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let (sender, output) = mpsc::sync_channel(0);
        let mut shell = Self { bash: command.spawn().unwrap(), output, dir };
        let stdout = BufReader::new(shell.bash.stdout.take().unwrap());
        thread::spawn(move || stdout.lines().try_for_each(|line| sender.send(line.unwrap())));
        // If the test is killed, `drop` does not run. Bash then finds its pipes closed, and the trap kills the group.
        shell.send("exec 2>&1; set -o pipefail; trap 'kill -KILL -- -$$' EXIT");
        shell
    }

    fn send(&mut self, command: &str) {
        writeln!(self.bash.stdin.as_mut().unwrap(), "{command}").unwrap();
    }

    /// Runs a command to completion and returns its output. Panics if the command fails.
    fn run(&mut self, command: &str) -> Vec<String> {
        self.send(&format!("{{ {command}; }} < /dev/null; printf '\\n{STATUS_MARKER}%s\\n' $?"));
        let mut printed = Vec::new();
        loop {
            let line = self.read_line();
            match line.strip_prefix(STATUS_MARKER) {
                Some("0") => return printed,
                Some(status) => panic!("`{command}` exited with {status} and printed {printed:#?}"),
                None => printed.push(line),
            }
        }
    }

    /// Returns the next non-empty line of output, trimmed.
    fn read_line(&self) -> String {
        loop {
            match self.output.recv_timeout(LINE_WAIT_MAX) {
                Ok(line) if line.trim().is_empty() => {}
                Ok(line) => return line.trim().to_owned(),
                Err(error) => panic!("expected more output from the shell: {error}"),
            }
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // Neither can fail in a way that leaves a process behind.
        let _ = kill_process_group(Pid::from_child(&self.bash), Signal::KILL);
        let _ = self.bash.wait();
        if thread::panicking() {
            for name in ["origin.log", "a.log", "b.log", "n1.log", "n2.log", "n3.log", "errors.log"] {
                eprintln!("── {name} ──\n{}", fs::read_to_string(self.dir.path().join(name)).unwrap_or_default());
            }
        }
    }
}
