//! Conversions between core types and peer protocol messages.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use larder_core::{
    Error, ErrorKind, Member, MemberState, Members, NodeIdentity, Reuse, Value, Version,
    internal::Refusal,
    peer::{Condition, PeerMeta, PeerResponse, ReceiverRole},
    trace::{TraceContext, TraceHeaders},
    version::HybridTime,
};

use super::tags;
use crate::grpc::{
    limits::{ERROR_CAUSE_LEN_MAX, ERROR_TEXT_LEN_MAX},
    proto::{self, Frame, answer::Outcome, condition::When},
};

/// The version of the protocol between nodes. They exchange it when they connect. Raise it once in each release that
/// changes the protocol.
const PROTOCOL_VERSION: u32 = 4;

/// The lowest version with which this build forms a cluster: that of Larder 0.2.0, whose peers know every call.
const LOWEST_PROTOCOL_VERSION: u32 = 3;

/// Returns a frame that contains only this node's timestamp and view digest.
pub(crate) fn empty_frame(identity: &NodeIdentity) -> Frame {
    Frame { clock: identity.reading().to_bits(), view: identity.view_digest(), ..Frame::default() }
}

/// Returns the handshake frame that opens an exchange.
pub(crate) fn hello_frame(identity: &NodeIdentity) -> Frame {
    let hello = proto::Hello {
        name: identity.name().to_string(),
        incarnation: identity.incarnation(),
        wall_ms: identity.wall_ms(),
        http: identity.http().to_string(),
        cluster: identity.cluster().to_owned(),
        protocol_version: PROTOCOL_VERSION,
        lowest_protocol_version: LOWEST_PROTOCOL_VERSION,
    };
    Frame { hello: Some(hello), ..empty_frame(identity) }
}

/// Validates the peer's handshake and records its HTTP address. Rejects a different cluster name, an incompatible
/// protocol version or excessive clock skew (V2).
pub(crate) fn check_hello<'a>(identity: &NodeIdentity, first: &'a Frame) -> Result<&'a proto::Hello, Error> {
    let Some(hello) = &first.hello else {
        return Err(Error::new(ErrorKind::Invalid, "the first frame of an exchange must carry a hello"));
    };
    let (theirs, ours) = (hello.cluster.as_str(), identity.cluster());
    // An empty cluster name is accepted, so that a running cluster can be given a name one node at a time.
    if theirs != ours && !theirs.is_empty() && !ours.is_empty() {
        let message = format!(
            "one node is in cluster \"{theirs:.256}\", the other in {ours:?}: check cluster.name and the members' addresses"
        );
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    check_protocol_version(hello)?;
    identity.check_peer_clock(&hello.name, hello.wall_ms, HybridTime::from_bits(first.clock))?;
    check_frame(identity, first)?;
    identity.set_peer_http(&hello.name, &hello.http);
    Ok(hello)
}

fn check_protocol_version(hello: &proto::Hello) -> Result<(), Error> {
    let is_too_old =
        hello.protocol_version < LOWEST_PROTOCOL_VERSION || super::previous_release::is_older_with_same_version(hello);
    let message = if is_too_old {
        format!(
            "node \"{:.256}\" is too old to share a cluster with this release: upgrade all nodes to Larder 0.2.0 \
             first, one release at a time",
            hello.name
        )
    } else if PROTOCOL_VERSION < hello.lowest_protocol_version {
        format!(
            "the nodes have the protocol versions {} and {PROTOCOL_VERSION}, which are too far apart: upgrade one \
             release at a time",
            hello.protocol_version
        )
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Invalid, message))
}

/// Checks that the peer is the expected member. Its address may have been reassigned to another node, possibly in
/// another cluster.
pub(crate) fn check_member(first: &Frame, member: &Member) -> Result<(), String> {
    let Some(hello) = &first.hello else { return Ok(()) };
    let (name, Member { name: expected, address, incarnation, .. }) = (&hello.name, member);
    // If members are named after their addresses, the expected node name is unknown.
    if **name != **expected && expected != address {
        return Err(format!("reached node {name:?} instead of {expected:?}: check the address of {expected:?}"));
    }
    // Some membership sources do not track incarnations.
    if *incarnation != 0 && hello.incarnation != *incarnation {
        return Err(format!(
            "node {name:?} has an unexpected incarnation: it has just restarted, or belongs to another cluster"
        ));
    }
    Ok(())
}

/// Validates a frame's timestamp and advances the local clock. Returns `false` if the node must refresh its membership
/// before it handles the frame's requests (W1).
pub(crate) fn check_frame(identity: &NodeIdentity, frame: &Frame) -> Result<bool, Error> {
    check_frame_header(identity, frame.clock, frame.view)
}

