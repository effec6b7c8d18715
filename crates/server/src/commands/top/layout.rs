//! Lays out an overview as lines of a given width.

use larder_core::Excerpt;
use ratatui::{
    style::Stylize,
    text::{Line, Span},
};
use serde_json::Value;

use super::{details, problem_lines};

/// The number of hot keys in a plain listing.
const HOT_KEYS_PLAIN: usize = 10;

/// The fewest hot keys on a terminal. A taller one shows more.
const HOT_KEYS_MIN: usize = 5;

/// The narrowest column of names. On a narrower terminal, the last columns are cut off instead.
const NAME_WIDTH_MIN: usize = 8;

/// The title and width of the columns that members and groups share.
const TOTALS: [(&str, usize); 5] = [("hits", 7), ("gets/s", 8), ("loads/s", 8), ("p99", 8), ("memory", 14)];

/// The width of the column before the totals.
const SHARE_WIDTH: usize = 7;

/// The width of the last column, with its gap: "unreachable" is the longest state.
const STATE_WIDTH: usize = 13;

/// Returns the lines for `overview`. With a `height`, the hot keys fill the rest of the screen.
pub(super) fn lines(overview: &Value, width: usize, height: Option<usize>) -> Vec<Line<'static>> {
    let (members, groups) = (list(&overview["members"]), list(&overview["groups"]));
    let fixed = SHARE_WIDTH + TOTALS.iter().map(|(_, width)| width).sum::<usize>() + STATE_WIDTH;
    let longest = members.iter().chain(groups).map(|it| Span::raw(text(&it["name"])).width()).max().unwrap_or(0);
    let name_width = longest.min(width.saturating_sub(fixed)).max(NAME_WIDTH_MIN);
    let row = |name: &str, first: &str, cells: [String; 5]| {
        let cells: String = cells.iter().zip(TOTALS).map(|(cell, (_, width))| format!("{cell:>width$}")).collect();
        format!("{}{first:>SHARE_WIDTH$}{cells}  ", fit(name, name_width))
    };
    let heading = |name, first, last| {
        let titles = row(name, first, TOTALS.map(|(title, _)| title.to_owned()));
        Line::from(fit(&format!("{titles}{last}"), width)).reversed()
    };

    let mut lines = problem_lines(&overview["problems"], width);
    lines.extend(summary(overview).iter().map(|line| Line::from(fit(line, width)).bold()));
    lines.extend([Line::default(), heading("node", "share", "state")]);
    for member in members {
        let state = Span::raw(fit(&text(member.get("departure").unwrap_or(&member["state"])), STATE_WIDTH - 2));
        let state = match member["state"].as_str() {
            Some("serving") => state.green(),
            Some("unreachable" | "left") => state.red(),
            _ => state.yellow(),
        };
        let cells = row(&text(&member["name"]), &percent(&member["share"]), total_cells(&member["totals"]));
        lines.push(Line::from(vec![cells.into(), state]));
    }

    lines.extend([Line::default(), heading("group", "items", "unflushed")]);
    for group in groups {
        let unflushed = Span::raw(count(&group["write_behind"]["pending"]));
        let cells = row(&text(&group["name"]), &count(&group["totals"]["items"]), total_cells(&group["totals"]));
        lines.push(Line::from(vec![cells.into(), unflushed]));
    }
    lines.extend(details::lines(overview, name_width, width));

    let mut keys: Vec<_> =
        groups.iter().flat_map(|group| list(&group["hot_keys"]).iter().map(move |key| (group, key))).collect();
    let rate = |key: &Value| key["gets_per_second"].as_f64().unwrap_or(0.0);
    keys.sort_by(|(_, one), (_, other)| rate(other).total_cmp(&rate(one)));
    let key_row = |group: &str, gets: &str, key: &str| {
        fit(&format!("{}{gets:>SHARE_WIDTH$}  {key}", fit(group, name_width)), width)
    };
    lines.extend([Line::default(), Line::from(key_row("group", "reqs/s", "hot key")).reversed()]);
    let room = height.map_or(HOT_KEYS_PLAIN, |height| height.saturating_sub(lines.len()).max(HOT_KEYS_MIN));
    for (group, key) in keys.into_iter().take(room) {
        lines.push(key_row(&text(&group["name"]), &count(&key["gets_per_second"]), &text(&key["key"])).into());
    }
    lines
}

fn summary(overview: &Value) -> Vec<String> {
    let totals = &overview["totals"];
    let [hits, gets, loads, p99, _] = total_cells(totals);
    let [writes, evictions] = ["writes_per_second", "evictions_per_second"].map(|name| count(&totals[name]));
    let mut lines = vec![
        format!("{gets} gets/s, {hits} hits, {loads} loads/s, p99 {p99}; asked {}", text(&overview["node"])),
        format!("{writes} writes/s, {} errors, {evictions} evictions/s", percent(&totals["error_ratio"])),
    ];
    if let redis @ Value::Object(_) = &overview["redis"] {
        let [commands, errors, passwords] =
            ["commands_per_second", "errors_per_second", "wrong_passwords"].map(|name| count(&redis[name]));
        lines.push(format!("Redis: {commands} commands/s, {errors} errors/s; wrong passwords: {passwords}"));
    }
    lines
}

