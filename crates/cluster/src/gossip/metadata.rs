//! The metadata that a node gossips about itself. It is encoded as a single value, so that updates are atomic.

use std::{net::SocketAddr, sync::Arc};

use larder_core::{Error, ErrorKind, Member, MemberState};
use serde::{Deserialize, Serialize};

/// The key of the metadata in a node's chitchat state.
pub(super) const KEY: &str = "facts";

/// The maximum size of encoded metadata in bytes. Fits five strings of about 250 bytes, with escapes.
const LEN_MAX: usize = 4096;

/// The maximum length of a node name in bytes.
const NAME_LEN_MAX: usize = 512;

/// The wire format of a [`Member`], without its name, which is part of the chitchat ID. Later versions may add fields.
#[derive(Serialize, Deserialize, Debug)]
pub(super) struct GossipMetadata {
    incarnation: u32,
    address: String,
    http: String,
    weight: u32,
    zone: String,
    state: AnnouncedState,
    /// When the node took its name; see [`Announcement::Member`].
    named_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(rename_all = "lowercase")]
enum AnnouncedState {
    Joining,
    Serving,
    Draining,
    /// The node has left or is leaving.
    Left,
}

/// Identifies one run of a node in gossip. A restarted node has a new ID.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct GossipId {
    pub(super) name: Arc<str>,
    /// The start time in Unix milliseconds, by the node's own clock.
    pub(super) started_ms: u64,
    pub(super) gossip_address: SocketAddr,
}

/// Encodes this node's metadata. A `state` of `None` announces that the node is leaving. See [`Announcement::Member`]
/// for `named_ms`.
pub(super) fn encode(me: &Member, state: Option<MemberState>, named_ms: u64) -> Result<String, Error> {
    let metadata = GossipMetadata {
        incarnation: me.incarnation,
        address: me.address.to_string(),
        http: me.http.to_string(),
        weight: me.weight,
        zone: me.zone.to_string(),
        state: match state {
            Some(MemberState::Joining) => AnnouncedState::Joining,
            Some(MemberState::Serving) => AnnouncedState::Serving,
            Some(MemberState::Draining) => AnnouncedState::Draining,
            None => AnnouncedState::Left,
        },
        named_ms,
    };
    let invalid = |message: String| Error::new(ErrorKind::Invalid, message);
    let text = serde_json::to_string(&metadata)
        .map_err(|error| invalid(format!("can't encode the node's metadata: {error}")))?;
    if me.name.is_empty() || me.name.len() > NAME_LEN_MAX || text.len() > LEN_MAX {
        return Err(invalid(format!(
            "{:?} is too long to gossip: a name must be 1 to {NAME_LEN_MAX} bytes, and the metadata at most {LEN_MAX}",
            me.name
        )));
    }
    Ok(text)
}

/// The status that a node has announced.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Announcement {
    /// The node is a member. The number is when it took its name, in Unix milliseconds. If two nodes have the same
    /// name, the later time wins. The number is 0 if the node had no peers to ask whether the name was in use.
    Member(Member, u64),
    /// The node announced that it left.
    Left,
    /// The node's metadata is missing or invalid.
    Unknown,
}

/// Decodes a peer's metadata. Invalid input is treated as missing, so it affects only its sender.
pub(super) fn decode(name: &Arc<str>, text: Option<&str>) -> Announcement {
    let Some(text) = text else { return Announcement::Unknown };
    if name.is_empty() || name.len() > NAME_LEN_MAX || text.len() > LEN_MAX {
        return Announcement::Unknown;
    }
    let Ok(metadata) = serde_json::from_str::<GossipMetadata>(text) else { return Announcement::Unknown };
    let state = match metadata.state {
        AnnouncedState::Joining => MemberState::Joining,
        AnnouncedState::Serving => MemberState::Serving,
        AnnouncedState::Draining => MemberState::Draining,
        AnnouncedState::Left => return Announcement::Left,
    };
    let member = Member {
        name: name.clone(),
        incarnation: metadata.incarnation,
        address: metadata.address.into(),
        http: metadata.http.into(),
        weight: metadata.weight,
        zone: metadata.zone.into(),
        state,
    };
    Announcement::Member(member, metadata.named_ms)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text() -> impl Strategy<Value = Arc<str>> {
        "\\PC{0,80}".prop_map(Arc::from)
    }

    proptest! {
        #[test]
        fn metadata_round_trips(
            (name, address, http, zone) in ("\\PC{1,80}", text(), text(), text()),
            incarnation: u32,
            weight: u32,
            named_ms: u64,
            state in prop_oneof![Just(MemberState::Joining), Just(MemberState::Serving), Just(MemberState::Draining)],
        ) {
            let member = Member { name: name.into(), incarnation, address, http, weight, zone, state };
            let encoded = encode(&member, Some(state), named_ms).unwrap();
            prop_assert_eq!(decode(&member.name, Some(&encoded)), Announcement::Member(member.clone(), named_ms));
            prop_assert_eq!(decode(&member.name, Some(&encode(&member, None, named_ms).unwrap())), Announcement::Left);
        }

        #[test]
        fn arbitrary_text_decodes_as_unknown(input: String) {
            prop_assert_eq!(decode(&"a".into(), Some(&input)), Announcement::Unknown);
        }
    }

    #[test]
    fn unknown_fields_are_ignored_but_unknown_states_are_not_members() {
        let encoded = encode(&Member::new("a", "a:1"), Some(MemberState::Serving), 0).unwrap();
        let more = encoded.replacen('{', r#"{"colour":"blue","#, 1);
        assert_eq!(decode(&"a".into(), Some(&more)), decode(&"a".into(), Some(&encoded)));
        assert_eq!(decode(&"a".into(), Some(&encoded.replace("serving", "pondering"))), Announcement::Unknown);
    }

    #[test]
    fn oversized_metadata_is_neither_encoded_nor_decoded() {
        let long: Arc<str> = "x".repeat(LEN_MAX).into();
        assert!(encode(&Member { zone: long.clone(), ..Member::new("a", "a:1") }, None, 0).unwrap_err().is_invalid());
        assert!(encode(&Member::new(long, "a:1"), None, 0).is_err());
        assert!(encode(&Member::new("", "a:1"), None, 0).is_err());
        let encoded = encode(&Member::new("a", "a:1"), Some(MemberState::Serving), 0).unwrap();
        let long = format!("{encoded}{}", " ".repeat(LEN_MAX));
        assert_eq!(decode(&"a".into(), Some(&long)), Announcement::Unknown);
        assert_eq!(decode(&"".into(), Some(&encoded)), Announcement::Unknown);
    }
}
