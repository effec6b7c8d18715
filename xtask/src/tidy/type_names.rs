//! Checks that a type's name identifies it within its crate, so that searches and compiler errors are unambiguous.

use std::collections::BTreeMap;

use proc_macro2::{Ident, TokenStream, TokenTree};

use super::{Violation, rust};
use crate::workspace::{TextFile, Workspace};

/// Types that may repeat a name because both are public, each with its file.
const PUBLIC_DUPLICATES: &[(&str, &str)] = &[("crates/core/src/store/marks.rs", "Mark")];

pub(super) fn check_unique_type_names(workspace: &Workspace) -> Vec<Violation> {
    let mut locations = BTreeMap::new();
    let mut violations = Vec::new();
    for file in workspace.files.iter().filter(|file| is_checked(file)) {
        let Some((crate_dir, _)) = file.path.split_once("/src/") else { continue };
        for name in declared_types(file.tokens.clone(), true) {
            if PUBLIC_DUPLICATES.iter().any(|(path, allowed)| *path == file.path && name == allowed) {
                continue;
            }
            let location = format!("{}:{}", file.path, rust::line(&name));
            if let Some(other) = locations.insert((crate_dir, name.to_string()), location.clone()) {
                violations.push(Violation::new(location, format!("`{name}` is also a type in {other}: rename one")));
            }
        }
    }
    violations
}

/// The names in generated code are not ours to choose.
fn is_checked(file: &TextFile) -> bool {
    file.is_rust() && !file.path.contains("/generated/")
}

/// Returns the names of structs, enums, unions, traits and aliases. `type` counts only directly in a module, because
/// elsewhere it usually declares an associated type.
fn declared_types(tokens: TokenStream, is_module: bool) -> Vec<Ident> {
    let declares_type = |keyword: &Ident| {
        ["struct", "enum", "union", "trait"].iter().any(|word| keyword == word) || is_module && keyword == "type"
    };
    let tokens = Vec::from_iter(tokens);
    let mut names = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        match (&tokens[..at], token) {
            ([.., TokenTree::Ident(keyword)], TokenTree::Ident(name)) if declares_type(keyword) => {
                names.push(name.clone());
            }
            (before, TokenTree::Group(group)) => {
                let is_module = matches!(before, [.., TokenTree::Ident(keyword), _] if keyword == "mod");
                names.extend(declared_types(group.stream(), is_module));
            }
            _ => {}
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{locations, with_files};

    fn violations(path: &str, text: &str) -> Vec<Violation> {
        check_unique_type_names(&with_files(&[("crates/a/src/lib.rs", "struct Item;"), (path, text)]))
    }

    #[test]
    fn second_type_of_a_name_is_rejected() {
        for text in
            ["enum Item {}", "trait Item {}", "type Item = u8;", "mod m { type Item = u8; }", "fn f() { struct Item; }"]
        {
            assert_eq!(locations(&violations("crates/a/src/b.rs", text)), ["crates/a/src/b.rs:1"], "{text}");
        }
    }

    #[test]
    fn other_crates_generated_code_and_associated_types_may_repeat_a_name() {
        for path in ["crates/b/src/lib.rs", "crates/a/src/generated/b.rs", "crates/a/tests/b.rs"] {
            assert_eq!(violations(path, "struct Item;"), [], "{path}");
        }
        assert_eq!(violations("crates/a/src/b.rs", "impl Iterator for B { type Item = u8; } // struct Item"), []);
    }
}
