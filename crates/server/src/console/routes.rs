//! The console's part of the admin API. The caller has been checked for the permission `admin`.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use http::{HeaderValue, header, request::Parts};
use larder::{
    http_api::json,
    peer::security::{Caller, Permission},
};
use larder_core::{Error, ErrorKind, Excerpt, Key, group::TIMEOUT_DEFAULT, peer::PeerError};
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    Console,
    gather::Gathering,
    is_unsupported, overloaded,
    overview::Overview,
    report::{HOT_KEYS_MAX, Question},
    samples::STEP_MS,
    text::escape,
};
use crate::http::{LetterOutcome, Problem, Response};

/// The number of hot keys per group if the request names none.
const HOT_KEYS_DEFAULT: usize = 20;

/// How long the key inspector waits for the members.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A member has at most its own entry for a key, and the second copy.
const ENTRIES_PER_MEMBER_MAX: usize = 2;

/// How long a member may take to settle a dead letter: the time for its write, and a little for the reply.
const SETTLE_TIMEOUT: Duration = TIMEOUT_DEFAULT.saturating_add(Duration::from_secs(2));

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ConsoleRoute {
    Overview,
    Events,
    HotKeys,
    Inspect,
}

impl Console {
    pub(crate) async fn answer(
        self: &Arc<Self>,
        route: ConsoleRoute,
        parts: &Parts,
        caller: Caller,
    ) -> Result<Response, Problem> {
        let query = parts.uri.query();
        match route {
            ConsoleRoute::Overview => self.render(None, caller, |overview| Ok(json(&overview.to_json()))).await,
            ConsoleRoute::Events => self.next_event(parts, caller).await,
            ConsoleRoute::HotKeys => self.hot_keys(query, caller).await,
            ConsoleRoute::Inspect => self.inspect(query, &caller).await,
        }
    }