/// Like [`check_frame`], but takes the frame's timestamp and view digest directly.
pub(crate) fn check_frame_header(identity: &NodeIdentity, clock: u64, view: u64) -> Result<bool, Error> {
    identity.observe(HybridTime::from_bits(clock))?;
    Ok(identity.observe_view(view))
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn encode_get(role: ReceiverRole, value_len_max: usize) -> proto::Get {
    let asked_as = match role {
        ReceiverRole::Owner => proto::ReceiverRole::Owner,
        ReceiverRole::StandIn => proto::ReceiverRole::StandIn,
        ReceiverRole::OwnerByStandIn => proto::ReceiverRole::OwnerByStandIn,
        ReceiverRole::Another | ReceiverRole::Before(_) => proto::ReceiverRole::Another,
    };
    proto::Get { asked_as: asked_as.into(), value_len_max: value_len_max as u64 }
}

/// Converts a remaining TTL to milliseconds. Rounds up, because zero would mark the value as stale.
pub(crate) fn millis_ceil(left: Duration) -> u64 {
    u64::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// Returns `None` if the role is unknown to this version.
pub(crate) fn parse_role(get: &proto::Get) -> Option<ReceiverRole> {
    Some(match proto::ReceiverRole::try_from(get.asked_as).ok()? {
        proto::ReceiverRole::Owner => ReceiverRole::Owner,
        proto::ReceiverRole::StandIn => ReceiverRole::StandIn,
        proto::ReceiverRole::OwnerByStandIn => ReceiverRole::OwnerByStandIn,
        proto::ReceiverRole::Another => ReceiverRole::Another,
    })
}

pub(crate) fn encode_version(version: Version) -> proto::Version {
    proto::Version { reading: version.reading().to_bits(), incarnation: version.incarnation() }
}

pub(crate) fn parse_version(version: proto::Version) -> Version {
    Version::new(HybridTime::from_bits(version.reading), version.incarnation)
}

pub(crate) fn encode_condition(condition: Condition) -> Option<proto::Condition> {
    let when = match condition {
        Condition::Always => return None,
        Condition::IfVersion(expected) => When::IfVersion(encode_version(expected)),
        Condition::IfAbsent => When::IfAbsent(true),
    };
    Some(proto::Condition { when: Some(when) })
}

/// Returns `None` for an unknown condition. The caller must reject the write rather than apply it unconditionally.
pub(crate) fn parse_condition(condition: Option<proto::Condition>) -> Option<Condition> {
    Some(match condition {
        None => Condition::Always,
        Some(condition) => match condition.when? {
            When::IfVersion(version) => Condition::IfVersion(parse_version(version)),
            When::IfAbsent(true) => Condition::IfAbsent,
            When::IfAbsent(false) => Condition::Always,
        },
    })
}

/// Converts the response to a get. A chunked value must already be reassembled.
pub(crate) fn parse_found(found: proto::Found) -> PeerResponse {
    let meta = found.version.map(|version| PeerMeta {
        version: parse_version(version),
        age: Duration::from_millis(found.age_ms),
        load_start: HybridTime::from_bits(found.load_start),
        ttl_left: found.ttl_left_ms.map(Duration::from_millis),
    });
    let lease = found.lease_ms.map(Duration::from_millis);
    let mut value = found.value.map(|bytes| parse_value(bytes, found.content_type));
    if !found.tags.is_empty() || found.reuse.is_some() || !found.header_lines.is_empty() {
        let reuse = parse_reuse(found.reuse);
        value = value.map(|value| value.with_reuse(reuse).with_header_lines(&found.header_lines));
        // No node caches a value that comes without its version.
        let Ok(tags) = tags::parse(&found.tags) else { return PeerResponse::Found { value, meta: None, lease: None } };
        value = value.map(|value| value.with_tag_list(tags));
    }
    PeerResponse::Found { value, meta, lease }
}

/// Builds a value, setting the media type unless it is empty.
pub(crate) fn parse_value(bytes: Bytes, content_type: String) -> Value {
    let value = Value::new(bytes);
    if content_type.is_empty() { value } else { value.with_content_type(content_type) }
}

/// Encodes the origin's caching directives, or returns `None` if the value has none.
pub(crate) fn encode_reuse(value: &Value) -> Option<proto::Reuse> {
    let reuse = value.reuse();
    (reuse != Reuse::default()).then(|| proto::Reuse {
        no_store: reuse.no_store,
        clients_keep_ms: reuse.clients_keep.map(millis),
        stale_while_revalidate_ms: reuse.stale_while_revalidate.map(millis),
        stale_if_error_ms: reuse.stale_if_error.map(millis),
    })
}

pub(crate) fn parse_reuse(reuse: Option<proto::Reuse>) -> Reuse {
    let reuse = reuse.unwrap_or_default();
    Reuse {
        no_store: reuse.no_store,
        clients_keep: reuse.clients_keep_ms.map(Duration::from_millis),
        stale_while_revalidate: reuse.stale_while_revalidate_ms.map(Duration::from_millis),
        stale_if_error: reuse.stale_if_error_ms.map(Duration::from_millis),
    }
}

/// Returns the error for a value that exceeds the requester's size limit.
pub(crate) fn too_large(value_len_max: usize) -> Error {
    let message = format!("the value is longer than the {value_len_max} bytes that the group's max_value allows");
    Error::new(ErrorKind::TooLarge, message)
}

pub(crate) fn encode_error(error: &Error) -> Outcome {
    Outcome::Failed(proto::Failed {
        slug: error.kind().slug().to_owned(),
        message: truncate_message(error.message(), ERROR_TEXT_LEN_MAX),
        retry_after_ms: error.retry_after().map(millis),
        causes: error.causes().map(|cause| truncate_message(&cause.to_string(), ERROR_CAUSE_LEN_MAX)).collect(),
        refusal: Refusal::of(error).map_or("", Refusal::slug).to_owned(),
        is_refused: error.is_refused(),
    })
}

/// Truncates an error message, which may come from an origin, to `len_max` bytes.
fn truncate_message(text: &str, len_max: usize) -> String {
    if text.len() <= len_max {
        return text.to_owned();
    }
    let end = (0..=len_max - '…'.len_utf8()).rfind(|&end| text.is_char_boundary(end)).unwrap_or(0);
    format!("{}…", &text[..end])
}

/// Converts an error response. Unknown error kinds are treated as origin errors.
pub(crate) fn parse_error(failed: proto::Failed) -> Error {
    let kind = ErrorKind::from_slug(&failed.slug).unwrap_or(ErrorKind::Origin);
    let error = match refusal_in(&failed) {
        Some(refusal) => refusal.error(kind, failed.message),
        None => Error::new(kind, failed.message),
    };
    let error = error.with_remote_causes(failed.causes).with_origin_refusal(failed.is_refused);
    match failed.retry_after_ms {
        Some(after) => error.with_retry_after(Duration::from_millis(after)),
        None => error,
    }
}

pub(crate) fn refusal_in(failed: &proto::Failed) -> Option<Refusal> {
    Refusal::from_slug(&failed.refusal)
}

pub(crate) fn encode_written(new: Option<Version>) -> Outcome {
    Outcome::Written(proto::Written { version: new.map(encode_version) })
}

pub(crate) fn parse_written(written: proto::Written) -> Option<Version> {
    written.version.map(parse_version)
}

pub(crate) fn not_held() -> Outcome {
    Outcome::NotHeld(proto::NotHeld {})
}

pub(crate) fn encode_state(state: MemberState) -> proto::MemberState {
    match state {
        MemberState::Serving => proto::MemberState::Serving,
        MemberState::Joining => proto::MemberState::Joining,
        MemberState::Draining => proto::MemberState::Draining,
    }
}

pub(crate) fn parse_state(state: proto::MemberState) -> MemberState {
    match state {
        proto::MemberState::Serving => MemberState::Serving,
        proto::MemberState::Joining => MemberState::Joining,
        proto::MemberState::Draining => MemberState::Draining,
    }
}

pub(crate) fn not_owner(members: &Members, to: Option<Arc<str>>) -> Outcome {
    let members = members.iter().map(|member| proto::Member {
        name: member.name.to_string(),
        incarnation: member.incarnation,
        address: member.address.to_string(),
        http: member.http.to_string(),
        weight: member.weight,
        zone: member.zone.to_string(),
        state: encode_state(member.state).into(),
    });
    let to = to.map(|to| to.to_string()).unwrap_or_default();
    Outcome::NotOwner(proto::NotOwner { members: members.collect(), to })
}

/// Converts a `NotOwner` response, which carries the peer's view and an optional redirect.
pub(crate) fn parse_not_owner(not_owner: proto::NotOwner) -> Result<PeerResponse, Error> {
    let members = not_owner.members.into_iter().map(|member| Member {
        state: parse_state(member.state()),
        name: member.name.into(),
        incarnation: member.incarnation,
        address: member.address.into(),
        http: member.http.into(),
        weight: member.weight,
        zone: member.zone.into(),
    });
    let to = (!not_owner.to.is_empty()).then(|| not_owner.to.into());
    Ok(PeerResponse::NotOwner { members: Members::new(members)?, to })
}

/// Encodes the sender's span. The flags and the state follow the two IDs only if they are needed.
pub(crate) fn encode_trace(trace: Option<TraceHeaders>) -> Bytes {
    let Some(trace) = trace else { return Bytes::new() };
    let context = trace.context();
    let mut bytes = [&context.trace_id().to_be_bytes()[..], &context.span_id().to_be_bytes()].concat();
    if !context.is_sampled() || trace.state().is_some() {
        bytes.push(context.is_sampled().into());
        bytes.extend(trace.state().unwrap_or_default().bytes());
    }
    bytes.into()
}

/// Returns `None` for a malformed context too, because a request should not fail over its trace.
pub(crate) fn parse_trace(bytes: &[u8]) -> Option<TraceHeaders> {
    let (trace_id, rest) = bytes.split_first_chunk()?;
    let (span_id, rest) = rest.split_first_chunk()?;
    let (is_sampled, state) = rest.split_first().map_or((true, rest), |(flags, state)| (flags & 1 == 1, state));
    let context = TraceContext::new(u128::from_be_bytes(*trace_id), u64::from_be_bytes(*span_id), is_sampled)?;
    Some(TraceHeaders::new(context, state))
}
