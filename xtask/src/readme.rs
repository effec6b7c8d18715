//! Runs the README's commands as they are written.
//!
//! Every `sh` code block runs in order from the project root, in a shell that stops at the first failure. This ensures
//! that the commands readers copy work. Commands must terminate on their own. To exclude a block, tag it with another
//! language, such as `console` or `text`.

use std::{
    fs, io,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use crate::{
    RUNNING_ENV, TaskResult,
    command::{wait_within, without_package_env},
    workspace,
};

/// How long one block may take. On a fresh machine, the first builds the daemon and builds and runs the tests.
const BLOCK_TIME_MAX: Duration = Duration::from_secs(45 * 60);

pub(crate) fn check(readme: &Path) -> TaskResult {
    let text = fs::read_to_string(readme).map_err(|error| format!("README.md can't be read: {error}."))?;
    let blocks = shell_blocks(&text);
    if blocks.is_empty() {
        return Err("README.md has no block fenced as `sh`, so there is no command to run.".into());
    }
    blocks.iter().try_for_each(|block| run(block, BLOCK_TIME_MAX))
}

/// The content of each block fenced as exactly `sh`.
fn shell_blocks(markdown: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    let mut lines = markdown.lines();
    while let Some(line) = lines.next() {
        let Some(language) = line.strip_prefix("```") else { continue };
        let block = lines.by_ref().take_while(|line| !line.starts_with("```"));
        let block = block.flat_map(|line| [line, "\n"]).collect::<String>();
        if language.trim() == "sh" {
            blocks.push(block);
        }
    }
    blocks
}

/// Runs one block in its own process group, so that a timeout can kill all its processes. The output is piped because a
/// background group may not use the terminal.
fn run(block: &str, time_max: Duration) -> TaskResult {
    print!("$ {}", block.trim_end().replace('\n', "\n$ ") + "\n");
    let mut child = without_package_env(Command::new("bash"))
        .args(["-euo", "pipefail", "-c", block])
        .current_dir(workspace::root())
        .env(RUNNING_ENV, "1")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(|error| format!("bash could not be started: {error}."))?;
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let copies = [
        thread::spawn(move || stdout.map(|mut pipe| io::copy(&mut pipe, &mut io::stdout()))),
        thread::spawn(move || stderr.map(|mut pipe| io::copy(&mut pipe, &mut io::stderr()))),
    ];
    let status = wait_within(child, time_max).map_err(|error| format!("A README block {error}:\n{block}"))?;
    for copy in copies {
        drop(copy.join());
    }
    if status.success() { Ok(()) } else { Err(format!("A README block failed ({status}):\n{block}").into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn blocks_fenced_as_sh_are_run_and_no_others() {
        let markdown = "a\n```sh\necho one\necho two\n```\n```toml\nx = 1\n```\n```\nplain\n```\n```sh\ntrue\n```\n";
        assert_eq!(shell_blocks(markdown), ["echo one\necho two\n", "true\n"]);
        assert!(shell_blocks("```shell\nfalse\n```\n```console\n$ false\n```\n").is_empty());
    }

    #[test]
    fn missing_readme_or_one_without_commands_fails() {
        let missing = check(Path::new("no/such/README.md")).unwrap_err().to_string();
        assert!(missing.starts_with("README.md can't be read"), "{missing}");
        assert!(check(&workspace::root().join("LICENSE-MIT")).unwrap_err().to_string().contains("no block"));
    }

    #[test]
    #[ignore = "needs bash"]
    fn a_block_fails_at_its_first_failing_command() {
        assert!(run("true\n", LONG).is_ok());
        let failure = run("false\ntrue\n", LONG).unwrap_err().to_string();
        assert!(failure.contains("failed") && failure.contains("false"), "{failure}");
        assert!(run("false | true\n", LONG).is_err());
    }

    #[test]
    #[ignore = "needs bash"]
    fn timed_out_block_is_killed_with_its_children() {
        let failure = run("sleep 1000 & wait\n", Duration::from_millis(50)).unwrap_err().to_string();
        assert!(failure.contains("did not end within 0.05 s:"), "{failure}");
    }

    #[test]
    #[ignore = "needs bash"]
    fn readme_blocks_run_with_the_recursion_guard_set() {
        assert!(run(&format!("test \"${RUNNING_ENV}\" = 1\n"), LONG).is_ok());
    }
}
