//! A minimal Rust scanner for the tidy rules. It strips comments and literals, and extracts paths.

use super::Violation;
use crate::workspace::Workspace;

pub(super) fn check_module_docs(workspace: &Workspace) -> Vec<Violation> {
    let undocumented = workspace.files.iter().filter(|file| file.is_rust_source() && !file.text.starts_with("//!"));
    undocumented.map(|file| Violation::new(&file.path, "must open with `//!`: what it is and why")).collect()
}

/// Directories of binaries and test helpers, which are allowed to print.
const MAY_PRINT: &[&str] =
    &["crates/bench/compare/", "crates/core/src/testing/", "crates/count/", "crates/server/", "xtask/"];

/// Rejects print macros in libraries. Clippy has a lint for this, but every example would then need an exemption.
pub(super) fn check_print_macros(workspace: &Workspace) -> Vec<Violation> {
    let may_print = |path: &str| MAY_PRINT.iter().any(|dir| path.starts_with(dir));
    let mut violations = Vec::new();
    for file in workspace.files.iter().filter(|file| file.is_rust_source() && !may_print(&file.path)) {
        let code = strip_comments_and_literals(&file.text);
        for pair in tokenize(&code).windows(2) {
            if let [(line, name @ ("print" | "println" | "eprint" | "eprintln")), (_, "!")] = pair {
                let message = format!("{name}! in a library: use tracing, or return the text");
                violations.push(Violation::on_line(&file.path, *line, message));
            }
        }
    }
    violations
}

/// Returns every path in the code with its line, including single identifiers. Expands `use` groups, so `use a::{b,
/// c::d}` yields `a::b` and `a::c::d`. Omits a leading `::`.
pub(super) fn extract_paths(text: &str) -> Vec<(usize, String)> {
    let code = strip_comments_and_literals(text);
    let tokens = tokenize(&code);
    let mut paths = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        at = parse_path(&tokens, at, "", &mut paths);
    }
    paths
}

/// Parses the path at token `at`, prepending `prefix`. Returns the index of the next token.
fn parse_path(tokens: &[(usize, &str)], mut at: usize, prefix: &str, paths: &mut Vec<(usize, String)>) -> usize {
    let (line, name) = tokens[at];
    at += 1;
    if !name.starts_with(is_identifier_char) {
        return at;
    }
    let path_so_far = if prefix.is_empty() { name.to_owned() } else { format!("{prefix}::{name}") };
    let next = |at: usize| tokens.get(at).map_or("", |(_, token)| token);
    if next(at) != "::" {
        paths.push((line, path_so_far));
        return at;
    }
    at += 1;
    if next(at) == "{" {
        at += 1;
        while at < tokens.len() && next(at) != "}" {
            at = parse_path(tokens, at, &path_so_far, paths);
        }
        return at + 1;
    }
    if next(at).starts_with(is_identifier_char) {
        return parse_path(tokens, at, &path_so_far, paths);
    }
    // A glob, or the generic arguments of an expression.
    paths.push((line, path_so_far));
    at
}

/// Splits code into identifiers, `::` and single characters, each with its line. A `::` after whitespace starts a path
/// and is dropped.
fn tokenize(code: &str) -> Vec<(usize, &str)> {
    let mut tokens = Vec::new();
    for (number, line) in code.lines().enumerate() {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next() {
            let length = match first {
                _ if is_identifier_char(first) => rest.find(|c| !is_identifier_char(c)).unwrap_or(rest.len()),
                ':' if rest.starts_with("::") => 2,
                _ => first.len_utf8(),
            };
            let (token, after) = rest.split_at(length);
            let spaced = line[..line.len() - rest.len()].chars().next_back().is_none_or(char::is_whitespace);
            if token != "::" || !spaced {
                tokens.push((number + 1, token));
            }
            rest = after.trim_start();
        }
    }
    tokens
}

fn is_identifier_char(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}

/// Replaces comments, strings and character literals with spaces, preserving line numbers.
pub(super) fn strip_comments_and_literals(text: &str) -> String {
    let mut code = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let skipped = comment_or_literal_len(rest, code.chars().next_back().is_some_and(is_identifier_char));
        if skipped == 0 {
            code.push(first);
            rest = &rest[first.len_utf8()..];
        } else {
            code.extend(rest[..skipped].chars().map(|c| if c == '\n' { '\n' } else { ' ' }));
            rest = &rest[skipped..];
        }
    }
    code
}

