//! Lays out the list of problems, for `larder top` and `larder status`.

use larder_core::Excerpt;
use ratatui::{
    style::Stylize,
    text::{Line, Span},
};
use serde_json::Value;

use crate::commands::format_timestamp;

/// Returns a paragraph for each problem, and an empty line after each.
pub(in crate::commands) fn problem_lines(problems: &Value, width: usize) -> Vec<Line<'static>> {
    let text = |value: &Value| Excerpt(value.as_str().unwrap_or_default()).to_string();
    let mut lines = Vec::new();
    for problem in problems.as_array().into_iter().flatten() {
        let nodes: Vec<String> = problem["nodes"].as_array().into_iter().flatten().map(text).collect();
        let since = format_timestamp(problem["since_ms"].as_u64().unwrap_or(0));
        let place = format!("on {}, since {since}", nodes.join(", "));
        lines.extend(wrap('!', &text(&problem["summary"]), width).map(|line| line.red().bold()));
        for part in [place, text(&problem["detail"]), text(&problem["action"])] {
            lines.extend(wrap(' ', &part, width));
        }
        lines.push(Line::default());
    }
    lines
}

/// Breaks `text` between words into indented lines. The first has `mark` in its margin.
fn wrap(mark: char, text: &str, width: usize) -> impl Iterator<Item = Line<'static>> + use<> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if Span::raw(&**line).width() + Span::raw(word).width() < width => line.extend([" ", word]),
            Some(_) => lines.push(format!("  {word}")),
            None => lines.push(format!("{mark} {word}")),
        }
    }
    lines.into_iter().map(Line::from)
}
