//! Limits on the sizes of files and folders.

use std::collections::BTreeMap;

use super::Violation;
use crate::workspace::{TextFile, Workspace};

/// The limit for a source file, excluding its tests. A longer file probably covers more than one topic.
const SOURCE_LINES_MAX: usize = 600;
/// An example should be readable in one sitting.
const EXAMPLE_LINES_MAX: usize = 79;
/// Contributors read ARCHITECTURE.md first, so it must stay short.
const ARCHITECTURE_LINES_MAX: usize = 250;

/// A folder's listing should show its subject at a glance.
const FOLDER_FILES_MAX: usize = 20;

/// Limits the Rust files in a folder, and keeps a module's root inside its folder.
pub(super) fn check_folders(workspace: &Workspace) -> Vec<Violation> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for file in workspace.files.iter().filter(|file| file.is_rust()) {
        *counts.entry(file.path.rsplit_once('/').map_or("", |(folder, _)| folder)).or_default() += 1;
    }
    let violation = |(folder, count)| match workspace.file(&format!("{folder}.rs")) {
        Some(root) => Some(Violation::new(&root.path, format!("has children: move it to {folder}/mod.rs"))),
        None => (count > FOLDER_FILES_MAX)
            .then(|| Violation::new(folder, format!("has {count} files, at most {FOLDER_FILES_MAX} are allowed"))),
    };
    counts.into_iter().filter_map(violation).collect()
}

pub(super) fn check_file_lengths(workspace: &Workspace) -> Vec<Violation> {
    let violation = |file: &TextFile| {
        let (lines, lines_max) = size(file)?;
        let message = format!("has {lines} lines, at most {lines_max} are allowed");
        (lines > lines_max).then(|| Violation::new(&file.path, message))
    };
    workspace.files.iter().filter_map(violation).collect()
}

/// Returns a file's line count and limit, or `None` if it has no limit.
fn size(file: &TextFile) -> Option<(usize, usize)> {
    if file.path == "ARCHITECTURE.md" {
        Some((file.text.lines().count(), ARCHITECTURE_LINES_MAX))
    } else if file.is_rust() && format!("/{}", file.path).contains("/examples/") {
        Some((file.text.lines().count(), EXAMPLE_LINES_MAX))
    } else if file.is_rust_source() {
        Some((lines_without_tests(&file.text), SOURCE_LINES_MAX))
    } else {
        None
    }
}

/// Counts the lines before the test module, which is assumed to be last.
pub(super) fn lines_without_tests(text: &str) -> usize {
    let lines: Vec<&str> = text.lines().collect();
    // Other items for tests, such as the declaration `mod tests;`, are followed by more code.
    lines.windows(2).position(|pair| pair == ["#[cfg(test)]", "mod tests {"]).unwrap_or(lines.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{locations, with_file, with_files};

    fn is_rejected(path: &str, lines: usize) -> bool {
        let violations = check_file_lengths(&with_file(path, &"x\n".repeat(lines)));
        locations(&violations) == [path]
    }

    #[test]
    fn a_file_is_refused_from_one_line_over_its_limit() {
        for (path, lines_max) in [
            ("crates/core/src/group.rs", 600),
            ("crates/larder/examples/typed.rs", 79),
            ("examples/x.rs", 79),
            ("ARCHITECTURE.md", 250),
        ] {
            assert!(!is_rejected(path, lines_max), "{path}");
            assert!(is_rejected(path, lines_max + 1), "{path}");
        }
        assert!(!is_rejected("crates/core/tests/group.rs", 5000));
        assert!(!is_rejected("README.md", 5000));
    }

    #[test]
    fn crowded_folder_and_root_beside_its_folder_are_refused() {
        let paths: Vec<String> = (0..21).map(|number| format!("src/a/{number}.rs")).collect();
        let files: Vec<(&str, &str)> = paths.iter().map(|path| (&**path, "")).collect();
        assert_eq!(check_folders(&with_files(&files[1..])), []);
        assert_eq!(locations(&check_folders(&with_files(&files))), ["src/a"]);
        assert_eq!(locations(&check_folders(&with_files(&[files[0], ("src/a.rs", "")]))), ["src/a.rs"]);
    }

    #[test]
    fn code_after_the_declaration_of_a_test_module_counts() {
        let text = format!("#[cfg(test)]\nmod tests;\n{}", "x\n".repeat(600));
        assert_eq!(check_file_lengths(&with_file("crates/core/src/group.rs", &text)).len(), 1);
    }

    #[test]
    fn the_tests_at_the_end_of_a_file_do_not_count() {
        let text = format!("{}#[cfg(test)]\nmod tests {{\n{}}}\n", "x\n".repeat(600), "y\n".repeat(600));
        assert!(check_file_lengths(&with_file("crates/core/src/group.rs", &text)).is_empty());
    }
}
