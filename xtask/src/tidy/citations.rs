//! Checks that the tests and source files that the protocol's rules cite still exist, and that its index is right.

use std::collections::{BTreeSet, HashSet};

use proc_macro2::TokenTree;
use pulldown_cmark::Event;

use super::{Violation, documents, rust};
use crate::workspace::Workspace;

const PROTOCOL_PAGE: &str = "docs/internals/protocol.md";

/// A letter and a number, such as G6.
type RuleCode = (char, u32);

pub(super) fn check_citations(workspace: &Workspace) -> Vec<Violation> {
    // If the page is missing, the links to it are reported.
    let Some(page) = workspace.file(PROTOCOL_PAGE) else { return Vec::new() };
    let names = names_in_code(workspace);
    let mut violations = Vec::new();
    for (event, range) in documents::parse(&page.text).into_offset_iter() {
        let Event::Code(code) = event else { continue };
        for cited in code.trim_end_matches("()").split("::") {
            if is_path(cited) && !has_path(workspace, cited) || is_name(cited) && !names.contains(cited) {
                let line = documents::line_at(&page.text, range.start);
                violations.push(Violation::on_line(
                    PROTOCOL_PAGE,
                    line,
                    format!("cites `{cited}`, which does not exist"),
                ));
            }
        }
    }
    violations
}

/// Checks that the table at the top lists exactly the rules that have a section.
pub(super) fn check_rule_index(workspace: &Workspace) -> Vec<Violation> {
    let Some(page) = workspace.file(PROTOCOL_PAGE) else { return Vec::new() };
    let headings = page.text.lines().filter_map(|line| line.strip_prefix("### ")?.split_once(':'));
    let rules: BTreeSet<_> = headings.filter_map(|(code, _)| parse_code(code)).collect();
    let introduction = page.text.lines().take_while(|line| !line.starts_with("## "));
    let first_cells = introduction.filter_map(|line| line.split('|').nth(1));
    let listed = first_cells.flat_map(|cell| cell.split(',')).filter_map(parse_range).flatten();
    // The invariants are rows of a table, and have no sections.
    let listed: BTreeSet<_> = listed.filter(|(letter, _)| *letter != 'I').collect();
    let mismatches = rules.symmetric_difference(&listed);
    let report = |(letter, number): &RuleCode| {
        Violation::on_line(PROTOCOL_PAGE, 1, format!("the index and the sections disagree about {letter}{number}"))
    };
    mismatches.map(report).collect()
}

/// Parses `G1 to G9` or `S1`.
fn parse_range(text: &str) -> Option<impl Iterator<Item = RuleCode>> {
    let (first, last) = text.split_once(" to ").unwrap_or((text, text));
    let (letter, first) = parse_code(first)?;
    let (_, last) = parse_code(last)?;
    Some((first..=last).map(move |number| (letter, number)))
}

fn parse_code(text: &str) -> Option<RuleCode> {
    let mut characters = text.trim().chars();
    Some((characters.next()?, characters.as_str().parse().ok()?))
}

/// Returns whether `text` looks like a source file or a relative path. HTTP routes start with a slash.
fn is_path(text: &str) -> bool {
    text.starts_with(char::is_alphabetic)
        && text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c))
        && ([".rs", ".proto", ".md"].iter().any(|suffix| text.ends_with(suffix))
            || text.contains('/') && !text.contains('.'))
}

/// A cited path may omit its leading directories and `src/`.
fn has_path(workspace: &Workspace, cited: &str) -> bool {
    let cited = format!("/{}/", cited.trim_end_matches('/'));
    let mut paths = workspace.files.iter().map(|file| format!("/{}/", file.path));
    paths.any(|path| path.contains(&cited) || path.replace("/src/", "/").contains(&cited))
}

/// Returns whether `text` is in snake case. Metrics are left out, because the code assembles their names from parts.
fn is_name(text: &str) -> bool {
    text.contains('_') && !text.starts_with("larder_") && text.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'))
}

/// Returns all identifiers and string literals. Both count because tests, fields and settings are spelled alike.
fn names_in_code(workspace: &Workspace) -> HashSet<String> {
    let tokens = workspace.files.iter().flat_map(|file| rust::flatten(file.tokens.clone()));
    let words = tokens.filter(|token| !matches!(token, TokenTree::Punct(_))).map(|token| token.to_string());
    words.filter(|word| word.contains('_')).map(|word| word.trim_matches('"').to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{locations, with_files};

    fn violations(cited: &str) -> Vec<Violation> {
        let code = "/// old_name\n#[test]\nfn lease_expires_first() { set(\"lease_time\"); }";
        let page = format!("# Rules\n\nSee `{cited}`.\n");
        check_citations(&with_files(&[(PROTOCOL_PAGE, &page), ("crates/core/src/group/leases.rs", code)]))
    }

    #[test]
    fn missing_test_or_path_is_reported_with_its_line() {
        for cited in
            ["lease_expires", "old_name", "leases.rs::old_name", "eases.rs", "peer/leases.rs", "core/lock", "lock/"]
        {
            assert_eq!(locations(&violations(cited)), ["docs/internals/protocol.md:3"], "{cited}");
        }
    }

    #[test]
    fn index_must_list_every_rule_and_no_other() {
        let mismatches = |codes: &str| {
            let page = format!("| Codes |\n|---|\n| {codes} |\n\n## Gets\n\n### G1: A\n\n### G2: B\n\n### G4: C\n");
            check_rule_index(&with_files(&[(PROTOCOL_PAGE, &page)])).len()
        };
        assert_eq!(["G1 to G2, G4", "G1 to G4", "G1"].map(mismatches), [0, 1, 2]);
    }

    #[test]
    fn existing_citations_and_other_code_spans_pass() {
        let existing =
            ["lease_expires_first", "lease_time", "crates/core/src/group/leases.rs", "core/group/", "leases.rs"];
        for cited in existing.into_iter().chain(["/v1/groups", "cargo xtask explore", "larder_gets_total", "ttl"]) {
            assert_eq!(violations(cited), [], "{cited}");
        }
    }
}
