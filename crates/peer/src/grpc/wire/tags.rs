//! A value's tags on the wire.
//!
//! A node built before commit e3353cd0 keeps the first 15 tags of a list and ignores the rest. If it cached a value
//! with more (*many* tags), it would miss the invalidations of the other tags. So a value with many tags travels in
//! operations and fields that such a node doesn't know, or in a form that it doesn't cache (T4).

use larder_core::{
    Error, ErrorKind, Value,
    peer::{PeerError, PeerResponse, ReceiverRole},
    store::{TAGS_MAX, Tag, TagList},
    version::HybridTime,
};

/// Returns whether an older node would drop some of the value's tags.
pub(crate) fn has_many(value: &Value) -> bool {
    value.tag_list().len() > TAGS_MAX
}

/// Lists the number of each of the value's tags, followed by its fingerprint.
pub(crate) fn encode(value: &Value) -> Vec<u32> {
    let mut numbers = Vec::new();
    for tag in value.tag_list() {
        numbers.push(tag.number().into());
        numbers.extend(tag.fingerprint());
    }
    numbers
}

/// Converts tag numbers to tags, and ignores invalid numbers. Fails if there are too many tags.
pub(crate) fn parse(numbers: &[u32]) -> Result<TagList, Error> {
    if numbers.is_empty() {
        return Ok(TagList::default());
    }
    let followers = numbers.iter().skip(1).chain(&[0]);
    let tag = |(number, next): (&u32, &u32)| Some(Tag::new(u16::try_from(*number).ok()?)?.with_fingerprint(*next));
    TagList::from_tags(numbers.iter().zip(followers).filter_map(tag))
        .ok_or_else(|| Error::new(ErrorKind::Invalid, format!("a value has more than {} tags", TagList::LEN_MAX)))
}

/// Changes the response to an older node's get, so that the node does not cache a value with many tags.
#[cold]
pub(crate) fn for_older_requester(response: PeerResponse, role: ReceiverRole) -> PeerResponse {
    match response {
        PeerResponse::Found { value: Some(value), mut meta, lease } if has_many(&value) => {
            // The requester caches the result of a peek even without a lease.
            if matches!(role, ReceiverRole::Before(_) | ReceiverRole::Another) {
                return PeerResponse::NotHeld;
            }
            // Without a lease, a missing load start tells the requester of the hit.
            if let (Some(meta), Some(_)) = (&mut meta, lease) {
                meta.load_start = HybridTime::default();
            }
            PeerResponse::Found { value: Some(value.with_tag_list(TagList::default())), meta, lease: None }
        }
        response => response,
    }
}

/// Tells the writer why an older owner has rejected a put with many tags. Returns other errors unchanged.
pub(crate) fn explain_rejected_put(error: PeerError) -> PeerError {
    match error {
        PeerError::Remote(error) if error.is_invalid() && error.message().starts_with("unknown operation") => {
            let message = format!(
                "the key's owner runs an older version, which allows a value {TAGS_MAX} tags: upgrade that node"
            );
            PeerError::Remote(Error::new(ErrorKind::Invalid, message))
        }
        error => error,
    }
}
