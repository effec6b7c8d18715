//! Checks for broken links between the project's Markdown files.

use super::Violation;
use crate::workspace::Workspace;

pub(super) fn check_links(workspace: &Workspace) -> Vec<Violation> {
    let mut violations = Vec::new();
    for file in workspace.files.iter().filter(|file| file.path.ends_with(".md")) {
        for (line, link) in links(&file.text) {
            if let Some(reason) = link_error(workspace, &file.path, link) {
                violations.push(Violation::on_line(&file.path, line, format!("links to {link}: {reason}")));
            }
        }
    }
    violations
}

/// Returns the line and target of each `[text](target)` and `[name]: target` outside code blocks.
fn links(markdown: &str) -> Vec<(usize, &str)> {
    let mut links = Vec::new();
    for (number, line) in prose(markdown) {
        let inline = line.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next());
        let definition =
            line.strip_prefix('[').and_then(|rest| rest.split_once("]: ")).map(|(_, target)| target.trim());
        links.extend(inline.chain(definition).map(|link| (number, link)));
    }
    links
}

/// The lines outside fenced blocks, numbered from 1.
fn prose(markdown: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut fenced = false;
    markdown.lines().enumerate().filter_map(move |(number, line)| {
        let fence = line.trim_start().starts_with("```");
        fenced ^= fence;
        (!fenced && !fence).then_some((number + 1, line))
    })
}

/// Returns the reason if a link in the document `from` is broken. External URLs are not checked.
fn link_error(workspace: &Workspace, from: &str, link: &str) -> Option<&'static str> {
    if link.contains("://") || link.starts_with("mailto:") {
        return None;
    }
    let (path, heading) = link.split_once('#').unwrap_or((link, ""));
    let Some(path) = resolve_link(from, path) else { return Some("that is outside the project") };
    let target = workspace.file(&path);
    let dir = format!("{path}/");
    let is_dir = path.is_empty() || workspace.files.iter().any(|file| file.path.starts_with(&dir));
    if target.is_none() && !is_dir {
        return Some("there is no such file");
    }
    let markdown = target.filter(|file| file.path.ends_with(".md") && !heading.is_empty())?;
    let found = prose(&markdown.text).any(|(_, line)| line.starts_with('#') && anchor(line) == heading);
    (!found).then_some("there is no such heading")
}

/// Resolves `link` relative to `from`. Returns `None` if it escapes the project root.
fn resolve_link(from: &str, link: &str) -> Option<String> {
    if link.is_empty() {
        return Some(from.to_owned());
    }
    let mut parts: Vec<&str> = from.split('/').collect();
    parts.pop();
    for part in link.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()?),
            _ => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// Returns the anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = text.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace::TextFile;

    fn link_violations(link: &str) -> Vec<String> {
        let file = |path: &str, text: &str| TextFile { path: path.into(), text: text.into() };
        let files = vec![
            file("docs/http.md", &format!("x\n\nsee [it]({link}).\n")),
            file("docs/config.md", "# The `[node]` table\n```\n# no heading\n```\n"),
            file("README.md", "# Larder\n"),
        ];
        let violations = check_links(&Workspace { files, ..Workspace::default() });
        violations.into_iter().map(|violation| format!("{} {}", violation.location, violation.message)).collect()
    }

    #[test]
    fn links_to_existing_files_and_headings_pass() {
        for link in [
            "config.md",
            "../README.md#larder",
            "./config.md#the-node-table",
            "..",
            "../docs",
            "https://example.org/no",
            "#",
        ] {
            assert!(link_violations(link).is_empty(), "{link}");
        }
    }

    #[test]
    fn broken_link_is_reported_with_its_line() {
        assert_eq!(link_violations("no.md"), ["docs/http.md:3 links to no.md: there is no such file"]);
        assert_eq!(link_violations("#no"), ["docs/http.md:3 links to #no: there is no such heading"]);
        assert_eq!(link_violations("config.md#no-heading").len(), 1);
        assert_eq!(link_violations("../../README.md").len(), 1);
        assert_eq!(link_violations("config.md#no").len(), 1);
    }

    #[test]
    fn links_are_found_in_text_and_definitions_but_not_in_blocks() {
        let markdown = "[a](b) and [c](d \"title\")\n[e]: f\n```sh\n[g](h)\n```\n";
        assert_eq!(links(markdown), [(1, "b"), (1, "d"), (2, "f")]);
    }
}
