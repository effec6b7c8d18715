//! What the core says, as the peer protocol has it, and back.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use larder_core::{
    Error, ErrorKind, Member, MemberState, Members, NodeIdentity, Reuse, Value, Version,
    peer::{Condition, PeerMeta, PeerResponse, ReceiverRole},
    store::{Tag, Tags},
    version::HybridTime,
};

use super::{
    limits::ERROR_TEXT_LEN_MAX,
    proto::{self, Frame, answer::Outcome, condition::When},
};

/// A frame that says nothing yet but what every frame does.
pub(super) fn empty_frame(standing: &NodeIdentity) -> Frame {
    Frame { clock: standing.reading().to_bits(), view: standing.view_digest(), ..Frame::default() }
}

/// The first frame.
pub(super) fn hello_frame(standing: &NodeIdentity) -> Frame {
    let hello = proto::Hello {
        name: standing.name().to_string(),
        incarnation: standing.incarnation(),
        wall_ms: standing.wall_ms(),
        http: standing.http().to_string(),
        cluster: standing.cluster().to_owned(),
    };
    Frame { hello: Some(hello), ..empty_frame(standing) }
}

/// Judges the other's first frame (rule V2), and takes down what it says of itself.
pub(super) fn check_hello<'a>(standing: &NodeIdentity, first: &'a Frame) -> Result<&'a proto::Hello, Error> {
    let Some(hello) = &first.hello else {
        return Err(Error::new(ErrorKind::Invalid, "the first frame of an exchange must carry a hello"));
    };
    let (theirs, ours) = (hello.cluster.as_str(), standing.cluster());
    // Nodes without a name pass, so that a running cluster can be named node by node.
    if theirs != ours && !theirs.is_empty() && !ours.is_empty() {
        let message = format!(
            "one node is of cluster \"{theirs:.256}\", the other of {ours:?}: check cluster.name and the members' addresses"
        );
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    standing.check_wall(hello.wall_ms)?;
    check_frame(standing, first)?;
    standing.set_peer_http(&hello.name, &hello.http);
    Ok(hello)
}

/// Judges whether the other is who should be there: an address may have gone to another node, of another cluster even.
pub(super) fn check_member(first: &Frame, member: &Member) -> Result<(), String> {
    let Some(hello) = &first.hello else { return Ok(()) };
    let (name, Member { name: expected, address, incarnation, .. }) = (&hello.name, member);
    // Where members are named by their addresses, nobody knows who should be there.
    if **name != **expected && expected != address {
        return Err(format!("node {name:?} is there, and not {expected:?}: is the address of {expected:?} right?"));
    }
    // Not every list of members knows incarnations.
    if *incarnation != 0 && hello.incarnation != *incarnation {
        return Err(format!(
            "a node {name:?} is there, but not the one that is a member: it has just started, or is of another cluster"
        ));
    }
    Ok(())
}

/// Judges what every frame says. Whether what it asks can be judged: else the sender's view is to be met first (rule W1).
pub(super) fn check_frame(standing: &NodeIdentity, frame: &Frame) -> Result<bool, Error> {
    check_frame_header(standing, frame.clock, frame.view)
}

