//! [`Scripts`] finds a script's source by its digest.
//!
//! Behind a load balancer, a client's `SCRIPT LOAD` and its `EVALSHA` may reach different nodes. So a loaded script
//! also goes to its *keeper*, the node that owns the digest as a key, and other nodes fetch it from the keeper. These
//! messages are sent as edits that change no value, so scripts don't appear among a database's keys.

use std::{collections::HashSet, mem, time::Duration};

use bytes::Bytes;
use futures_util::future::try_join_all;
use indexmap::IndexMap;
use larder_core::{
    Error, ErrorKind, Group, Key,
    edit::{Draft, Editor},
};
use parking_lot::RwLock;
use ring::digest::SHA1_FOR_LEGACY_USE_ONLY;

use super::{sandbox::MeterLimits, warm::with_sandbox};
use crate::wire::Result;

/// How many scripts a node keeps. The oldest goes first, and its client loads it again.
const SCRIPTS_MAX: usize = 1_000;

/// The size limit of a script. It travels with each of its calls.
const SOURCE_LEN_MAX: usize = 64 << 10;

/// How long to wait for a keeper. Some clients give up after a second.
const KEEPER_TIMEOUT: Duration = Duration::from_millis(500);

/// The first byte of a message to a keeper. A source follows `LOAD`, and a digest the others.
const LOAD: u8 = b'+';
const FIND: u8 = b'?';
const FORGET: u8 = b'-';

#[derive(Default)]
pub(crate) struct Scripts(RwLock<KeptScripts>);

#[derive(Default)]
struct KeptScripts {
    by_digest: IndexMap<Vec<u8>, Bytes>,
    /// Spares `EVAL` the digest, which takes longer than a short script runs.
    sources: HashSet<Bytes, foldhash::fast::RandomState>,
}

impl KeptScripts {
    fn forget(&mut self, index: Option<usize>) {
        if let Some((_, source)) = index.and_then(|index| self.by_digest.shift_remove_index(index)) {
            self.sources.remove(&source);
        }
    }
}

impl Scripts {
    /// Keeps a script on this node and, if it is new here or `is_explicit`, at its keeper. Returns its digest.
    pub(crate) async fn load(&self, source: &[u8], is_explicit: bool, group: Option<&Group>) -> Result<String> {
        if source.len() > SOURCE_LEN_MAX {
            return Err(format!("ERR the script is too long: the limit is {SOURCE_LEN_MAX} bytes").into());
        }
        let digest = digest(source);
        if is_explicit || self.get(digest.as_bytes()).is_none() {
            with_sandbox(MeterLimits::for_edit(Duration::ZERO), |sandbox| sandbox.compile(source).map(drop))?;
            self.insert(source);
            if let Err(error) = self.ask_keeper(group, digest.as_bytes(), LOAD, source).await {
                tracing::debug!(%error, "a script is loaded on this node only");
            }
        }
        Ok(digest)
    }

    /// Returns this node's copy of `source`, if it keeps one.
    pub(crate) fn kept(&self, source: &[u8]) -> Option<Bytes> {
        self.0.read().sources.get(source).cloned()
    }

    /// Returns `None` also if the keeper is unreachable, since the client then sends the source.
    pub(crate) async fn find(&self, wanted: &[u8], group: Option<&Group>) -> Option<Bytes> {
        let wanted = wanted.to_ascii_lowercase();
        if let Some(source) = self.get(&wanted) {
            return Some(source);
        }
        let source = self.ask_keeper(group, &wanted, FIND, &wanted).await.ok();
        source.filter(|source| digest(source).as_bytes() == wanted).inspect(|source| self.insert(source))
    }

    /// Forgets this node's scripts, here and at their keepers.
    pub(crate) async fn flush(&self, group: Option<&Group>) -> Result<()> {
        let scripts = mem::take(&mut *self.0.write()).by_digest;
        let calls: Vec<_> = scripts.keys().map(|digest| self.ask_keeper(group, digest, FORGET, digest)).collect();
        try_join_all(calls).await.map(drop)
    }

    async fn ask_keeper(&self, group: Option<&Group>, digest: &[u8], verb: u8, body: &[u8]) -> Result<Bytes> {
        let Some(group) = group else { return Ok(Bytes::new()) };
        Ok(group.edit(&Key::copy_from(digest)?, self.name(), [&[verb], body].concat().into(), KEEPER_TIMEOUT).await?)
    }

    pub(crate) fn get(&self, digest: &[u8]) -> Option<Bytes> {
        self.0.read().by_digest.get(digest).cloned()
    }

    fn insert(&self, source: &[u8]) {
        let (digest, mut scripts) = (digest(source), self.0.write());
        let source = Bytes::copy_from_slice(source);
        scripts.sources.replace(source.clone());
        if let Some(other) = scripts.by_digest.insert(digest.into(), source.clone()).filter(|other| *other != source) {
            scripts.sources.remove(&other);
        }
        if scripts.by_digest.len() > SCRIPTS_MAX {
            scripts.forget(Some(0));
        }
    }
}

impl Editor for Scripts {
    fn name(&self) -> &'static str {
        "redis-scripts"
    }

    fn apply(&self, message: &[u8], _: &mut Draft) -> std::result::Result<Bytes, Error> {
        match message {
            [FIND, digest @ ..] => return Ok(self.get(digest).unwrap_or_default()),
            [LOAD, source @ ..] if source.len() <= SOURCE_LEN_MAX => self.insert(source),
            [FORGET, digest @ ..] => {
                let mut scripts = self.0.write();
                let index = scripts.by_digest.get_index_of(digest);
                scripts.forget(index);
            }
            _ => return Err(Error::new(ErrorKind::Invalid, "the message about a script is malformed")),
        }
        Ok(Bytes::new())
    }
}

pub(crate) fn digest(source: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(ring::digest::digest(&SHA1_FOR_LEGACY_USE_ONLY, source).as_ref())
}
