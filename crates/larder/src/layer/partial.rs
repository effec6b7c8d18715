//! Answers a `HEAD`, a conditional request or a small range without moving the whole page from its owner.
//!
//! The owner only cuts bytes out of a value, so all rules of HTTP stay with the node that has the request. A silent
//! owner is an error. Whatever else goes wrong here leads to an ordinary lookup.

use std::{ops::Range, sync::Arc};

use bytes::{Buf, BufMut, Bytes};
use futures_util::{FutureExt, future::join_all};
use http::{Method, Response, header, request::Parts};
use http_body::Body;
use larder_core::{
    Error, ErrorKind, Key, Value,
    internal::{Draft, EditScope, Editor},
    store::{Tag, TagList},
};

use super::{
    CacheBody, CacheLayer,
    entry::{EntryKey, LayerEntry, StoredResponse, put_field, take_field},
    insight::own_gets::OwnGets,
    lookup::READS_MAX,
    reply::ReplyHead,
    rule_changes::PageFit,
    rules::RequestRules,
    site::PageRule,
    variants::VariantPath,
    waiting::FillWait,
};

const EDITOR: &str = "value-slice";

/// How much of an entry is read for its headers. That is enough for a thousand tags.
const HEAD_LEN_MAX: usize = 24 << 10;

/// The most bytes of one read. With the tags, they fit into the reply to an edit.
const SLICE_LEN_MAX: usize = 48 << 10;

/// For a longer range, the reads would cost more than one get of the whole page.
const RANGE_LEN_MAX: usize = 2 << 20;

/// Returns whether a request may need less than the whole body.
pub(super) fn may_need_part(request: &Parts) -> bool {
    let is_selective = |name| matches!(name, &header::RANGE | &header::IF_NONE_MATCH | &header::IF_MODIFIED_SINCE);
    request.method == Method::HEAD || request.headers.keys().any(is_selective)
}

/// Some bytes of a value.
struct ValueSlice {
    version: Bytes,
    /// The length of the whole value.
    value_len: usize,
    /// The bytes, with the tags of the whole value.
    bytes: Value,
}

impl CacheLayer {
    /// Returns the response if it is a fresh hit that needs little of another node's entry.
    pub(super) async fn partial_hit<B: Body<Data = Bytes>>(
        &self,
        key: EntryKey,
        request: &Parts,
        rules: &RequestRules,
    ) -> Result<Option<Response<CacheBody<B>>>, Error> {
        let rule = self.site.rule(rules.choice);
        let Some((key, first, mut stored)) = self.read_head(key, request, rule).await? else { return Ok(None) };
        if !self.adopt(rule, &mut stored) {
            return Ok(None);
        }
        let now_ms = self.now_ms();
        let is_hit = rules.is_hit(&stored, now_ms) && self.fit(rule, &stored) == PageFit::Usable;
        if !is_hit || self.group.cache().is_invalidated_since(&first.bytes, stored.requested_at) {
            return Ok(None);
        }
        let body_start = first.bytes.len() - stored.body.len();
        let Some(body_len) = first.value_len.checked_sub(body_start) else { return Ok(None) };
        let head = ReplyHead::of_hit(self, stored, body_len, request, now_ms);
        let is_small_part = head.part.len() <= RANGE_LEN_MAX.min(body_len / 2);
        if head.decompressed_len.is_some() || !is_small_part {
            return Ok(None);
        }
        let range = body_start + head.part.start..body_start + head.part.end;
        let part = self.while_owner_answers(key, self.read_range(key, range, &first.version)).await?;
        Ok(part.map(|part| head.with_part(part)))
    }

    /// Returns whether another node owns `key` and has an entry for it.
    pub(super) async fn is_stored_at_peer(&self, key: EntryKey) -> bool {
        self.read_slice(key, 0..0).await.is_some()
    }

    /// Follows the indexes to a response that only another node has. Its body is cut short.
    async fn read_head(
        &self,
        mut key: EntryKey,
        request: &Parts,
        rule: &PageRule,
    ) -> Result<Option<(EntryKey, ValueSlice, StoredResponse)>, Error> {
        for _ in 0..READS_MAX {
            let (value, slice) = match self.get_now(key) {
                Some(answer) => (answer.value, None),
                None if self.group.edits().is_remote(key.as_ref()) => {
                    let slice = self.while_owner_answers(key, self.read_slice(key, 0..HEAD_LEN_MAX)).await?;
                    (slice.as_ref().map(|slice| slice.bytes.clone()), slice)
                }
                None => break,
            };
            match value.and_then(|value| LayerEntry::decode(&value.into_bytes())) {
                Some(LayerEntry::Index(index)) => key = index.follow(&request.headers, &mut VariantPath::under(rule)),
                Some(LayerEntry::Response(stored)) => return Ok(slice.map(|slice| (key, slice, stored))),
                Some(LayerEntry::Uncacheable | LayerEntry::Failing) | None => break,
            }
        }
        Ok(None)
    }

