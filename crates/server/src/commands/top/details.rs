//! The tables that appear only while they have rows: writes and errors, the proxy's misses, and slow requests.

use ratatui::{style::Stylize, text::Line};
use serde_json::Value;

use super::layout::{count, fit, latency, list, percent, text};

/// The most reasons for misses, and the most slow requests of each port. The console has the rest.
const ROWS_MAX: usize = 4;

pub(super) fn lines(overview: &Value, name_width: usize, width: usize) -> Vec<Line<'static>> {
    let groups = list(&overview["groups"]);
    let rates_row = |name: &str, [writes, errors, evictions]: [String; 3]| {
        format!("{}{writes:>9}{errors:>9}{evictions:>12}", fit(name, name_width))
    };
    let rates = groups.iter().filter_map(|group| {
        let rates =
            ["writes_per_second", "errors_per_second", "evictions_per_second"].map(|name| &group["totals"][name]);
        let is_active = rates.iter().any(|rate| rate.as_f64() > Some(0.0));
        is_active.then(|| rates_row(&text(&group["name"]), rates.map(count)))
    });
    let misses = groups.iter().flat_map(|group| list(&group["misses"])).take(ROWS_MAX);
    let slow = ["pages", "commands"].into_iter().flat_map(|port| list(&overview["slow"][port]).iter().take(ROWS_MAX));
    let tables: [(String, Vec<String>); 3] = [
        (rates_row("group", ["writes/s", "errors/s", "evictions/s"].map(String::from)), rates.collect()),
        ("requests  missed because".to_owned(), misses.map(miss_row).collect()),
        ("    time  slow request".to_owned(), slow.map(slow_row).collect()),
    ];
    let mut lines = Vec::new();
    for (heading, rows) in tables.iter().filter(|(_, rows)| !rows.is_empty()) {
        lines.extend([Line::default(), Line::from(fit(heading, width)).reversed()]);
        lines.extend(rows.iter().map(|row| Line::from(fit(row, width))));
    }
    lines
}

fn miss_row(miss: &Value) -> String {
    let names = Vec::from_iter(list(&miss["names"]).iter().map(|name| text(&name["name"])));
    let separator = if names.is_empty() { "" } else { ": " };
    format!("{:>8}  {}{separator}{}", percent(&miss["share"]), text(&miss["summary"]), names.join(", "))
}

fn slow_row(request: &Value) -> String {
    let time = latency(request["duration_us"].as_f64().map(|micros| micros / 1e6));
    format!("{time:>8}  {} {} ({})", text(&request["verb"]), text(&request["key"]), text(&request["detail"]))
}
