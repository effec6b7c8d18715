//! Has a key's owner answer a `HEAD`, a conditional get or a small range, so that a large value need not travel.
//!
//! The owner builds the whole response, and only from its memory. If it has no value, or the response would be large,
//! an ordinary get follows.

use std::{
    hash::{BuildHasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::{BufMut, Bytes};
use futures_util::FutureExt;
use http::{HeaderMap, HeaderName, Method, StatusCode, header, request::Parts};
use http_body_util::BodyExt;
use larder_core::{
    Answer, Error, ErrorKind, Group, Key, Node, NodeIdentity, Outcome,
    internal::{Draft, Editor},
    stats::Source,
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::get_response;
use crate::http_api::Response;

const EDITOR: &str = "http-get";

/// The headers of a request that decide on its response.
const SELECTORS: [HeaderName; 4] = [header::IF_NONE_MATCH, header::RANGE, header::IF_RANGE, header::IF_MATCH];

/// The longest reply of an owner, which is within the limit for an edit.
const REPLY_LEN_MAX: usize = 56 << 10;

/// A value up to this length costs less to get than to ask about, and a get can leave a hot copy.
const SMALL_VALUE_LEN_MAX: usize = 16 << 10;

/// How many keys a node remembers as small. The popular ones among them are those that matter.
const SMALL_KEYS_MAX: usize = 4_096;

type HeaderList = Vec<(String, String)>;

#[derive(Serialize, Deserialize)]
struct OwnerRequest {
    is_head: bool,
    max_age: Duration,
    headers: HeaderList,
}

/// Precedes the body in the owner's reply, on a line of its own.
#[derive(Serialize, Deserialize)]
struct OwnerResponse {
    status: u16,
    headers: HeaderList,
    value_len: usize,
}

/// The requester's side.
pub(in crate::http_api) struct OwnerGets {
    hasher: RandomState,
    /// Hashes of keys whose values were small or missing.
    small_keys: Box<[AtomicU64]>,
}

impl OwnerGets {
    /// Also lets `node` answer its peers.
    pub(in crate::http_api) fn new(node: &Node) -> Self {
        node.add_editor(Arc::new(OwnerResponder(node.identity().clone())));
        Self { hasher: RandomState::new(), small_keys: (0..SMALL_KEYS_MAX).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Returns whether the response may need less than the whole value.
    #[inline]
    pub(in crate::http_api) fn applies_to(request: &Parts) -> bool {
        let is_selective = |name| matches!(name, &header::RANGE | &header::IF_NONE_MATCH);
        request.method == Method::HEAD || request.headers.keys().any(is_selective)
    }

    /// Returns the owner's response, or `None` if the value has to be got. That has half of `time` left at least.
    pub(in crate::http_api) async fn respond(
        &self,
        (group, key): (&Group, &[u8]),
        request: &Parts,
        max_age: Duration,
        time: Duration,
    ) -> Option<Response> {
        let (place, hash) = self.place_of(group, key);
        if place.load(Relaxed) == hash || !group.edits().is_remote(key) || group.cache().inspect(key).is_some() {
            return None;
        }
        let headers = to_list(request.headers.iter().filter(|(name, _)| SELECTORS.contains(name)))?;
        let steps = serde_json::to_vec(&OwnerRequest { is_head: request.method == Method::HEAD, max_age, headers });
        let read = group.edits().read_at_owner(Key::copy_from(key).ok()?, EDITOR, steps.ok()?.into());
        let mut head = timeout(time / 2, read).await.ok()??;
        let body = head.split_off(head.iter().position(|byte| *byte == b'\n')? + 1);
        let OwnerResponse { status, headers, value_len } = serde_json::from_slice(&head).ok()?;
        self.note_len(group, key, value_len);
        let mut response = Response::new(body.into());
        *response.status_mut() = StatusCode::from_u16(status).ok()?;
        *response.headers_mut() = to_map(headers)?;
        Some(response)
    }

    /// Remembers whether the next request for `key` should go to its owner.
    pub(in crate::http_api) fn note_len(&self, group: &Group, key: &[u8], value_len: usize) {
        let (place, hash) = self.place_of(group, key);
        let is_small = value_len <= SMALL_VALUE_LEN_MAX;
        if is_small != (place.load(Relaxed) == hash) {
            place.store(if is_small { hash } else { 0 }, Relaxed);
        }
    }

    fn place_of(&self, group: &Group, key: &[u8]) -> (&AtomicU64, u64) {
        let hash = self.hasher.hash_one((group.name(), key));
        (&self.small_keys[hash as usize % SMALL_KEYS_MAX], hash)
    }
}

/// The owner's side. Its reply is empty if the requester has to get the value.
struct OwnerResponder(Arc<NodeIdentity>);

impl OwnerResponder {
    fn reply(&self, steps: &[u8], lookup: &dyn Fn() -> Option<Answer>) -> Option<Bytes> {
        let OwnerRequest { is_head, max_age, headers } = serde_json::from_slice(steps).ok()?;
        let mut answer = lookup()?;
        let value_len = answer.value.as_ref()?.len();
        // The response describes the requester, which has missed.
        answer.is_owner_hit = true;
        answer.outcome = match answer.outcome {
            Outcome::Stale { .. } => Outcome::Stale { by: Duration::ZERO },
            _ => Outcome::Miss { source: Source::Peer, collapsed: false, stored: false },
        };
        let method = if is_head { Method::HEAD } else { Method::GET };
        let response =
            get_response::response(answer, (&method, &to_map(headers)?), max_age, self.0.cluster_clock(), Ok);
        let (mut head, body) = response.ok()?.into_parts();
        let mut body = body.collect().now_or_never()?.ok()?.to_bytes();
        if is_head && head.status != StatusCode::NOT_MODIFIED {
            head.headers.insert(header::CONTENT_LENGTH, std::mem::take(&mut body).len().into());
        }
        let response = OwnerResponse { status: head.status.as_u16(), headers: to_list(&head.headers)?, value_len };
        let mut reply = serde_json::to_vec(&response).ok().filter(|head| head.len() + body.len() < REPLY_LEN_MAX)?;
        reply.push(b'\n');
        reply.put(body);
        Some(reply.into())
    }
}

impl Editor for OwnerResponder {
    fn name(&self) -> &'static str {
        EDITOR
    }

    fn read_cached(&self, steps: &[u8], lookup: &dyn Fn() -> Option<Answer>) -> Option<Bytes> {
        Some(self.reply(steps, lookup).unwrap_or_default())
    }

    fn apply(&self, _: &[u8], _: &mut [Draft]) -> Result<Bytes, Error> {
        Err(Error::new(ErrorKind::Invalid, "this editor only reads"))
    }
}

/// Returns `None` if a header is not text.
fn to_list<'a>(headers: impl IntoIterator<Item = (&'a HeaderName, &'a http::HeaderValue)>) -> Option<HeaderList> {
    headers.into_iter().map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned()))).collect()
}

