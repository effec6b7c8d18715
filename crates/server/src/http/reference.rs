//! Generates `docs/reference/http.md` from the tables that the server uses. `reference.md` holds the prose, and each
//! marker line in it, such as `<!-- errors -->`, is replaced by a table.

use larder::http_api::{
    SHORT_LEN_MAX, UPLOAD_LEN_MAX,
    route::{CLIENT_ENDPOINTS, Endpoint},
};
use larder_core::ErrorKind;

use super::{HttpLimits, ProblemKind, admin_route::ADMIN_ENDPOINTS};

const PROSE: &str = include_str!("reference.md");

/// The supported request headers: name, methods and description.
const REQUEST_HEADERS: &[(&str, &str, &str)] = &[
    (
        "`Larder-Timeout-Ms`",
        "any",
        "Timeout for the whole request, in milliseconds: 10,000 by default, 60,000 at most.",
    ),
    ("`If-None-Match: \"<version>\"`", "GET, HEAD", "Returns 304 without a body if the version matches."),
    (
        "`Range: bytes=<first>-<last>`",
        "GET",
        "Returns 206 with that part, or 416 `bad-request` if it lies outside the value. Several ranges get the whole value.",
    ),
    ("`If-Range: \"<version>\"`", "GET", "Ignores `Range` unless the version matches."),
    (
        "`If-Match: \"<version>\"`",
        "GET, HEAD, PUT, DELETE",
        "Requires that the key has this version, otherwise 412. Also accepts a list of versions, or `*` for any. A read of a missing key is 404.",
    ),
    (
        "`If-None-Match: *`",
        "PUT, DELETE",
        "Requires that a get would find nothing, otherwise 412. With a list of versions, requires that the key has none of them.",
    ),
    (
        "`Cache-Control: max-age=<seconds>`",
        "PUT",
        "The ttl for this key. 0 is rejected with a 400. A bare `max-age=0` is ignored if the request also has \
         `Origin` or `Sec-Fetch-Mode`, because browsers add it automatically, as `fetch` does with `cache: \"no-cache\"`.",
    ),
    ("`Larder-Ttl-Ms`", "PUT", "The ttl in milliseconds, at least 1. Overrides `max-age`."),
    (
        "`Content-Type`",
        "PUT",
        "Stored and returned with the value. A bare `application/x-www-form-urlencoded` is ignored, because curl and other clients send it by default.",
    ),
    (
        "`Content-Encoding`",
        "PUT, POST",
        "Rejected with a 415, because values are stored as received. Send them unencoded, or with a type such as `application/gzip`.",
    ),
    ("`Content-Range`", "PUT", "Rejected with a 400: a PUT replaces the whole value."),
    ("`Larder-Tags: <tag>, <tag>`", "PUT", "Up to 1,024 tags, for invalidating related values together."),
    (
        "`Larder-Fill: <milliseconds>`",
        "GET",
        "In a group without an origin, a miss gives one client a ticket and this much time to load the key, while others wait. See [fill tickets](../concepts/fills.md).",
    ),
    (
        "`Larder-Fill: <ticket>`",
        "PUT, DELETE",
        "Stores the loaded value, or reports that there is none. 412 if the ticket is no longer open. A DELETE with `;failed` after the ticket lets the next client load.",
    ),
    (
        "`Idempotency-Key`",
        "PUT, DELETE",
        "For 10 minutes, a retry with the same idempotency key gets the original response, unless the key's owner crashes. \
         Reusing it with a different operation or body is rejected with a 422. At most 256 characters.",
    ),
    (
        "`traceparent`, `tracestate`",
        "any",
        "The caller's span (W3C Trace Context), if the node [exports traces](../operating/monitoring.md#traces). A malformed value is ignored.",
    ),
    (
        "`Accept`",
        "GET, HEAD of `/metrics`",
        "`text/plain` for Prometheus' text format 0.0.4; the default is OpenMetrics 1.0.0.",
    ),
    ("`Accept-Encoding`", "GET, HEAD of `/metrics`", "With `gzip`, the response is compressed."),
];

