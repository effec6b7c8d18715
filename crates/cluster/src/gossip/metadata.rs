//! [`GossipMetadata`]: what a node tells of itself, as it stands in the gossip: one value, so that it changes as a whole.

use std::{net::SocketAddr, sync::Arc};

use larder_core::{Error, ErrorKind, Member, MemberState};
use serde::{Deserialize, Serialize};

/// Where a node's facts stand in what chitchat keeps for it.
pub(super) const KEY: &str = "facts";

/// The longest facts, in bytes: five texts of some 250 bytes, written with escapes.
const LEN_MAX: usize = 4096;

/// The longest name of a node, in bytes.
const NAME_LEN_MAX: usize = 512;

/// A [`Member`] but for its name, which chitchat keeps. A later version may add fields.
#[derive(Serialize, Deserialize, Debug)]
pub(super) struct GossipMetadata {
    incarnation: u32,
    address: String,
    http: String,
    weight: u32,
    zone: String,
    state: AnnouncedState,
    /// See [`Announcement::Member`]. Earlier versions don't say it.
    #[serde(default)]
    named_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(rename_all = "lowercase")]
enum AnnouncedState {
    Joining,
    Serving,
    Draining,
    /// The node is gone, or is about to be.
    Left,
}

/// What is known of a run of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct GossipId {
    /// Its name.
    pub(super) name: Arc<str>,
    /// When it started, in milliseconds since 1970 by its own clock.
    pub(super) started_ms: u64,
    /// Where it gossips.
    pub(super) gossip_address: SocketAddr,
}

/// The facts as they are told, with what [`Announcement::Member`] has beside the member; `None` for the state is a node that leaves.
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
    let text = serde_json::to_string(&metadata).map_err(|error| invalid(format!("facts can't be told: {error}")))?;
    if me.name.is_empty() || me.name.len() > NAME_LEN_MAX || text.len() > LEN_MAX {
        return Err(invalid(format!(
            "{:?} is too long to gossip: names have 1 to {NAME_LEN_MAX} bytes, and all facts together {LEN_MAX}",
            me.name
        )));
    }
    Ok(text)
}

/// What a node is said to be.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Announcement {
    /// A member, and when it took its name, in milliseconds since 1970: later than any run that it knew to have had the name before. 0: it
    /// knew of no other node then, so that nobody could say whose the name was.
    Member(Member, u64),
    /// Gone, by its own words.
    Left,
    /// Nothing that could be read, or nothing yet.
    Unknown,
}

/// Reads facts. They come from outside: whatever is wrong with them is the sender's loss.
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
    fn missing_name_timestamp_defaults_to_zero() {
        let encoded = encode(&Member::new("a", "a:1"), Some(MemberState::Serving), 7).unwrap();
        let less = encoded.replace(r#","named_ms":7"#, "");
        assert_ne!(less, encoded);
        assert_eq!(decode(&"a".into(), Some(&less)), Announcement::Member(Member::new("a", "a:1"), 0));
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