fn to_map(headers: HeaderList) -> Option<HeaderMap> {
    headers.into_iter().map(|(name, value)| Some((name.try_into().ok()?, value.try_into().ok()?))).collect()
}

#[cfg(test)]
mod tests {
    use http::Request;
    use http_body_util::Empty;
    use larder_core::{
        GroupConfig, Locks, Value,
        lock::ClusterLocks,
        peer::Condition,
        stats::Protocol,
        testing::{
            fake_peer::FakeNetwork,
            node::{members, node_config},
        },
    };
    use larder_peer::security::{RemoteEnd, Security};
    use tokio::sync::watch;

    use super::*;
    use crate::http_api::NodeApi;

    const TIME: Duration = Duration::from_secs(5);

    async fn send(api: &NodeApi, method: &str, header: (&str, &str)) -> (u16, HeaderMap, Bytes) {
        let request = Request::builder().method(method).uri("/v1/groups/g/keys/k").header(header.0, header.1);
        let (head, body) =
            api.answer_client(request.body(Empty::new()).unwrap(), &RemoteEnd::default()).await.into_parts();
        (head.status.as_u16(), head.headers, body.collect().await.unwrap().to_bytes())
    }

    #[tokio::test(start_paused = true)]
    async fn large_value_stays_at_its_owner_unless_the_response_needs_it() {
        let network = FakeNetwork::default();
        let mut apis = ["a", "b"].map(|name| {
            let node = Node::new(node_config(name, network.clone()), members(&["a", "b"])).unwrap();
            node.open_group("g", GroupConfig { hot_lease: Duration::ZERO, ..GroupConfig::default() }, None).unwrap();
            network.add(name, node.service(Protocol::Grpc));
            let locks = Locks::new(ClusterLocks::new(node.clone(), || Ok(0)), crate::clock::SystemClock);
            NodeApi::new(node, locks, watch::channel(false).1, Security::default())
        });
        apis.sort_by_key(|api| api.node().group("g").unwrap().edits().is_remote(b"k"));
        let (other, group) = (&apis[1], apis[1].node().group("g").unwrap());
        let value = Value::new(b"0123456789".repeat(100_000)).with_content_type("text/html");
        let version = group.put("k", value, None, Condition::Always, TIME).await.unwrap().unwrap();
        let etag = format!("\"{version}\"");

        let (status, headers, body) = send(other, "GET", ("range", "bytes=12-14")).await;
        assert_eq!((status, &body[..]), (206, &b"234"[..]));
        assert_eq!(headers["content-range"], "bytes 12-14/1000000");
        assert_eq!(send(other, "GET", ("if-none-match", &etag)).await.0, 304);
        let (status, mut head, body) = send(other, "HEAD", ("accept", "*/*")).await;
        assert_eq!((status, head.remove("content-length"), body.len()), (200, Some(1_000_000.into()), 0));
        assert_eq!(group.stats().loads.of(Source::Peer).sum(), 0);

        let (status, headers, body) = send(other, "GET", ("if-none-match", "\"old\"")).await;
        assert_eq!((status, headers, body.len()), (200, head, 1_000_000));
        assert_eq!(send(other, "GET", ("range", "bytes=500000-")).await.2.len(), 500_000);
        group.delete("k", Condition::Always, TIME).await.unwrap();
        assert_eq!(send(other, "GET", ("if-none-match", &etag)).await.0, 404);
    }
}
