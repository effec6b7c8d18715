//! [`Bulletin`]: what each call between two relays begins with, and each reply too.
//!
//! Both are a sequence of requests in RESP. After its bulletin, a call has its messages, each with its group first. The
//! reply has the numbers of their receivers.

use std::{str::FromStr, sync::Arc, time::Duration};

use crate::wire::{Args, encode_request};

/// What a node says about itself to one peer. Its times count from its own start.
#[derive(Clone)]
pub(super) struct Bulletin {
    pub(super) name: Arc<str>,
    pub(super) incarnation: u32,
    pub(super) sent_at: Duration,
    /// Whether it has clients, or messages that it has yet to send.
    pub(super) may_publish: bool,
    /// When it has last had a message that may not have reached this peer.
    pub(super) lost_at: Option<Duration>,
}

impl Bulletin {
    pub(super) fn encode(&self) -> Vec<u8> {
        let words = [
            self.name.to_string(),
            self.incarnation.to_string(),
            self.sent_at.as_nanos().to_string(),
            self.may_publish.to_string(),
            self.lost_at.map(|at| at.as_nanos().to_string()).unwrap_or_default(),
        ];
        let mut encoded = Vec::new();
        encode_request(&mut encoded, &words.each_ref().map(String::as_bytes), &[]);
        encoded
    }

    /// Ignores further words, so that a later release can add some.
    pub(super) fn parse(words: Args<'_>) -> Option<Self> {
        let [name, incarnation, sent_at, may_publish, lost_at, ..] = words else { return None };
        Some(Self {
            name: str::from_utf8(name).ok()?.into(),
            incarnation: parse_word(incarnation)?,
            sent_at: Duration::from_nanos(parse_word(sent_at)?),
            may_publish: parse_word(may_publish)?,
            lost_at: if lost_at.is_empty() { None } else { Some(Duration::from_nanos(parse_word(lost_at)?)) },
        })
    }
}

pub(super) fn parse_word<T: FromStr>(word: &[u8]) -> Option<T> {
    str::from_utf8(word).ok()?.parse().ok()
}
