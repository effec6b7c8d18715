//! Checks the project's Markdown files for broken links, and for lines that only rustdoc would hide.

use pulldown_cmark::{CodeBlockKind, Event, LinkType, Options, Parser, Tag, TagEnd};

use super::Violation;
use crate::workspace::Workspace;

/// The name of a generated page's template. Its links are relative to that page, and are checked there.
const TEMPLATE: &str = "/reference.md";

pub(super) fn check_links(workspace: &Workspace) -> Vec<Violation> {
    let mut violations = Vec::new();
    for file in workspace.files.iter().filter(|file| file.path.ends_with(".md") && !file.path.ends_with(TEMPLATE)) {
        for (line, link) in links(&file.text) {
            if let Some(reason) = link_error(workspace, &file.path, &link) {
                violations.push(Violation::on_line(&file.path, line, format!("links to {link}: {reason}")));
            }
        }
    }
    violations
}

/// The pages' examples are doc tests, but people read them as plain Markdown, which shows rustdoc's `# ` lines.
pub(super) fn check_hidden_lines(workspace: &Workspace) -> Vec<Violation> {
    let mut violations = Vec::new();
    for file in workspace.files.iter().filter(|file| file.path.ends_with(".md")) {
        for (event, range) in parse(&file.text).into_offset_iter() {
            let Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))) = event else { continue };
            // Rustdoc takes a block without a language for Rust.
            let is_rust = language.is_empty() || language.starts_with("rust");
            for (line, text) in (line_at(&file.text, range.start)..).zip(file.text[range].lines()) {
                if is_rust && text.split_whitespace().next() == Some("#") {
                    let message = "only rustdoc hides this line: write the example in full";
                    violations.push(Violation::on_line(&file.path, line, message));
                }
            }
        }
    }
    violations
}

pub(super) fn parse(markdown: &str) -> Parser<'_> {
    Parser::new_ext(markdown, Options::ENABLE_TABLES)
}

/// Returns the 1-based line of a byte offset.
pub(super) fn line_at(text: &str, offset: usize) -> usize {
    text[..offset].matches('\n').count() + 1
}

/// Returns the line and target of each `[text](target)` and `[name]: target`.
fn links(markdown: &str) -> Vec<(usize, String)> {
    let parser = parse(markdown);
    let definitions = parser.reference_definitions().iter();
    let mut links: Vec<_> =
        definitions.map(|(_, link)| (line_at(markdown, link.span.start), link.dest.to_string())).collect();
    for (event, range) in parser.into_offset_iter() {
        if let Event::Start(Tag::Link { link_type, dest_url, .. } | Tag::Image { link_type, dest_url, .. }) = event
            && link_type == LinkType::Inline
        {
            links.push((line_at(markdown, range.start), dest_url.to_string()));
        }
    }
    links.sort();
    links
}

/// Returns the reason if a link in the document `from` is broken. External URLs are not checked.
pub(super) fn link_error(workspace: &Workspace, from: &str, link: &str) -> Option<&'static str> {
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
    let found = headings(&markdown.text).iter().any(|text| anchor(text) == heading);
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

/// Returns the text of each heading, without markup.
fn headings(markdown: &str) -> Vec<String> {
    let (mut headings, mut text) = (Vec::new(), String::new());
    for event in parse(markdown) {
        match event {
            Event::Start(Tag::Heading { .. }) => text.clear(),
            Event::Text(part) | Event::Code(part) => text.push_str(&part),
            Event::End(TagEnd::Heading(_)) => headings.push(text.clone()),
            _ => {}
        }
    }
    headings
}

/// Returns the anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let text = heading.to_lowercase();
    let kept = text.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        tidy::testing::{locations, with_file},
        workspace::TextFile,
    };

    fn link_violations(link: &str) -> Vec<String> {
        let file = |path: &str, text: &str| TextFile::new(path.into(), text.into()).unwrap();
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
    fn hidden_lines_are_reported_only_in_rust_blocks() {
        let page = "# Title\n```rust,no_run\n# use a;\n#[test]\n    #\n```\n```toml\n# comment\n```\n";
        assert_eq!(locations(&check_hidden_lines(&with_file("a.md", page))), ["a.md:3", "a.md:5"]);
    }

    #[test]
    fn links_are_found_in_text_and_definitions_but_not_in_blocks() {
        let markdown = "[a](b) and [c](d \"title\") `[x](y)` ![i](j)\n\n[e]: f\n```sh\n[g](h)\n```\n";
        assert_eq!(links(markdown), [(1, "b".into()), (1, "d".into()), (1, "j".into()), (3, "f".into())]);
    }
}