/// The same, of a frame's clock reading and view.
pub(super) fn check_frame_header(standing: &NodeIdentity, clock: u64, view: u64) -> Result<bool, Error> {
    standing.observe(HybridTime::from_bits(clock))?;
    Ok(standing.observe_view(view))
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn encode_get(role: ReceiverRole, value_len_max: usize) -> proto::Get {
    let (asked_as, term) = match role {
        ReceiverRole::Owner => (proto::AskedAs::Owner, None),
        ReceiverRole::StandIn => (proto::AskedAs::StandIn, None),
        ReceiverRole::OwnerViaStandIn => (proto::AskedAs::OwnerByStandIn, None),
        ReceiverRole::PreviousOwner(term) => (proto::AskedAs::Before, Some(encode_version(term))),
        ReceiverRole::CacheOnly => (proto::AskedAs::Another, None),
    };
    proto::Get { asked_as: asked_as.into(), value_len_max: value_len_max as u64, term }
}

/// What is left of a ttl, rounded up: only of a stale value nothing is.
pub(super) fn millis_ceil(left: Duration) -> u64 {
    u64::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// `None`: a part that only a newer node knows, or one without what goes with it.
pub(super) fn parse_role(get: &proto::Get) -> Option<ReceiverRole> {
    Some(match proto::AskedAs::try_from(get.asked_as).ok()? {
        proto::AskedAs::Owner => ReceiverRole::Owner,
        proto::AskedAs::StandIn => ReceiverRole::StandIn,
        proto::AskedAs::OwnerByStandIn => ReceiverRole::OwnerViaStandIn,
        proto::AskedAs::Before => ReceiverRole::PreviousOwner(parse_version(get.term?)),
        proto::AskedAs::Another => ReceiverRole::CacheOnly,
    })
}

pub(super) fn encode_version(version: Version) -> proto::Version {
    proto::Version { reading: version.reading().to_bits(), incarnation: version.incarnation() }
}

pub(super) fn parse_version(version: proto::Version) -> Version {
    Version::new(HybridTime::from_bits(version.reading), version.incarnation)
}

pub(super) fn encode_condition(condition: Condition) -> Option<proto::Condition> {
    let when = match condition {
        Condition::Always => return None,
        Condition::IfVersion(expected) => When::IfVersion(encode_version(expected)),
        Condition::IfAbsent => When::IfAbsent(true),
    };
    Some(proto::Condition { when: Some(when) })
}

/// `None`: a condition that only a newer node knows. A write must not be done as if it had none.
pub(super) fn parse_condition(condition: Option<proto::Condition>) -> Option<Condition> {
    Some(match condition {
        None => Condition::Always,
        Some(condition) => match condition.when? {
            When::IfVersion(version) => Condition::IfVersion(parse_version(version)),
            When::IfAbsent(true) => Condition::IfAbsent,
            When::IfAbsent(false) => Condition::Always,
        },
    })
}

/// What an answer to a get says. Its value must be whole.
pub(super) fn parse_found(found: proto::Found) -> PeerResponse {
    let meta = found.version.map(|version| PeerMeta {
        version: parse_version(version),
        age: Duration::from_millis(found.age_ms),
        load_start: HybridTime::from_bits(found.load_start),
        ttl_left: found.ttl_left_ms.map(Duration::from_millis),
    });
    let lease = found.lease_ms.map(Duration::from_millis);
    let value = found.value.map(|bytes| parse_value(bytes, found.content_type));
    let value = if found.tags.is_empty() { value } else { value.map(|value| value.with_tags(parse_tags(&found.tags))) };
    let value =
        if found.reuse.is_none() { value } else { value.map(|value| value.with_reuse(parse_reuse(found.reuse))) };
    PeerResponse::Found { value, meta, lease }
}

/// A value with the media type that came with it, if one did.
pub(super) fn parse_value(bytes: Bytes, content_type: String) -> Value {
    let value = Value::new(bytes);
    if content_type.is_empty() { value } else { value.with_content_type(content_type) }
}

/// What an origin allows of a value; `None`: nothing of its own.
pub(super) fn encode_reuse(value: &Value) -> Option<proto::Reuse> {
    let reuse = value.reuse();
    (reuse != Reuse::default()).then(|| proto::Reuse {
        no_store: reuse.no_store,
        clients_keep_ms: reuse.clients_keep.map(millis),
        stale_while_revalidate_ms: reuse.stale_while_revalidate.map(millis),
        stale_if_error_ms: reuse.stale_if_error.map(millis),
    })
}

pub(super) fn parse_reuse(reuse: Option<proto::Reuse>) -> Reuse {
    let reuse = reuse.unwrap_or_default();
    Reuse {
        no_store: reuse.no_store,
        clients_keep: reuse.clients_keep_ms.map(Duration::from_millis),
        stale_while_revalidate: reuse.stale_while_revalidate_ms.map(Duration::from_millis),
        stale_if_error: reuse.stale_if_error_ms.map(Duration::from_millis),
    }
}

/// The numbers of tags.
pub(super) fn encode_tags(tags: Tags) -> Vec<u32> {
    tags.iter().map(|tag| u32::from(tag.number())).collect()
}

/// The tags of these numbers. Those that none has are passed over, and those beyond the most that a value bears.
pub(super) fn parse_tags(numbers: &[u32]) -> Tags {
    numbers.iter().filter_map(|number| Tag::new(u16::try_from(*number).ok()?)).collect()
}

/// The error of a value that is longer than the asker takes.
pub(super) fn too_large(value_len_max: usize) -> Error {
    let message = format!("the value is longer than the {value_len_max} bytes that the group allows");
    Error::new(ErrorKind::TooLarge, message)
}

pub(super) fn encode_error(error: &Error) -> Outcome {
    Outcome::Failed(proto::Failed {
        slug: error.kind().slug().to_owned(),
        message: truncate_message(error.message()),
        retry_after_ms: error.retry_after().map(millis),
    })
}

/// A text of an error, which an origin may have written, and of [`ERROR_TEXT_LEN_MAX`] bytes at most.
fn truncate_message(text: &str) -> String {
    if text.len() <= ERROR_TEXT_LEN_MAX {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(ERROR_TEXT_LEN_MAX - '…'.len_utf8())])
}

/// An error of a kind that only a newer node knows counts as the origin's.
pub(super) fn parse_error(failed: proto::Failed) -> Error {
    let kind = ErrorKind::from_slug(&failed.slug).unwrap_or(ErrorKind::Origin);
    let error = Error::new(kind, failed.message);
    match failed.retry_after_ms {
        Some(after) => error.with_retry_after(Duration::from_millis(after)),
        None => error,
    }
}

pub(super) fn encode_written(new: Option<Version>) -> Outcome {
    Outcome::Written(proto::Written { version: new.map(encode_version) })
}

pub(super) fn parse_written(written: proto::Written) -> Option<Version> {
    written.version.map(parse_version)
}

pub(super) fn not_held() -> Outcome {
    Outcome::NotHeld(proto::NotHeld {})
}

pub(super) fn not_owner(members: &Members, to: Option<Arc<str>>) -> Outcome {
    let state = |state| match state {
        MemberState::Serving => proto::MemberState::Serving,
        MemberState::Joining => proto::MemberState::Joining,
        MemberState::Draining => proto::MemberState::Draining,
    };
    let members = members.iter().map(|member| proto::Member {
        name: member.name.to_string(),
        incarnation: member.incarnation,
        address: member.address.to_string(),
        http: member.http.to_string(),
        weight: member.weight,
        zone: member.zone.to_string(),
        state: state(member.state).into(),
    });
    let to = to.map(|to| to.to_string()).unwrap_or_default();
    Outcome::NotOwner(proto::NotOwner { members: members.collect(), to })
}

/// The members as the other node sees them, and who may answer.
pub(super) fn parse_not_owner(not_owner: proto::NotOwner) -> Result<PeerResponse, Error> {
    let members = not_owner.members.into_iter().map(|member| Member {
        state: match member.state() {
            proto::MemberState::Serving => MemberState::Serving,
            proto::MemberState::Joining => MemberState::Joining,
            proto::MemberState::Draining => MemberState::Draining,
        },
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
