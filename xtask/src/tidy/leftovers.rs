//! Finds development leftovers that must not be committed.

use super::Violation;
use crate::workspace::Workspace;

/// Markers of unfinished work, split so that this file doesn't match them.
const MARKERS: &[&str] = &[concat!("TO", "DO"), concat!("FIX", "ME"), concat!("// XX", "X"), concat!("# XX", "X")];

/// Machine-specific directories, split so that this file doesn't match them.
const LOCAL_DIRS: &[&str] =
    &[concat!("/ho", "me/"), concat!("/Us", "ers/"), concat!("/ro", "ot/"), concat!("/wo", "rk/")];

pub(super) fn check_unfinished_work(workspace: &Workspace) -> Vec<Violation> {
    let marks = |line: &str| MARKERS.iter().find(|mark| has_word(line, mark)).copied();
    check_each_line(workspace, |line| marks(line).map(|mark| format!("{mark}: finish the work or remove the marker")))
}

pub(super) fn check_local_paths(workspace: &Workspace) -> Vec<Violation> {
    let dir = |line: &str| LOCAL_DIRS.iter().find(|dir| has_absolute(line, dir)).copied();
    check_each_line(workspace, |line| dir(line).map(|dir| format!("names {dir}…, which is specific to one machine")))
}

fn check_each_line(workspace: &Workspace, check: impl Fn(&str) -> Option<String>) -> Vec<Violation> {
    let ours = workspace.files.iter().filter(|file| !file.path.ends_with("Cargo.lock"));
    let lines = ours.flat_map(|file| file.text.lines().enumerate().map(move |(number, line)| (file, number + 1, line)));
    lines.filter_map(|(file, number, line)| Some(Violation::on_line(&file.path, number, check(line)?))).collect()
}

fn has_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| {
        let joined = |c: char| c == '_' || c.is_alphanumeric();
        !line[..at].ends_with(joined) && !line[at + word.len()..].starts_with(joined)
    })
}

/// Returns whether the directory starts an absolute path in `line`, rather than being inside a longer path or URL.
fn has_absolute(line: &str, dir: &str) -> bool {
    let longer = |c: char| c.is_alphanumeric() || "._-~/}".contains(c);
    line.match_indices(dir).any(|(at, _)| !line[..at].ends_with(longer))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{locations, with_file};

    #[test]
    fn a_mark_of_unfinished_work_is_found_in_any_file() {
        let text = format!("fine\n# {}: later\n", MARKERS[0]);
        assert_eq!(locations(&check_unfinished_work(&with_file("Cargo.toml", &text))), ["Cargo.toml:2"]);
        let text = format!("fn f() {{}} {} later\n", MARKERS[2]);
        assert_eq!(locations(&check_unfinished_work(&with_file("src/a.rs", &text))), ["src/a.rs:1"]);
        // The triple X has valid uses, such as the ISO code for "no currency".
        let text = format!("{}S are no {}_mark, nor is {}\n", MARKERS[0], MARKERS[1], &MARKERS[2][3..]);
        assert!(check_unfinished_work(&with_file("README.md", &text)).is_empty());
    }

    #[test]
    fn local_path_is_reported_but_a_url_is_not() {
        let text = format!("x\n\"{}somebody/x\"\n", LOCAL_DIRS[0]);
        assert_eq!(locations(&check_local_paths(&with_file("crates/a/src/lib.rs", &text))), ["crates/a/src/lib.rs:2"]);
        let text = format!("https://example.org{}x and .{}x\n", LOCAL_DIRS[0], LOCAL_DIRS[3]);
        assert!(check_local_paths(&with_file("README.md", &text)).is_empty());
    }
}