    async fn while_owner_answers<T>(
        &self,
        key: EntryKey,
        read: impl Future<Output = Option<T>>,
    ) -> Result<Option<T>, Error> {
        self.watched(key, FillWait::Never, read.map(Ok)).await.map(Option::flatten)
    }

    async fn read_range(&self, key: EntryKey, range: Range<usize>, version: &Bytes) -> Option<Bytes> {
        let mut part = Vec::with_capacity(range.len());
        let end = range.end;
        let starts = range.step_by(SLICE_LEN_MAX);
        let reads = starts.map(|start| self.read_slice(key, start..end.min(start + SLICE_LEN_MAX)));
        for slice in join_all(reads).await {
            let slice = slice?;
            // The page may have been replaced since its headers were read.
            if slice.version != *version {
                return None;
            }
            part.extend_from_slice(&slice.bytes);
        }
        Some(part.into())
    }

    async fn read_slice(&self, key: EntryKey, range: Range<usize>) -> Option<ValueSlice> {
        let steps = [range.start, range.end].map(|offset| (offset as u64).to_be_bytes()).concat();
        let key = Key::copy_from(key.as_ref()).ok()?;
        let reply = self.group.edits().read_at_owner(key, EDITOR, steps.into()).await?;
        let rest = &mut &reply[..];
        let value_len = usize::try_from(rest.try_get_u64().ok()?).ok()?;
        let version = reply.slice_ref(take_field(rest)?);
        let (encoded_tags, _) = take_field(rest)?.as_chunks();
        let tags: Vec<_> = encoded_tags.iter().map(decode_tag).collect::<Option<_>>()?;
        let bytes = Value::from(reply.slice_ref(rest)).with_tag_list(TagList::from_tags(tags)?);
        Some(ValueSlice { version, value_len, bytes })
    }
}

/// The owner's side of [`CacheLayer::read_slice`]. Its reply for a missing key is empty.
pub(super) struct SliceReader(pub(super) Arc<OwnGets>);

impl Editor for SliceReader {
    fn name(&self) -> &'static str {
        EDITOR
    }

    fn scope(&self, _: &[u8]) -> Result<EditScope, Error> {
        Ok(EditScope::Read)
    }

    fn apply(&self, steps: &[u8], drafts: &mut [Draft]) -> Result<Bytes, Error> {
        let draft = &drafts[0];
        self.0.add_served(draft.value().is_some());
        let (Some(value), Some(version)) = (draft.value(), draft.version()) else { return Ok(Bytes::new()) };
        let bytes = decode_range(steps, value.len()).and_then(|range| value.get(range));
        let bytes = bytes.ok_or_else(|| Error::new(ErrorKind::Invalid, "the range of a slice is malformed"))?;
        let mut reply = Vec::new();
        reply.put_u64(value.len() as u64);
        put_field(&mut reply, version.to_string().as_bytes());
        put_field(&mut reply, &Vec::from_iter(value.tag_list().iter().flat_map(encode_tag)));
        reply.put_slice(bytes);
        Ok(reply.into())
    }
}

/// Returns the requested range, cut to a value of `len` bytes.
fn decode_range(mut steps: &[u8], len: usize) -> Option<Range<usize>> {
    let start = steps.try_get_u64().ok()?.min(len as u64);
    let end = steps.try_get_u64().ok()?.min(len as u64);
    Some(start as usize..end as usize)
}

fn encode_tag(tag: &Tag) -> [u8; 8] {
    let number = u64::from(tag.number());
    let fingerprint = u64::from(tag.fingerprint().unwrap_or(0));
    ((number << 32) | fingerprint).to_be_bytes()
}

fn decode_tag(bytes: &[u8; 8]) -> Option<Tag> {
    let bits = u64::from_be_bytes(*bytes);
    Some(Tag::new((bits >> 32) as u16)?.with_fingerprint(bits as u32))
}
