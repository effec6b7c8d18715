//! Rules for Rust source files, and the token helpers that other rules share.
//!
//! The rules read tokens instead of a syntax tree, so that they also see the code inside macro calls.

use proc_macro2::{Ident, Spacing, TokenStream, TokenTree};

use super::Violation;
use crate::workspace::Workspace;

pub(super) fn check_module_docs(workspace: &Workspace) -> Vec<Violation> {
    let undocumented = workspace.files.iter().filter(|file| file.is_rust_source() && !file.text.starts_with("//!"));
    undocumented.map(|file| Violation::new(&file.path, "must open with `//!`: what it is and why")).collect()
}

/// Directories of binaries and test helpers, which are allowed to print.
const MAY_PRINT: &[&str] =
    &["crates/bench/compare/", "crates/core/src/testing/", "crates/count/", "crates/server/", "crates/sim/", "xtask/"];

/// Rejects print macros in libraries. Clippy has a lint for this, but every example would then need an exemption.
pub(super) fn check_print_macros(workspace: &Workspace) -> Vec<Violation> {
    let may_print = |path: &str| MAY_PRINT.iter().any(|dir| path.starts_with(dir));
    let mut violations = Vec::new();
    for file in workspace.files.iter().filter(|file| file.is_rust_source() && !may_print(&file.path)) {
        for pair in flatten(file.tokens.clone()).windows(2) {
            if let [TokenTree::Ident(name), TokenTree::Punct(mark)] = pair
                && mark.as_char() == '!'
                && ["print", "println", "eprint", "eprintln"].iter().any(|print| name == print)
            {
                let message = format!("{name}! in a library: use tracing, or return the text");
                violations.push(Violation::on_line(&file.path, line(name), message));
            }
        }
    }
    violations
}

/// Returns the line on which an identifier stands.
pub(super) fn line(name: &Ident) -> usize {
    name.span().start().line
}

/// Returns the tokens at every depth, in order and without their brackets.
pub(super) fn flatten(tokens: TokenStream) -> Vec<TokenTree> {
    let mut flat = Vec::new();
    for token in tokens {
        match token {
            TokenTree::Group(group) => flat.extend(flatten(group.stream())),
            other => flat.push(other),
        }
    }
    flat
}

/// Returns every path in the code with its line, including single identifiers, each preceded by `prefix`. Expands
/// `use` groups, so `use a::{b, c::d}` yields `a::b` and `a::c::d`. Omits a leading `::`.
pub(super) fn extract_paths(tokens: TokenStream, prefix: &str) -> Vec<(usize, String)> {
    let tokens = Vec::from_iter(tokens);
    let mut paths = Vec::new();
    let mut parent = prefix.to_owned();
    for (at, token) in tokens.iter().enumerate() {
        match token {
            TokenTree::Ident(name) if continues_path(name, &tokens[at + 1..]) => parent = format!("{parent}{name}::"),
            TokenTree::Ident(name) => {
                paths.push((line(name), format!("{parent}{name}")));
                prefix.clone_into(&mut parent);
            }
            TokenTree::Group(group) => {
                paths.extend(extract_paths(group.stream(), &parent));
                prefix.clone_into(&mut parent);
            }
            TokenTree::Punct(_) | TokenTree::Literal(_) => {}
        }
    }
    paths
}

/// Returns whether `name` is followed by `::` and a further segment or group. After a space, as in `use ::std`, the
/// `::` starts a new path.
fn continues_path(name: &Ident, rest: &[TokenTree]) -> bool {
    let [TokenTree::Punct(colon), _, TokenTree::Ident(_) | TokenTree::Group(_), ..] = rest else { return false };
    colon.as_char() == ':' && colon.spacing() == Spacing::Joint && colon.span().start() == name.span().end()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{locations, with_file};

    fn names(text: &str) -> Vec<String> {
        extract_paths(text.parse().unwrap(), "").into_iter().map(|(_, path)| path).collect()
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
    fn paths_are_found_in_macros_but_not_in_comments_or_literals() {
        assert_eq!(names("m!(a::b, \"c::d\", r#\"e\"#) /* f::g */ // h"), ["m", "a::b"]);
    }

    #[test]
    fn use_groups_are_expanded() {
        assert_eq!(names("use a::{b, c::{d, e::*}, self};"), ["use", "a::b", "a::c::d", "a::c::e", "a::self"]);
        assert_eq!(names("::a::b::<C>()"), ["a::b", "C"]);
        assert_eq!(extract_paths("x\n\n a::b".parse().unwrap(), ""), [(1, "x".into()), (3, "a::b".into())]);
    }
}