/// The response headers sent with a value: name and description.
const RESPONSE_HEADERS: &[(&str, &str)] = &[
    (
        "`ETag`",
        "The version in quotes: 24 hexadecimal digits, later versions greater. Also in the response to a PUT. If the origin changes the bytes of a PUT, gets return another ETag than that response.",
    ),
    ("`Larder-Fill`", "On a 404: the ticket of the one client that should load the key."),
    ("`Age`", "Seconds since the value's load began."),
    ("`Larder-Ttl-Ms`", "The remaining ttl in milliseconds. Absent if the value has no ttl."),
    (
        "`Cache-Control`",
        "`no-cache`, or `max-age` if the group has a `downstream_max_age`. Like `Age`, it counts from the start of the load, and it never exceeds the ttl or what an HTTP origin allows. `no-store` if the origin sent `no-store` or `private`.",
    ),
    ("`Content-Type`", "As set by the origin or the writer, otherwise `application/octet-stream`."),
    ("`Cache-Status`", "How the value was obtained; see below. Also on a 404."),
];

/// Renders `docs/reference/http.md`.
#[must_use]
pub fn reference() -> String {
    let mut text = String::new();
    for line in PROSE.lines() {
        match line {
            "<!-- paths: clients -->" => append_paths_table(&mut text, &CLIENT_ENDPOINTS),
            "<!-- paths: operators -->" => append_paths_table(&mut text, &ADMIN_ENDPOINTS),
            "<!-- headers: requests -->" => {
                let rows =
                    REQUEST_HEADERS.iter().map(|(name, methods, about)| [*name, methods, about].map(String::from));
                append_table(&mut text, ["header", "methods", "meaning"], rows);
            }
            "<!-- headers: responses -->" => {
                let rows = RESPONSE_HEADERS.iter().map(|(name, about)| [*name, about].map(String::from));
                append_table(&mut text, ["header", "meaning"], rows);
            }
            "<!-- errors -->" => append_errors_table(&mut text),
            "<!-- limits -->" => append_limits_table(&mut text),
            prose => {
                text += prose;
                text.push('\n');
            }
        }
    }
    text
}

fn append_paths_table(text: &mut String, rows: &[&Endpoint]) {
    let rows = rows.iter().map(|row| [format!("`{}`", row.path), row.methods.to_owned(), row.description.to_owned()]);
    append_table(text, ["path", "methods", "meaning"], rows);
}

fn append_errors_table(text: &mut String) {
    let mut kinds: Vec<ProblemKind> =
        ErrorKind::ALL.into_iter().chain(ErrorKind::OF_ACCESS).map(ProblemKind::from).collect();
    kinds.extend(ProblemKind::OF_HTTP);
    kinds.sort_by_key(|kind| kind.status_and_title().0);
    let rows = kinds.into_iter().map(|kind| {
        let (status, title) = kind.status_and_title();
        [status.as_str().to_owned(), format!("`{}`", kind.slug()), title.to_owned()]
    });
    append_table(text, ["status", "type", "title"], rows);
}

fn append_limits_table(text: &mut String) {
    let limits = HttpLimits::default();
    let seconds = |duration: std::time::Duration| format!("{} s", duration.as_secs());
    let long = format!("bodies over {} KiB, in total", SHORT_LEN_MAX >> 10);
    let rows = [
        ("connections per listener", limits.connections_max.to_string(), "new connections get a 503 and are closed"),
        ("request headers", format!("{} KiB, 100 headers", limits.head_len_max / 1024), "431"),
        (
            "time from connecting, or from the first byte, to the end of the headers",
            seconds(limits.head_time_max),
            "closed",
        ),
        ("idle time between requests, or while the client does not read", seconds(limits.idle_time_max), "closed"),
        ("a body", "the request's deadline".to_owned(), "504"),
        (&*long, format!("{} MiB", UPLOAD_LEN_MAX >> 20), "up to 10,000 wait until their deadlines; the rest get 503"),
        ("value size in a PUT", "`max_value` of its group".to_owned(), "413"),
    ];
    append_table(
        text,
        ["resource", "limit", "when exceeded"],
        rows.map(|(what, limit, beyond)| [what.into(), limit, beyond.into()]),
    );
}

fn append_table<const N: usize>(text: &mut String, head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) {
    *text += &format!("| {} |\n|{}\n", head.join(" | "), "---|".repeat(N));
    for row in rows {
        *text += &format!("| {} |\n", row.map(|cell| cell.replace('|', "\\|")).join(" | "));
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    /// Regenerate the file with `UPDATE_DOCS=1 cargo test -p larder-server --lib docs`.
    #[test]
    fn committed_http_docs_are_up_to_date() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/http.md");
        if std::env::var_os("UPDATE_DOCS").is_some() {
            fs::write(&path, reference()).unwrap();
        }
        let committed = fs::read_to_string(&path).unwrap_or_default();
        assert!(
            committed == reference(),
            "docs/reference/http.md is stale: run UPDATE_DOCS=1 cargo test -p larder-server --lib docs"
        );
    }
}
