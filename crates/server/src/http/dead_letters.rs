//! Admin endpoints to list, retry and drop dead letters, which are writes that the origin rejected permanently.
//!
//! A dead letter stays in the journal of the node that tried to flush it. A retry is an ordinary write through the
//! key's current owner, and the dead letter is removed once that write is acknowledged.

use base64::{Engine, engine::general_purpose::STANDARD};
use larder::{
    http_api::{json, no_content},
    origin::{
        behind::{Retried, retry_dead_letter},
        journal::{DeadLetter, Journal, JournalError, PAGE_LEN_MAX},
    },
    untyped::Change,
};
use larder_core::{Error, Node, REPORT_LEN_MAX, behind::TOO_OLD_TO_FLUSH_REASON, group::TIMEOUT_DEFAULT};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Problem, ProblemKind, Response};

/// The default page size.
const PAGE_LEN: usize = 100;

/// The size at which a page ends early, so that it can travel to another node.
const PAGE_BYTES_MAX: usize = REPORT_LEN_MAX / 2;

/// Handles requests under `/v1/dead-letters`.
pub(crate) struct DeadLetterApi<'a> {
    pub(crate) node: &'a Node,
    /// `None` if the node has no journal, and therefore no dead letters.
    pub(crate) journal: Option<&'a Journal>,
}

impl DeadLetterApi<'_> {
    /// Returns the body of `GET /v1/dead-letters`.
    pub(crate) async fn page(&self, after: u64, len_max: usize) -> Result<Value, Error> {
        let letters = match self.journal {
            Some(journal) => journal.dead_letters(after, len_max.min(PAGE_LEN_MAX)).await?,
            None => Vec::new(),
        };
        let mut bytes = 0;
        let letters =
            letters.iter().map(|letter| letter_json(letter, self.may_be_outdated(letter))).take_while(|letter| {
                let has_room = bytes < PAGE_BYTES_MAX;
                bytes += letter.to_string().len();
                has_room
            });
        let letters: Vec<Value> = letters.collect();
        // Large letters can make a page short, so only an empty page marks the end.
        Ok(json!({ "dead_letters": letters, "next": letters.last().map(|letter| &letter["id"]) }))
    }

    /// Handles `GET /v1/dead-letters/{id}`.
    pub(super) async fn show(&self, id: u64) -> Result<Response, Problem> {
        let Some(journal) = self.journal else { return Err(not_found(id)) };
        let letter = journal.dead_letter(id).await.map_err(Error::from)?.ok_or_else(|| not_found(id))?;
        let mut object = letter_json(&letter, self.may_be_outdated(&letter));
        object["value"] = match &letter.record.change {
            Change::Put(value) => STANDARD.encode(value).into(),
            Change::Delete => Value::Null,
        };
        Ok(json(&object))
    }

    /// Returns whether the key may have a later write that this node's journal does not show.
    fn may_be_outdated(&self, letter: &DeadLetter) -> bool {
        let (place, version) = (&letter.record.id.place, letter.record.id.version);
        *letter.reason == *TOO_OLD_TO_FLUSH_REASON
            || self.journal.is_some_and(|journal| version <= journal.horizon_of(&place.group))
            || !self.node.view().is_mine(place.slot, place.key.as_bytes())
            || !self.node.group(&place.group).is_ok_and(|group| group.cache().writes_behind())
    }

    /// Retries or drops a dead letter.
    pub(crate) async fn settle(&self, id: u64, is_retry: bool) -> Result<LetterOutcome, Error> {
        let Some(journal) = self.journal else { return Ok(LetterOutcome::Unknown) };
        if is_retry {
            return Ok(match retry_dead_letter(journal, id, self.node, TIMEOUT_DEFAULT).await? {
                Retried::Written(version) => LetterOutcome::Settled(version.map(|version| version.to_string())),
                Retried::Overtaken(version) => LetterOutcome::Overtaken(version.to_string()),
                Retried::Unknown => LetterOutcome::Unknown,
            });
        }
        if journal.dead_letter(id).await?.is_none() {
            return Ok(LetterOutcome::Unknown);
        }
        match journal.drop_dead_letter(id).await {
            Ok(()) => {
                tracing::info!(id, "a dead letter was dropped");
                Ok(LetterOutcome::Settled(None))
            }
            Err(JournalError::Invalid(_)) => Ok(LetterOutcome::Unknown),
            Err(error) => Err(error.into()),
        }
    }
}

