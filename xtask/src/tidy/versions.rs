//! Checks that the files which cargo does not manage name the workspace's version.

use super::Violation;
use crate::workspace::Workspace;

const VERSION: &str = env!("CARGO_PKG_VERSION");

const CHART: &str = "deploy/helm/larder/Chart.yaml";

/// Each file, with a line that it must have once the version has replaced the `{}`.
const PLACES: [(&str, &str); 5] = [
    (CHART, "version: {}"),
    (CHART, "appVersion: {}"),
    ("CHANGELOG.md", "## {}"),
    ("clients/python/pyproject.toml", r#"version = "{}""#),
    ("clients/node/package.json", r#"  "version": "{}","#),
];

pub(super) fn check_versions(workspace: &Workspace) -> Vec<Violation> {
    let outdated = PLACES.iter().filter_map(|(path, line)| {
        let file = workspace.files.iter().find(|file| file.path == *path)?;
        let line = line.replace("{}", VERSION);
        let has_line = file.text.lines().any(|other| other == line);
        (!has_line).then(|| Violation::new(*path, format!("lacks the line `{line}`")))
    });
    outdated.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::with_file;

    #[test]
    fn chart_and_changelog_must_name_the_current_version() {
        let violations = |path, text: &str| check_versions(&with_file(path, text)).len();
        assert_eq!(violations(CHART, &format!("version: {VERSION}\nappVersion: {VERSION}\n")), 0);
        assert_eq!(violations(CHART, &format!("version: {VERSION}\nappVersion: 0.0.1\n")), 1);
        assert_eq!(violations("CHANGELOG.md", &format!("## Unreleased\n## {VERSION}\n")), 0);
        assert_eq!(violations("CHANGELOG.md", "## 0.0.1\n"), 1);
    }
}