fn total_cells(totals: &Value) -> [String; 5] {
    let memory = match (totals["bytes"].as_f64(), totals["capacity_bytes"].as_f64()) {
        (Some(bytes), Some(capacity)) => format!("{} {:>3.0}%", size(bytes), 100.0 * bytes / capacity.max(1.0)),
        _ => "-".to_owned(),
    };
    let p99 = latency(totals["p99_seconds"].as_f64());
    [percent(&totals["hit_ratio"]), count(&totals["gets_per_second"]), count(&totals["loads_per_second"]), p99, memory]
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a node's text without control characters, which a terminal would obey.
pub(super) fn text(value: &Value) -> String {
    Excerpt(value.as_str().unwrap_or("-")).to_string()
}

pub(super) fn percent(ratio: &Value) -> String {
    ratio.as_f64().map_or("-".to_owned(), |ratio| format!("{:.1}%", 100.0 * ratio))
}

pub(super) fn count(number: &Value) -> String {
    number.as_f64().map_or("-".to_owned(), |number| scaled(number, 1e3, &["", "k", "M", "G"]))
}

pub(super) fn latency(seconds: Option<f64>) -> String {
    seconds.map_or("-".to_owned(), |seconds| scaled(seconds * 1e6, 1e3, &[" µs", " ms", " s"]))
}

fn size(bytes: f64) -> String {
    scaled(bytes, 1024.0, &[" B", " KiB", " MiB", " GiB", " TiB"])
}

/// Formats a number in at most four characters, with the first unit that allows it.
fn scaled(mut number: f64, base: f64, units: &[&str]) -> String {
    let mut unit = 0;
    while number >= 999.5 && unit + 1 < units.len() {
        (number, unit) = (number / base, unit + 1);
    }
    let decimals = usize::from(number < 99.95 && (unit > 0 || number < 9.95 && number.fract() != 0.0));
    format!("{number:.decimals$}{}", units[unit])
}

/// Pads or cuts `text` to exactly `width` columns.
pub(super) fn fit(text: &str, width: usize) -> String {
    let columns = |text: &str| Span::raw(text).width();
    let mut fitted = text.to_owned();
    if columns(text) > width {
        fitted = text.chars().take(width).collect();
        while columns(&fitted) >= width && fitted.pop().is_some() {}
        fitted.push('…');
    }
    let padding = width.saturating_sub(columns(&fitted));
    fitted + &" ".repeat(padding)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dead_letters_come_first_and_do_not_hide_pending_writes() {
        let overview = json!({
            "problems": [{ "summary": "2 dead letters", "nodes": ["a"], "action": "Retry\u{1b} them. ".repeat(9) }],
            "groups": [{ "name": "g", "write_behind": { "pending": 17, "dead_letters": 2 } }],
        });
        let lines: Vec<String> = lines(&overview, 80, None).iter().map(Line::to_string).collect();
        assert_eq!(lines[0], "! 2 dead letters");
        assert!(lines.iter().any(|line| line.starts_with("g ") && line.ends_with(" 17")), "{lines:#?}");
        assert!(lines.iter().all(|line| line.len() <= 80 && !line.contains('\u{1b}')), "{lines:#?}");
    }

    #[test]
    fn long_wide_and_hostile_names_stay_within_the_width() {
        let totals = json!({
            "gets_per_second": 999_949.0, "hit_ratio": 1.0, "loads_per_second": 0.4, "p99_seconds": 0.0234,
            "items": 12_345_678, "bytes": 1_000_u64 << 20, "capacity_bytes": 1_u64 << 30,
        });
        let hot_keys = [json!({ "key": format!("\u{1b}[2J{}", "日".repeat(300)), "gets_per_second": 12.0 })];
        let overview = json!({
            "node": "n".repeat(90), "totals": totals,
            "members": [{ "name": "n".repeat(90), "state": "unreachable", "share": 1.0, "totals": totals }],
            "groups": [{ "name": "g", "totals": totals, "hot_keys": hot_keys }],
        });
        for width in [80, 120] {
            for line in lines(&overview, width, None) {
                assert!(line.width() <= width && !line.to_string().contains('\u{1b}'), "{line}");
            }
        }
        let member = lines(&overview, 80, None)[4].to_string();
        assert_eq!(member, "nnnnnnnnnnnnnn… 100.0% 100.0%    1.0M     0.4 23.4 ms  1.0 GiB  98%  unreachable");
    }
}
