//! Generates the tables in `docs/reference/grpc.md` from the code. Each table follows a marker such as
//! `<!-- errors -->`. The rest of the page is edited directly.

use std::{fs, path::Path, time::Duration};

use larder_core::ErrorKind;
use tonic::Code;

use super::{limits, status};

/// Returns the page with its tables regenerated.
fn with_tables(page: &str) -> String {
    let mut text = String::new();
    let mut lines = page.lines().peekable();
    while let Some(line) = lines.next() {
        text += line;
        text.push('\n');
        let table = match line {
            "<!-- errors -->" => write_errors_table,
            "<!-- limits -->" => write_limits_table,
            _ => continue,
        };
        text.push('\n');
        table(&mut text);
        while lines.next_if(|line| line.is_empty() || line.starts_with('|')).is_some() {}
        if lines.peek().is_some() {
            text.push('\n');
        }
    }
    text
}

fn write_errors_table(text: &mut String) {
    let kinds = ErrorKind::ALL.into_iter().chain(ErrorKind::OF_ACCESS).map(|kind| (status::code(kind), kind.slug()));
    let mut kinds: Vec<(Code, &str)> = kinds.chain(status::CLIENT_ONLY_ERRORS).collect();
    kinds.sort_by_key(|(code, _)| *code as i32);
    write_table(text, ["code", "kind"], kinds.into_iter().map(|(code, kind)| [format_code(code), format!("`{kind}`")]));
}

/// Formats a status code as the gRPC documentation does, in upper snake case with its number.
fn format_code(code: Code) -> String {
    let mut name = String::new();
    for letter in format!("{code:?}").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    format!("`{name}` ({})", code as i32)
}

fn write_limits_table(text: &mut String) {
    let seconds = |time: Duration| format!("{} s", time.as_secs());
    let (kib, mib) = (|len: usize| format!("{} KiB", len >> 10), |len: usize| format!("{} MiB", len >> 20));
    let (overflow_len, overflow_wait) = (mib(limits::OVERFLOW_LEN_MAX), seconds(limits::OVERFLOW_WAIT_MAX));
    let overflow =
        format!("the rest share another {overflow_len}, and wait at most {overflow_wait} for it, then `overloaded`");
    let rows = [
        ("connections of clients", limits::CLIENT_CONNECTIONS_MAX.to_string(), "`overloaded`, and closed"),
        ("concurrent calls per connection", limits::STREAMS_MAX.to_string(), "they wait in the client"),
        ("a call's headers", kib(limits::HEADERS_LEN_MAX as usize), "refused"),
        ("a request", kib(limits::MESSAGE_LEN_MAX), "`too-large`"),
        ("a request for several keys", mib(limits::GET_MANY_LEN_MAX), "`too-large`"),
        (
            "a request with a value",
            format!("the longest `max_value` of any group, and {}", kib(limits::PUT_HEAD_LEN_MAX)),
            "`too-large`",
        ),
        (
            "requests and responses over 8 KiB, in total and per connection",
            format!("{} and {}", mib(limits::MESSAGES_LEN_MAX), mib(limits::CONNECTION_MESSAGES_LEN_MAX)),
            "they wait until their deadlines, then `overloaded`",
        ),
        ("requests that wait for that memory, per connection", mib(limits::WAITING_LEN_MAX), &overflow),
        ("from connecting to the first call", seconds(limits::FIRST_STREAM_TIMEOUT), "closed"),
        ("between two calls", seconds(limits::IDLE_TIMEOUT), "closed"),
        ("from the start of a call until its response is read", seconds(limits::CALL_TIME_MAX), "aborted"),
    ];
    write_table(
        text,
        ["resource", "limit", "when exceeded"],
        rows.map(|(what, limit, beyond)| [what.into(), limit, beyond.into()]),
    );
}

fn write_table<const N: usize>(text: &mut String, headings: [&str; N], rows: impl IntoIterator<Item = [String; N]>) {
    *text += &format!("| {} |\n|{}\n", headings.join(" | "), "---|".repeat(N));
    for row in rows {
        *text += &format!("| {} |\n", row.join(" | "));
    }
}

/// Run `cargo xtask docs` to regenerate the tables.
#[test]
fn committed_docs_tables_are_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/grpc.md");
    let committed = fs::read_to_string(&path).unwrap();
    let expected = with_tables(&committed);
    assert!(
        expected.contains("`UNAVAILABLE` (14)") && expected.contains("connections of clients"),
        "the tables are there"
    );
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, expected).unwrap();
    } else {
        assert!(committed == expected, "docs/reference/grpc.md is stale: run cargo xtask docs");
    }
}
