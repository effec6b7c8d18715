//! Checks the links to the manual that are outside Markdown: in errors, problems, alerts, `--help`, packages and comments.

use super::{Violation, documents::link_error};
use crate::workspace::Workspace;

const INDEX: &str = "docs/README.md";

/// What comes before a page's path. The problem list builds its links from a constant.
const PREFIXES: [&str; 2] = ["docs/", "{MANUAL}/"];

/// The tests of these checks name pages that don't exist.
const CHECKS: &str = "xtask/src/tidy/";

/// The links that 0.2.0 prints or packages. They lead to the branch `main`, so their pages and headings have to stay.
const PRINTED_BY_PREVIOUS_RELEASE: [&str; 47] = [
    "concepts/consistency.md#when-an-invalidation-fails",
    "concepts/locks.md#after-a-crash",
    "operating/console.md",
    "operating/installing.md",
    "operating/kubernetes.md",
    "operating/registries.md#etcds-quota",
    "operating/registries.md#registry-outages",
    "operating/runbook.md",
    "operating/runbook.md#lardercertificateexpiring",
    "operating/runbook.md#larderchangefeeddown",
    "operating/runbook.md#lardercopiesmissing",
    "operating/runbook.md#larderdeadletters",
    "operating/runbook.md#larderflushesfailing",
    "operating/runbook.md#larderhitratiodropped",
    "operating/runbook.md#lardernodedown",
    "operating/runbook.md#lardernodenotready",
    "operating/runbook.md#lardernodeunreachable",
    "operating/runbook.md#larderoriginbudgetexhausted",
    "operating/runbook.md#larderoriginerrors",
    "operating/runbook.md#larderquerynotfollowed",
    "operating/runbook.md#larderrecoverywaiting",
    "operating/runbook.md#larderreloadfailed",
    "operating/runbook.md#larderrequestsfailing",
    "operating/runbook.md#lardersplitviews",
    "operating/runbook.md#larderupstreamerrors",
    "operating/runbook.md#lardervaluesevicted",
    "operating/runbook.md#lardervalueslost",
    "operating/runbook.md#larderwritebehindlagging",
    "operating/sizing.md",
    "operating/tls.md",
    "origins/sql.md#following-changes",
    "origins/sql.md#keys-and-their-spellings",
    "proxy.md",
    "proxy.md#a-load-balancer",
    "redis.md#changing-the-setting",
    "redis.md#trying-an-application",
    "reference/configuration.md",
    "reference/failures.md#a-clock-is-wrong",
    "reference/failures.md#a-node-is-half-alive",
    "reference/failures.md#limits-of-a-second-copy",
    "reference/grpc.md",
    "reference/http.md",
    "reference/locks.md#restoring-or-replacing-a-backend",
    "reference/metrics.md",
    "reference/proxy.md#purge-requests",
    "reference/proxy.md#slow-clients",
    "reference/redis.md",
];

pub(super) fn check_printed_links(workspace: &Workspace) -> Vec<Violation> {
    let mut violations = Vec::new();
    for file in workspace.files.iter().filter(|file| !file.path.ends_with(".md") && !file.path.starts_with(CHECKS)) {
        for (line, text) in (1..).zip(file.text.lines()) {
            for link in links_in(text) {
                if let Some(reason) = manual_link_error(workspace, link) {
                    violations.push(Violation::on_line(&file.path, line, format!("names docs/{link}: {reason}")));
                }
            }
        }
    }
    violations
}

pub(super) fn check_links_of_earlier_builds(workspace: &Workspace) -> Vec<Violation> {
    if workspace.file(INDEX).is_none() {
        return Vec::new();
    }
    let violation = |link| {
        let reason = manual_link_error(workspace, link)?;
        Some(Violation::new("docs", format!("the previous release links to {link}: {reason}")))
    };
    PRINTED_BY_PREVIOUS_RELEASE.into_iter().filter_map(violation).collect()
}

fn manual_link_error(workspace: &Workspace, link: &str) -> Option<&'static str> {
    link_error(workspace, INDEX, link)
}

/// Returns the pages that `line` names, each with its anchor and relative to `docs/`.
fn links_in(line: &str) -> impl Iterator<Item = &str> {
    let ends_link = |character: char| !character.is_alphanumeric() && !"/.#-_".contains(character);
    let rests = PREFIXES.into_iter().flat_map(|prefix| line.split(prefix).skip(1));
    let paths = rests.filter_map(move |rest| rest.split(ends_link).next());
    paths.map(|path| path.trim_end_matches('.')).filter(|path| path.contains(".md"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{locations, with_files};

    #[test]
    fn printed_link_needs_its_page_and_its_heading() {
        let text = "see docs/a.md.\nsee docs/b.md.\nhttps://host/docs/a.md#one\n\"{MANUAL}/a.md#two\"\n";
        let workspace = with_files(&[("docs/a.md", "# One\n"), ("alerts.yaml", text)]);
        assert_eq!(locations(&check_printed_links(&workspace)), ["alerts.yaml:2", "alerts.yaml:4"]);
    }

    #[test]
    fn heading_that_the_previous_release_prints_has_to_stay() {
        let missing =
            |page| check_links_of_earlier_builds(&with_files(&[(INDEX, ""), ("docs/concepts/locks.md", page)])).len();
        assert_eq!(missing("# After a stop\n"), missing("# After a crash\n") + 1);
    }
}
