//! `larder journal`: inspects the write-behind journal of a stopped node without modifying it.

use std::path::PathBuf;

use base64::{Engine, engine::general_purpose::STANDARD};
use clap::{Args, Subcommand};
use larder::origin::journal::{self, DeadLetter, Holder, JournalError, JournalItem, Record, Report};
use larder_core::{Change, Key, internal::Escaped};
use serde_json::{Value, json};

use super::{Failure, format_timestamp, print};
use crate::cli::parsers::path_parser;

/// How much output to buffer before writing to stdout.
const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

#[derive(Subcommand)]
pub(crate) enum JournalCommand {
    /// Lists unflushed writes and dead letters.
    List(JournalArgs),
    /// Reads the whole journal and reports any corruption.
    Check(JournalArgs),
}

#[derive(Args)]
pub(crate) struct JournalArgs {
    /// The node's data directory (node.data_dir).
    #[arg(long, value_name = "DIR", value_parser = path_parser())]
    data_dir: PathBuf,
    /// Prints one JSON object per line.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(command: &JournalCommand) -> Result<(), Failure> {
    match command {
        JournalCommand::List(args) => list(args),
        JournalCommand::Check(args) => check(args),
    }
}

/// Prints records and dead letters, one per line.
///
/// # Errors
///
/// Fails if the journal is unreadable or corrupt.
fn list(args: &JournalArgs) -> Result<(), Failure> {
    let (mut text, mut failed) = (String::new(), None);
    let report = inspect(args, |item| {
        if failed.is_some() {
            return;
        }
        let line = match &item {
            JournalItem::Record(record) if args.json => json!({ "record": record_json(record) }).to_string(),
            JournalItem::DeadLetter(letter) if args.json => {
                json!({ "dead_letter": dead_letter_json(letter) }).to_string()
            }
            JournalItem::Record(record) => format!("record         {}", format_record(record)),
            JournalItem::DeadLetter(letter) => {
                let DeadLetter { id, record, reason, buried_ms } = letter;
                format!(
                    "dead letter {id}  {}  given up {}: {reason}",
                    format_record(record),
                    format_timestamp(*buried_ms)
                )
            }
            JournalItem::Mark(_) => return,
        };
        text.push_str(&line);
        text.push('\n');
        if text.len() >= OUTPUT_BUFFER_BYTES {
            failed = print(std::mem::take(&mut text).as_bytes()).err();
        }
    })?;
    failed.map_or(Ok(()), Err)?;
    print(text.as_bytes())?;
    ensure_intact(args, &report)
}

/// Prints a summary of the journal's contents and any corruption.
///
/// # Errors
///
/// Fails if the journal is unreadable or corrupt.
fn check(args: &JournalArgs) -> Result<(), Failure> {
    let report = inspect(args, |_| {})?;
    if args.json {
        let bad: Vec<Value> = report.bad.iter().map(|bad| json!({ "what": bad.what, "why": bad.why })).collect();
        let object = json!({
            "commit": report.commit,
            "records": report.records,
            "marks": report.marks,
            "dead_letters": report.dead_letters,
            "members": report.members.as_deref(),
            "damaged": report.bad_count,
            "bad": bad,
        });
        print(format!("{object}\n").as_bytes())?;
    } else {
        let Report { commit, records, marks, dead_letters, .. } = report;
        let counts = format!("{records} records, {marks} marks, {dead_letters} dead letters");
        print(format!("commit {commit}: {counts}, {} damaged\n", report.bad_count).as_bytes())?;
    }
    ensure_intact(args, &report)
}

fn inspect(args: &JournalArgs, visit: impl FnMut(JournalItem)) -> Result<Report, Failure> {
    let path = journal::path_in(&args.data_dir);
    journal::inspect(&path, visit).map_err(|error| match error {
        JournalError::Locked { .. } => {
            let path = path.display();
            Failure::failed(format!("{path} is open: stop the node that uses it, or ask it for its dead letters"))
        }
        error => Failure::failed(error.to_string()),
    })
}

fn ensure_intact(args: &JournalArgs, report: &Report) -> Result<(), Failure> {
    if report.bad_count == 0 {
        return Ok(());
    }
    let path = journal::path_in(&args.data_dir);
    let bad: Vec<String> = report.bad.iter().map(ToString::to_string).collect();
    let summary =
        format!("{} is damaged in {} places: a node will refuse to start with it", path.display(), report.bad_count);
    Err(Failure::failed(format!("{summary}\n{}", bad.join("\n"))))
}

/// Formats a record as one line, without its value.
fn format_record(record: &Record) -> String {
    let Record { id, change, holder, written_ms, .. } = record;
    let change = match change {
        Change::Put(value) => format!("put of {} bytes", value.len()),
        Change::Delete => "delete".to_owned(),
    };
    let holder = match holder {
        Holder::Owner => "as owner".to_owned(),
        Holder::CopyFor(node) => format!("as copy for {node}"),
    };
    let (group, key) = (&id.place.group, Escaped(id.place.key.as_bytes()));
    format!("{group}/{key}  version {}  {change}  held {holder}  written {}", id.version, format_timestamp(*written_ms))
}

fn record_json(record: &Record) -> Value {
    let Record { id, change, idempotency_key, holder, written_ms, ttl } = record;
    let copy_for = match holder {
        Holder::Owner => None,
        Holder::CopyFor(node) => Some(&**node),
    };
    let value = match change {
        Change::Put(value) => Some(value),
        Change::Delete => None,
    };
    let mut object = json!({
        "group": &*id.place.group,
        "slot": id.place.slot.number(),
        "version": id.version.to_string(),
        "change": if value.is_some() { "put" } else { "delete" },
        "bytes": value.map(|value| value.len()),
        "content_type": value.and_then(|value| value.content_type()),
        "ttl_ms": ttl.map(|ttl| ttl.as_millis() as u64),
        "idempotency_key": idempotency_key.as_deref(),
        "copy_for": copy_for,
        "written_ms": written_ms,
    });
    let (name, key) = key_field(&id.place.key);
    object[name] = key.into();
    object
}

/// Returns the JSON field name and value for a key. Like the HTTP API, uses Base64 if the key is not UTF-8.
fn key_field(key: &Key) -> (&'static str, String) {
    match std::str::from_utf8(key.as_bytes()) {
        Ok(text) => ("key", text.to_owned()),
        Err(_) => ("key_b64", STANDARD.encode(key.as_bytes())),
    }
}

fn dead_letter_json(letter: &DeadLetter) -> Value {
    let mut object = record_json(&letter.record);
    object["id"] = letter.id.into();
    object["reason"] = (*letter.reason).into();
    object["buried_ms"] = letter.buried_ms.into();
    object
}