/// Returns the length of the comment or literal at the start of `rest`, or 0. A raw string cannot start inside an
/// identifier.
fn comment_or_literal_len(rest: &str, in_name: bool) -> usize {
    if rest.starts_with("//") {
        return rest.find('\n').unwrap_or(rest.len());
    }
    if rest.starts_with("/*") {
        return block_comment_len(rest);
    }
    if let Some(quoted) = rest.strip_prefix('"') {
        return 1 + quoted_len(quoted);
    }
    if rest.starts_with('\'') {
        return character_len(rest);
    }
    let raw = rest.strip_prefix("br").or_else(|| rest.strip_prefix('r')).filter(|_| !in_name);
    let Some(raw) = raw else { return 0 };
    let hashes = raw.len() - raw.trim_start_matches('#').len();
    if !raw[hashes..].starts_with('"') {
        return 0;
    }
    let end = format!("\"{}", "#".repeat(hashes));
    let opened = rest.len() - raw.len() + hashes + 1;
    rest[opened..].find(&end).map_or(rest.len(), |at| opened + at + end.len())
}

fn block_comment_len(rest: &str) -> usize {
    let (mut depth, mut at) = (0, 0);
    while at < rest.len() {
        match &rest.as_bytes()[at..] {
            [b'/', b'*', ..] => (depth, at) = (depth + 1, at + 2),
            [b'*', b'/', ..] => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            return at;
        }
    }
    rest.len()
}

/// Returns the length up to and including the closing quote.
fn quoted_len(rest: &str) -> usize {
    let mut escaped = false;
    for (at, c) in rest.char_indices() {
        match c {
            '"' if !escaped => return at + 1,
            '\\' => escaped = !escaped,
            _ => escaped = false,
        }
    }
    rest.len()
}

/// Returns the length of a character literal, or 0 for a lifetime or label.
fn character_len(rest: &str) -> usize {
    let mut chars = rest.char_indices().skip(1);
    match (chars.next(), chars.next()) {
        (Some((_, '\\')), Some((escaped, _))) => {
            let from = escaped + rest[escaped..].chars().next().map_or(0, char::len_utf8);
            rest[from..].find('\'').map_or(rest.len(), |at| from + at + 1)
        }
        (Some(_), Some((at, '\''))) => at + 1,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{locations, with_file};

    fn names(text: &str) -> Vec<String> {
        extract_paths(text).into_iter().map(|(_, path)| path).collect()
    }

    #[test]
    fn module_without_a_doc_comment_is_rejected() {
        let undocumented = with_file("crates/core/src/key.rs", "use std::fmt;\n");
        assert_eq!(locations(&check_module_docs(&undocumented)), ["crates/core/src/key.rs"]);
        assert!(check_module_docs(&with_file("crates/core/src/key.rs", "//! Keys.\n")).is_empty());
        assert!(check_module_docs(&with_file("crates/core/tests/key.rs", "fn f() {}\n")).is_empty());
    }

    #[test]
    fn a_library_that_prints_is_refused_and_a_program_is_not() {
        let violations = |path| {
            let text = "/// println!(\"x\")\nfn f() {\n    println!(\"print!\");\n}\n";
            locations(&check_print_macros(&with_file(path, text))).join(" ")
        };
        assert_eq!(violations("crates/core/src/key.rs"), "crates/core/src/key.rs:3");
        assert_eq!(violations("crates/server/src/cli.rs"), "");
        assert_eq!(violations("crates/larder/examples/embed.rs"), "");
    }

    #[test]
    fn comments_and_literals_are_stripped() {
        for text in [
            "/* a /* b */ c */x",
            "\"a \\\" b\"x",
            "\"a \\\\\"x",
            "r#\"a \" b\"#x",
            "br\"\\\"x",
            "'\\''x",
            "'\"'x",
            "'\\u{22}'x",
            "b'\"'",
        ] {
            let left: String = strip_comments_and_literals(text).chars().filter(|c| !c.is_whitespace()).collect();
            assert!(left == "x" || left == "b", "{text} leaves {left}");
        }
        assert_eq!(strip_comments_and_literals("a // b\nc"), "a     \nc");
        assert_eq!(strip_comments_and_literals("fn f<'a>(x: &'a str) {}"), "fn f<'a>(x: &'a str) {}");
        assert_eq!(strip_comments_and_literals("for\"x\""), "for   ");
    }

    #[test]
    fn use_groups_are_expanded() {
        assert_eq!(names("use a::{b, c::{d, e::*}, self};"), ["use", "a::b", "a::c::d", "a::c::e", "a::self"]);
        assert_eq!(names("::a::b::<C>()"), ["a::b", "C"]);
        assert_eq!(extract_paths("x\n\n a::b"), [(1, "x".into()), (3, "a::b".into())]);
        assert_eq!(names("use a::{b"), ["use", "a::b"]);
    }
}