    /// Waits for a round other than `seen`, and builds the response off the workers, since a large cluster takes
    /// milliseconds.
    async fn render(
        self: &Arc<Self>,
        seen: Option<u64>,
        caller: Caller,
        respond: impl FnOnce(&Overview<'_>) -> Result<Response, Problem> + Send + 'static,
    ) -> Result<Response, Problem> {
        let round = self.gathering(seen).await;
        let (node, is_masked) = (self.node().name().clone(), self.masks_keys());
        self.off_workers(move || respond(&Overview { round: &round, caller: &caller, node: &node, is_masked })).await?
    }

    /// Responds with one server-sent event. The client reconnects and names the last event that it has, so
    /// its token is checked for every event, and neither a buffering proxy nor a drain has an open stream to wait for.
    async fn next_event(self: &Arc<Self>, parts: &Parts, caller: Caller) -> Result<Response, Problem> {
        let incarnation = self.node().identity().incarnation();
        let last_id = parts.headers.get("last-event-id").and_then(|id| id.to_str().ok());
        let seen = last_id.and_then(|id| parse_event_id(id, incarnation));
        self.render(seen.map(|(round, _)| round), caller, move |overview| {
            let Gathering { number, now_ms, view_changed_in, history_changed_in, .. } = *overview.round;
            let seen_since = |changed_in| seen.filter(|(round, _)| (changed_in..=number).contains(round));
            let mut data = overview.to_json();
            data["history"] = overview.history(seen_since(history_changed_in).map(|(_, step)| step));
            if seen_since(view_changed_in).is_none() {
                data["owners"] = overview.owners();
            }
            let event = format!("retry: 250\nid: {incarnation}-{number}-{}\ndata: {data}\n\n", now_ms / STEP_MS);
            let mut response = Response::new(event.into());
            response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
            response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
            Ok(response)
        })
        .await
    }

    async fn hot_keys(self: &Arc<Self>, query: Option<&str>, caller: Caller) -> Result<Response, Problem> {
        let [n, group] = parse_query(query, ["n", "group"])?;
        let n = n.map_or(Some(HOT_KEYS_DEFAULT), |n| str::from_utf8(&n).ok()?.parse().ok());
        let n = n.filter(|n| (1..=HOT_KEYS_MAX).contains(n));
        let n = n.ok_or_else(|| Problem::bad_request(format!("In the query, n must be from 1 to {HOT_KEYS_MAX}.")))?;
        if let Some(group) = &group {
            caller.require_in(Permission::Admin, group)?;
        }
        let group = group.map(|group| String::from_utf8_lossy(&group).into_owned());
        self.render(None, caller, move |overview| match overview.hot_keys(n, group.as_deref()) {
            Some(hot_keys) => Ok(json(&hot_keys)),
            None => Err(Problem::new(
                ErrorKind::UnknownGroup,
                "No member has this group. Omit the group to see all groups.",
            )),
        })
        .await
    }

    async fn inspect(&self, query: Option<&str>, caller: &Caller) -> Result<Response, Problem> {
        let [Some(group), Some(key)] = parse_query(query, ["group", "key"])? else {
            return Err(Problem::bad_request("Name the key in the query: ?group=GROUP&key=KEY."));
        };
        caller.require_in(Permission::Admin, &group)?;
        Key::check(&key)?;
        let group = String::from_utf8_lossy(&group).into_owned();
        larder_core::check_group_name(&group)?;
        let (node, view) = (self.node().clone(), self.node().view());
        node.group(&group)?;
        let _turn = self.inspect_turns.acquire().await.map_err(overloaded)?;
        let question = Question::Entry { group: group.clone(), key: key.clone(), with_backup: true };
        let now_ms = node.clock().wall_ms();
        let deadline = Instant::now() + INSPECT_TIMEOUT;
        let asks =
            view.members().iter().map(|member| self.ask::<Option<Vec<Value>>>(&member.name, &question, deadline));
        let (mut copies, mut missing) = (Vec::new(), Vec::new());
        for (member, reply) in view.members().iter().zip(join_all(asks).await) {
            let Ok(entries) = reply else {
                missing.push(&*member.name);
                continue;
            };
            for mut copy in entries.into_iter().flatten().filter(Value::is_object).take(ENTRIES_PER_MEMBER_MAX) {
                copy["node"] = json!(*member.name);
                copies.push(copy);
            }
        }
        let page = match (self.proxy_of(&group), str::from_utf8(&key)) {
            (Some(_), Ok(url)) => self.inspect_page(&group, url).await,
            _ => Value::Null,
        };
        let shown = escape(&key);
        // Finding the stand-in may require computing a placement table.
        let place = self.off_workers(move || node.place(&group, &key)).await?;
        Ok(json(&json!({
            "key": shown,
            "now_ms": now_ms,
            "slot": view.has_slots().then(|| place.slot.number()),
            "owner": place.owner.as_deref(),
            "stand_in": place.stand_in.as_deref(),
            "copies": copies,
            "missing": missing,
            "page": page,
        })))
    }

    /// Retries or drops a dead letter of the member with the percent-encoded name `named`, or else of this node.
    pub(crate) async fn settle_letter(
        &self,
        id: u64,
        is_retry: bool,
        named: Option<&str>,
    ) -> Result<LetterOutcome, Problem> {
        self.ask_named(named, &Question::DeadLetter { id, is_retry }).await
    }

    /// Returns a page of the dead letters of the member `named`, or else of this node.
    pub(crate) async fn list_letters(&self, after: u64, len_max: usize, named: Option<&str>) -> Result<Value, Problem> {
        self.ask_named(named, &Question::DeadLetters { after, len_max }).await
    }

    async fn ask_named<T: DeserializeOwned>(&self, named: Option<&str>, question: &Question) -> Result<T, Problem> {
        let member =
            named.map_or_else(|| (**self.node().name()).into(), |it| percent_decode_str(it).decode_utf8_lossy());
        if *member != **self.node().name() && self.node().view().peer(&member).is_none() {
            return Err(Problem::bad_request("The path must name a member, as listed by GET /v1/cluster."));
        }
        let reply = self.ask(&member, question, Instant::now() + SETTLE_TIMEOUT).await;
        reply.map_err(|error| {
            let kind = match &error {
                PeerError::Remote(error) if named.is_none() => return error.into(),
                _ if is_unsupported(&error) => {
                    let advice = "if it is an older version or uses the HTTP transport, use its own admin port";
                    return Problem::bad_request(format!("Node {member:?} refused ({}): {advice}.", Excerpt(error)));
                }
                PeerError::Remote(error) | PeerError::Unexplained(error) => error.kind(),
                PeerError::Unreachable { sent: false, .. } => ErrorKind::OwnerUnreachable,
                PeerError::Unreachable { .. } | PeerError::TimedOut => ErrorKind::Indeterminate,
            };
            Error::new(kind, format!("node {member:?}: {}", Excerpt(error))).into()
        })
    }
}

/// Returns the round and the step in an event's ID, if this run of the node sent the event.
fn parse_event_id(id: &str, incarnation: u32) -> Option<(u64, u64)> {
    let (round, step) = id.strip_prefix(&format!("{incarnation}-"))?.split_once('-')?;
    Some((round.parse().ok()?, step.parse().ok()?))
}

/// Returns the percent-decoded value of each parameter in `names`, and rejects any other parameter.
fn parse_query(query: Option<&str>, names: [&str; 2]) -> Result<[Option<Vec<u8>>; 2], Problem> {
    let mut values = [None, None];
    for part in query.unwrap_or_default().split('&').filter(|part| !part.is_empty()) {
        let found =
            part.split_once('=').and_then(|(name, value)| Some((names.iter().position(|it| *it == name)?, value)));
        let [one, other] = names;
        let (index, value) = found.ok_or_else(|| {
            Problem::bad_request(format!("The query may have {one}= and {other}=, and nothing else."))
        })?;
        // Forms and most libraries write a space as a plus.
        values[index] = Some(percent_decode_str(&value.replace('+', " ")).collect());
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_queries_and_event_ids() {
        for case in larder_core::testing::fuzz::cases(&["group=g&key=a+%ff", "7-12-345"], 3_000) {
            let Ok(text) = str::from_utf8(&case.bytes) else { continue };
            if let Ok(values) = parse_query(Some(text), ["group", "key"]) {
                assert_eq!(values[1].is_some(), text.starts_with("key=") || text.contains("&key="));
            }
            assert!(parse_event_id(text, 7).is_none() || text.starts_with("7-"));
        }
    }
}
