//! Gives every node every script.
//!
//! Behind a load balancer, a client's `SCRIPT LOAD` and its `EVALSHA` may reach different nodes, and some libraries load
//! their scripts only once. So a new script goes to all peers, a starting node fetches theirs, and a node that still
//! lacks one asks for it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{
    StreamExt,
    future::{join_all, try_join_all},
    stream::FuturesUnordered,
};
use larder_core::{
    Error, ErrorKind, Group, Key, Peer,
    internal::{Draft, EditScope, Editor},
};
use tokio::time::{Instant, sleep};

use super::{KeptScript, Scripts, digest, sandbox::MeterLimits, warm::with_sandbox};
use crate::wire::Result;

const EDITOR: &str = "redis-scripts";

/// The size limit of a script. It travels with each of its calls.
const SOURCE_LEN_MAX: usize = 64 << 10;

const DIGEST_LEN: usize = 40;

/// How long to wait for a peer. Some clients give up after a second.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a starting node tries to get the scripts of all peers, and how often.
const FETCH_TIME_MAX: Duration = Duration::from_secs(60);
const FETCH_PAUSE: Duration = Duration::from_millis(250);

/// The edits of a node's scripts need a key, which says nothing.
const PLACEHOLDER_KEY: &[u8] = b"~scripts~";

/// The first byte of a message. A source follows `LOAD`, and a digest follows `FIND`. Without a digest, `FIND` asks for
/// the digests of all scripts.
const LOAD: u8 = b'+';
const FIND: u8 = b'?';
const FORGET: u8 = b'-';

impl Scripts {
    /// Checks a script, and keeps it on all nodes.
    pub(crate) async fn load(&self, source: &[u8], group: Option<&Group>) -> Result<KeptScript> {
        if source.len() > SOURCE_LEN_MAX {
            return Err(format!("ERR the script is too long: the limit is {SOURCE_LEN_MAX} bytes").into());
        }
        with_sandbox(MeterLimits::for_edit(Duration::ZERO), |sandbox| sandbox.compile(source).map(drop))?;
        let script = self.insert(source);
        let peers = ScriptPeer::reachable(group);
        let sent = join_all(Vec::from_iter(peers.iter().map(|peer| peer.ask(LOAD, source)))).await;
        for error in sent.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "a peer has not got a script, and will ask for it");
        }
        Ok(script)
    }

    /// Returns `None` also if only an unreachable peer has the script, since the client then sends the source.
    pub(crate) async fn find(&self, wanted: &[u8], group: Option<&Group>) -> Option<KeptScript> {
        let wanted = Some(wanted.to_ascii_lowercase()).filter(|wanted| wanted.len() == DIGEST_LEN)?;
        if let Some(script) = self.by_digest(&wanted) {
            return Some(script);
        }
        let peers = ScriptPeer::reachable(group);
        let mut fetches = FuturesUnordered::from_iter(peers.iter().map(|peer| self.fetch(peer, &wanted)));
        loop {
            if let Ok(Some(script)) = fetches.next().await? {
                return Some(script);
            }
        }
    }

    /// Forgets all scripts on all nodes. Fails if one is unreachable, because its scripts would spread again.
    pub(crate) async fn flush(&self, group: Option<&Group>) -> Result<()> {
        let peers = ScriptPeer::all(group);
        // Without a quorum, those peers may be only a minority.
        if let Some(group) = group {
            group.node().check_quorum()?;
        }
        self.clear();
        try_join_all(Vec::from_iter(peers.iter().map(|peer| peer.ask(FORGET, b"")))).await.map(drop)
    }

    /// Fetches the scripts of all peers, for a node that has just started. `group` may not be open yet.
    pub(crate) async fn fetch_all(&self, group: impl Fn() -> Option<Group>) {
        let started_at = Instant::now();
        while started_at.elapsed() < FETCH_TIME_MAX {
            let group = group();
            // Peers send new scripts only to a node that owns keys.
            let gets_new_scripts = group.as_ref().is_some_and(|group| group.node().view().is_serving());
            let peers = ScriptPeer::all(group.as_ref());
            let fetched = join_all(Vec::from_iter(peers.iter().map(|peer| self.fetch_all_of(peer)))).await;
            if gets_new_scripts && fetched.iter().all(Result::is_ok) {
                return;
            }
            sleep(FETCH_PAUSE).await;
        }
        tracing::debug!("this node may lack some scripts, and will ask for them when they are called");
    }

    async fn fetch_all_of(&self, peer: &ScriptPeer<'_>) -> Result<()> {
        for digest in peer.ask(FIND, b"").await?.chunks(DIGEST_LEN) {
            if self.by_digest(digest).is_none() {
                self.fetch(peer, digest).await?;
            }
        }
        Ok(())
    }

    async fn fetch(&self, peer: &ScriptPeer<'_>, wanted: &[u8]) -> Result<Option<KeptScript>> {
        let source = peer.ask(FIND, wanted).await?;
        Ok((digest(&source).as_bytes() == wanted).then(|| self.insert(&source)))
    }
}

struct ScriptPeer<'a> {
    group: &'a Group,
    peer: Arc<Peer>,
}

impl<'a> ScriptPeer<'a> {
    fn all(group: Option<&'a Group>) -> Vec<Self> {
        let Some(group) = group else { return Vec::new() };
        let view = group.node().view();
        let owners = view.members().iter().filter(|member| member.takes_keys());
        owners.filter_map(|member| Some(Self { group, peer: view.peer(&member.name)?.clone() })).collect()
    }

    fn reachable(group: Option<&'a Group>) -> Vec<Self> {
        Self::all(group).into_iter().filter(|it| it.peer.unreached_for().is_none()).collect()
    }

    async fn ask(&self, verb: u8, body: &[u8]) -> Result<Bytes> {
        let message = (Key::copy_from(PLACEHOLDER_KEY)?, [&[verb], body].concat().into());
        Ok(self.group.edits().call_editor_at((&self.peer, EDITOR), message, PEER_TIMEOUT).await?)
    }
}

impl Editor for Scripts {
    fn name(&self) -> &'static str {
        EDITOR
    }

    fn scope(&self, _: &[u8]) -> std::result::Result<EditScope, Error> {
        Ok(EditScope::Node)
    }

    fn apply(&self, message: &[u8], _: &mut [Draft]) -> std::result::Result<Bytes, Error> {
        match message {
            [FIND] => return Ok(self.digests().concat().into()),
            [FIND, digest @ ..] => return Ok(self.by_digest(digest).map(|script| script.source).unwrap_or_default()),
            [LOAD, source @ ..] if source.len() <= SOURCE_LEN_MAX => drop(self.insert(source)),
            [FORGET] => self.clear(),
            _ => return Err(Error::new(ErrorKind::Invalid, "the message about a script is malformed")),
        }
        Ok(Bytes::from_static(b"done"))
    }
}
