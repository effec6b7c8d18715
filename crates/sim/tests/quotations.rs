//! Checks that the limits which the simulator's exceptions quote are in the documentation.

#![expect(clippy::unwrap_used, reason = "test helpers fail the test by panicking")]

use std::{
    fs,
    path::{Path, PathBuf},
};

const VERDICT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/verdict");
const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs");

/// The files with the exceptions for a lost or stale value.
const FOR_USERS: [&str; 3] = ["copies.rs", "losses.rs", "stale.rs"];

/// The files that only excuse failed requests and further loads. They may also quote internal pages.
const ABOUT_COSTS: [&str; 3] = ["loads.rs", "locks.rs", "outages.rs"];

/// A shorter quotation could be found in a sentence about something else.
const WORDS_MIN: usize = 6;

#[test]
fn quotations_are_in_the_manual_and_those_for_lost_or_stale_values_in_pages_for_users() {
    let mut pages = files_in(Path::new(DOCS));
    pages.retain(|path| path.extension().is_some_and(|it| it == "md"));
    let text_of = |path: &PathBuf| plain_text(&fs::read_to_string(path).unwrap());
    let all_pages: String = pages.iter().map(text_of).collect();
    pages.retain(|path| !path.starts_with(Path::new(DOCS).join("internals")));
    let pages_for_users: String = pages.iter().map(text_of).collect();

    let mut missing = Vec::new();
    for path in files_in(Path::new(VERDICT)) {
        let manual = if ABOUT_COSTS.iter().any(|name| path.ends_with(name)) { &all_pages } else { &pages_for_users };
        for (comment, _) in commented_lines(&path) {
            let absent = quotations(&comment).filter(|it| !manual.contains(&plain_text(it)));
            missing.extend(absent.map(|it| format!("{}: {it}", path.display())));
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn each_exception_for_a_lost_or_stale_value_has_a_quotation() {
    for name in FOR_USERS {
        let lines = commented_lines(&Path::new(VERDICT).join("exceptions").join(name));
        for (comment, line) in lines.iter().filter(|(_, line)| line.split(' ').any(|word| word == "fn")) {
            assert!(quotations(comment).any(|it| it.split(' ').count() >= WORDS_MIN), "{name}: {line}");
        }
    }
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}

/// Returns the comment above each line of code, and that line.
fn commented_lines(path: &Path) -> Vec<(String, String)> {
    let mut lines = Vec::new();
    let mut comment = String::new();
    for line in fs::read_to_string(path).unwrap().lines().map(str::trim) {
        match line.strip_prefix("//") {
            Some(text) => comment += text.trim_start_matches(['/', '!']),
            None => lines.push((std::mem::take(&mut comment), line.to_owned())),
        }
    }
    lines
}

fn quotations(comment: &str) -> impl Iterator<Item = &str> {
    comment.split('"').skip(1).step_by(2).map(|quotation| quotation.trim_end_matches('.'))
}

/// Removes link targets, emphasis, capitals and line breaks.
fn plain_text(markdown: &str) -> String {
    let mut parts = markdown.split("](");
    let mut text = parts.next().unwrap().to_owned();
    text.extend(parts.map(|part| part.split_once(')').map_or(part, |(_, rest)| rest)));
    text.replace(['[', '*'], "").to_lowercase().split_whitespace().collect::<Vec<_>>().join(" ")
}
