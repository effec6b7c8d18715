//! Unpacks a `.crate` archive and checks that it is complete, without compiling it.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::{
    TaskResult,
    command::run_checked,
    workspace::{self, Package, TextFile},
};

/// The largest archive that crates.io accepts.
const ARCHIVE_BYTES_MAX: u64 = 10 << 20;

/// Each crate links to these files in the project root, and cargo packages their contents.
const LICENCES: [&str; 2] = ["LICENSE-APACHE", "LICENSE-MIT"];

/// The starts of the lines that crates.io and docs.rs need in the manifest that cargo generates.
const MANIFEST_LINES: [&str; 7] = [
    "description = ",
    "readme = \"README.md\"",
    "keywords = ",
    "categories = ",
    "repository = ",
    "rust-version = ",
    "[package.metadata.docs.rs]",
];

/// An unpacked archive.
pub(super) struct Archive {
    pub(super) name: String,
    pub(super) dir: PathBuf,
    bytes: u64,
}

impl Archive {
    /// Unpacks the archive of `package` from the directory `from` into a subdirectory of `into`.
    pub(super) fn unpack(package: &Package, from: &Path, into: &Path) -> TaskResult<Self> {
        let stem = format!("{}-{}", package.name, package.version);
        let file = from.join(format!("{stem}.crate"));
        // Cargo archives every file with the same time. `-m` replaces it, or a later build would miss changes.
        run_checked(Command::new("tar").arg("-xzmf").arg(&file).current_dir(into))?;
        Ok(Self { name: package.name.clone(), dir: into.join(stem), bytes: fs::metadata(file)?.len() })
    }

    pub(super) fn violations(&self) -> TaskResult<Vec<String>> {
        let files = workspace::text_files(&self.dir)?;
        let text = |path: &str| files.iter().find(|file| file.path == path).map_or("", |file| &file.text);
        let mut violations = Vec::new();
        if self.bytes > ARCHIVE_BYTES_MAX {
            violations.push(format!("has {} bytes, and crates.io accepts {ARCHIVE_BYTES_MAX}", self.bytes));
        }
        for licence in LICENCES {
            if text(licence) != fs::read_to_string(workspace::root().join(licence))? {
                violations.push(format!("lacks the project's {licence}: add a symbolic link to it"));
            }
        }
        let lacks = |start: &&str| !text("Cargo.toml").lines().any(|line| line.starts_with(start));
        violations.extend(MANIFEST_LINES.into_iter().filter(lacks).map(|line| format!("lacks `{line}` in Cargo.toml")));
        for file in &files {
            let missing = included_paths(&file.tokens).into_iter().filter(|path| !self.contains(file, path));
            violations.extend(missing.map(|path| format!("lacks {path}, which {} includes", file.path)));
        }
        Ok(violations.into_iter().map(|violation| format!("The package {} {violation}.", self.name)).collect())
    }

    /// Returns whether `path`, relative to `from`, names a file inside the archive.
    fn contains(&self, from: &TextFile, path: &str) -> bool {
        let target = self.dir.join(&from.path).with_file_name(path).canonicalize();
        target.is_ok_and(|target| self.dir.canonicalize().is_ok_and(|dir| target.starts_with(dir)))
    }
}

/// Returns the literal paths in `include!`, `include_str!` and `include_bytes!`. It skips items under `cfg(test)` and
/// `cfg(doctest)`, because tests run only in a checkout.
fn included_paths(tokens: &TokenStream) -> Vec<String> {
    let mut paths = Vec::new();
    let (mut is_test_item, mut is_include) = (false, false);
    for token in tokens.clone() {
        match token {
            TokenTree::Group(group) if is_test_item => is_test_item = group.delimiter() != Delimiter::Brace,
            TokenTree::Punct(punct) if punct.as_char() == ';' => is_test_item = false,
            TokenTree::Punct(punct) if punct.as_char() == '!' => continue,
            TokenTree::Ident(name) if name == "include" || name == "include_str" || name == "include_bytes" => {
                is_include = true;
                continue;
            }
            TokenTree::Group(group) => {
                let inner = group.stream();
                match inner.clone().into_iter().next() {
                    Some(TokenTree::Literal(path)) if is_include => paths.push(path.to_string().replace('"', "")),
                    Some(TokenTree::Ident(name)) if name == "cfg" => {
                        is_test_item = ["cfg(test)", "cfg(doctest)"].contains(&&*inner.to_string().replace(' ', ""));
                    }
                    _ => paths.extend(included_paths(&inner)),
                }
            }
            _ => {}
        }
        is_include = false;
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the violations of a complete package after `damage` has changed its directory.
    fn violations_after(damage: impl FnOnce(&Path)) -> Vec<String> {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("a-0.1.0");
        fs::create_dir_all(dir.join("src")).unwrap();
        for licence in LICENCES {
            fs::copy(workspace::root().join(licence), dir.join(licence)).unwrap();
        }
        fs::write(dir.join("Cargo.toml"), MANIFEST_LINES.join("\n")).unwrap();
        fs::write(dir.join("src/lib.rs"), r#"const A: &[u8] = include_bytes!("../src/a.bin");"#).unwrap();
        fs::write(dir.join("src/a.bin"), [0xff]).unwrap();
        fs::write(parent.path().join("outside.md"), "").unwrap();
        damage(&dir);
        Archive { name: "a".into(), dir, bytes: 1 }.violations().unwrap()
    }

    #[test]
    fn package_without_its_licence_or_metadata_is_rejected() {
        assert_eq!(violations_after(|_| {}), [""; 0]);
        assert_eq!(
            violations_after(|dir| fs::write(dir.join("LICENSE-MIT"), "../../LICENSE-MIT").unwrap()),
            ["The package a lacks the project's LICENSE-MIT: add a symbolic link to it."]
        );
        assert_eq!(
            violations_after(|dir| fs::write(dir.join("Cargo.toml"), MANIFEST_LINES[1..].join("\n")).unwrap()),
            ["The package a lacks `description = ` in Cargo.toml."]
        );
    }

    #[test]
    fn included_file_must_be_inside_the_package() {
        assert_eq!(
            violations_after(|dir| fs::remove_file(dir.join("src/a.bin")).unwrap()),
            ["The package a lacks ../src/a.bin, which src/lib.rs includes."]
        );
        assert_eq!(
            violations_after(
                |dir| fs::write(dir.join("src/b.rs"), r#"#![doc = include_str!("../../outside.md")]"#).unwrap()
            ),
            ["The package a lacks ../../outside.md, which src/b.rs includes."]
        );
    }

    #[test]
    fn only_test_items_may_include_files_from_the_checkout() {
        let source = r#"
            #[cfg(doctest)] mod manual { #[doc = include_str!("guide.md")] mod guide {} }
            mod generated { include!("one.rs"); }
            #[cfg(test)] const PAGE: &str = include_str!("page.md");
            #[cfg(not(test))] const TWO: &str = include_str!("two.md");
        "#;
        assert_eq!(included_paths(&source.parse().unwrap()), ["one.rs", "two.md"]);
    }
}