/// The result of retrying or dropping a dead letter. It may come from another node.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LetterOutcome {
    /// The dead letter is gone. After a retry, this holds the write's version.
    Settled(Option<String>),
    /// The key has this later version.
    Overtaken(String),
    Unknown,
}

impl LetterOutcome {
    /// `member` is the node that was asked, unless it was this one.
    pub(super) fn into_response(self, id: u64, member: Option<&str>) -> Result<Response, Problem> {
        match self {
            Self::Settled(version) => Ok(no_content(version.and_then(|version| version.parse().ok()))),
            Self::Overtaken(version) => {
                let detail = format!(
                    "The key was written again as version {version}, which this write would undo: drop the dead letter, or put the key again."
                );
                Err(Problem::new(ProblemKind::Overtaken, detail))
            }
            Self::Unknown if member.is_none() => Err(not_found(id)),
            Self::Unknown => {
                let detail =
                    format!("That member has no dead letter {id}: GET its dead-letters to list those that it has.");
                Err(Problem::new(ProblemKind::UnknownDeadLetter, detail))
            }
        }
    }
}

fn not_found(id: u64) -> Problem {
    let detail = format!("This node has no dead letter {id}: GET /v1/dead-letters lists those that it has.");
    Problem::new(ProblemKind::UnknownDeadLetter, detail)
}

/// Converts a dead letter to JSON, without its value.
fn letter_json(letter: &DeadLetter, may_be_outdated: bool) -> Value {
    let DeadLetter { id, record, reason, buried_ms } = letter;
    let value = match &record.change {
        Change::Put(value) => Some(value),
        Change::Delete => None,
    };
    let mut object = json!({
        "id": id,
        "group": &*record.id.place.group,
        "version": record.id.version.to_string(),
        "op": if value.is_some() { "put" } else { "delete" },
        "len": value.map(|value| value.len()),
        "content_type": value.and_then(|value| value.content_type()),
        "ttl_ms": record.ttl.map(|ttl| ttl.as_millis() as u64),
        "idempotency_key": record.idempotency_key.as_deref(),
        "reason": &**reason,
        "written_ms": record.written_ms,
        "buried_ms": buried_ms,
        "may_be_outdated": may_be_outdated,
    });
    let key = record.id.place.key.as_bytes();
    let (name, key) = match str::from_utf8(key) {
        Ok(text) => ("key", text.to_owned()),
        Err(_) => ("key_b64", STANDARD.encode(key)),
    };
    object[name] = key.into();
    object
}

/// Parses the pagination parameters `after` and `n`.
pub(super) fn parse_page(query: &str) -> Result<(u64, usize), Problem> {
    let (mut after, mut len_max) = (0, PAGE_LEN);
    for part in query.split('&').filter(|part| !part.is_empty()) {
        match part.split_once('=') {
            Some(("after", number)) => {
                after = number.parse().map_err(|_| invalid_parameter("after", "the id of a dead letter"))?;
            }
            Some(("n", number)) => {
                let is_in_range = |n: &usize| (1..=PAGE_LEN_MAX).contains(n);
                let n = number.parse().ok().filter(is_in_range);
                len_max = n.ok_or_else(|| invalid_parameter("n", &format!("a number from 1 to {PAGE_LEN_MAX}")))?;
            }
            _ => return Err(Problem::bad_request("The query may have after=ID and n=NUMBER, and nothing else.")),
        }
    }
    Ok((after, len_max))
}

fn invalid_parameter(name: &str, expected: &str) -> Problem {
    Problem::bad_request(format!("In the query, {name} must be {expected}."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pagination_parameters_are_parsed_and_validated() {
        let parsed = |query| parse_page(query).ok();
        assert_eq!(parsed(""), Some((0, PAGE_LEN)));
        assert_eq!(parsed("after=7"), Some((7, PAGE_LEN)));
        assert_eq!(parsed("n=3&after=18446744073709551615"), Some((u64::MAX, 3)));
        for wrong in ["n=0", "n=1025", "n=", "after=-1", "after=x", "m=1", "after"] {
            assert_eq!(parsed(wrong), None, "{wrong}");
        }
    }
}
