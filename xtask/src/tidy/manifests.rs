//! Checks that each member's manifest inherits the workspace settings.

use super::Violation;
use crate::workspace::Workspace;

/// The required lines, each with the table it must appear in.
const INHERITED: &[(&str, &str)] = &[
    ("[lints]", "workspace = true"),
    ("[package]", "license.workspace = true"),
    ("[package]", "edition.workspace = true"),
    ("[package]", "rust-version.workspace = true"),
];

pub(super) fn check_inherited_settings(workspace: &Workspace) -> Vec<Violation> {
    // Skip separate workspaces, such as the comparison benchmarks.
    let manifests = workspace.files.iter().filter(|file| file.path.ends_with("/Cargo.toml"));
    let members = manifests.filter(|file| !file.text.lines().any(|line| line == "[workspace]"));
    let missing = members.flat_map(|file| {
        let missing = INHERITED.iter().filter(|(table, key)| !has_setting(&file.text, table, key));
        missing.map(|(table, key)| Violation::new(&file.path, format!("lacks `{key}` under {table}")))
    });
    missing.collect()
}

fn has_setting(manifest: &str, table: &str, key: &str) -> bool {
    let lines = manifest.lines().map(str::trim).skip_while(|line| *line != table).skip(1);
    lines.take_while(|line| !line.starts_with('[')).any(|line| line == key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::with_file;

    #[test]
    fn a_member_with_lints_or_a_licence_of_its_own_is_refused() {
        let violations = |text: &str| check_inherited_settings(&with_file("crates/a/Cargo.toml", text)).len();
        let package = "[package]\nlicense.workspace = true\nedition.workspace = true\nrust-version.workspace = true\n";
        assert_eq!(violations(&format!("{package}\n[lints]\nworkspace = true\n")), 0);
        assert_eq!(violations(package), 1);
        assert_eq!(violations(&format!("{package}\n[lints]\n[dependencies]\nworkspace = true\n")), 1);
        assert_eq!(violations("[package]\n[workspace]\n"), 0);
        assert_eq!(violations("[package]\nlicense = \"MIT\"\n\n[lints]\nworkspace = true\n"), 3);
    }
}
