//! [`RouteFinder`] asks the members where their cluster ports are, and [`Routes`] assigns the slots to those ports.
//!
//! A member is listed only if it has just answered. So clients are not sent to a node whose port has yet to open, nor
//! to a dead one that is still a member.

use std::{
    fmt,
    ops::RangeInclusive,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use larder_core::{
    Error, Group, Key, Member, View,
    internal::{Draft, EditScope, Editor},
    placement::Slot,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{script::digest, server::Shared};

const EDITOR: &str = "redis-routes";

/// A message to an editor needs a key, which says nothing.
const PLACEHOLDER_KEY: &[u8] = b"~routes~";

/// How long the members' answers are used. After a change, all clients ask at once.
const ROUTES_AGE_MAX: Duration = Duration::from_millis(100);

/// How long to wait for a member. Some clients give up on the table after a second.
const PEER_TIMEOUT: Duration = Duration::from_millis(400);

/// A DNS name has at most this many bytes.
const HOST_LEN_MAX: usize = 253;

/// Where cluster clients reach a node.
#[derive(Clone, Debug)]
pub struct AnnouncedAddress {
    pub(super) host: String,
    pub(super) port: u16,
}

impl AnnouncedAddress {
    /// Parses `host:port`. An IPv6 address may be in brackets.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let host = host.trim_matches(['[', ']']);
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte);
        let is_host = (1..=HOST_LEN_MAX).contains(&host.len()) && host.bytes().all(is_allowed);
        is_host.then_some(Self { host: host.into(), port: port.parse().ok()? })
    }
}

/// As in Redis, an IPv6 address gets no brackets.
impl fmt::Display for AnnouncedAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

#[derive(Default)]
pub(crate) struct RouteFinder {
    /// `None` until this node's port opens. The server is weak, because its node keeps this editor.
    own_port: Mutex<Option<(AnnouncedAddress, Weak<Shared>)>>,
    /// Locked while the members are asked, so that concurrent clients share the answers.
    latest: tokio::sync::Mutex<Option<Arc<Routes>>>,
}

impl RouteFinder {
    pub(crate) fn announce(server: &Arc<Shared>, address: AnnouncedAddress) {
        *server.routes.own_port.lock() = Some((address, Arc::downgrade(server)));
    }

    /// `group` is that of database 0.
    pub(crate) async fn routes(&self, group: &Group) -> Arc<Routes> {
        let mut latest = self.latest.lock().await;
        let view = group.node().view();
        if let Some(routes) = &*latest
            && routes.view.number() == view.number()
            && routes.found_at.elapsed() < ROUTES_AGE_MAX
        {
            return routes.clone();
        }
        let own_name = group.node().name();
        let others = view.members().iter().filter(|member| member.takes_keys() && member.name != *own_name);
        let answers = join_all(Vec::from_iter(others.map(|member| ask(group, &view, member)))).await;
        let own = self.own_port.lock().clone().map(|(address, _)| ListedNode::new(own_name, address));
        let mut nodes = Vec::from_iter(answers.into_iter().flatten().chain(own));
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        latest.insert(Arc::new(Routes { view, nodes, found_at: Instant::now() })).clone()
    }
}

async fn ask(group: &Group, view: &View, member: &Member) -> Option<ListedNode> {
    let peer = view.peer(&member.name)?;
    if peer.unreached_for().is_some() {
        // Clients must not wait for it, but no other request may ever find out that it is back.
        let peer = peer.clone();
        tokio::spawn(async move { peer.check_health().await });
        return None;
    }
    let message = (Key::copy_from(PLACEHOLDER_KEY).ok()?, Bytes::new());
    match group.edits().call_editor_at((peer, EDITOR), message, PEER_TIMEOUT).await {
        Ok(answer) => {
            let (digest, address) = answer.split_first_chunk()?;
            let address = AnnouncedAddress::parse(str::from_utf8(address).ok()?)?;
            let has_same_view = u64::from_be_bytes(*digest) == view.digest();
            Some(ListedNode { has_same_view, ..ListedNode::new(&member.name, address) })
        }
        Err(error) => {
            tracing::debug!(%error, member = %member.name, "cluster clients are not sent to a member that doesn't answer");
            None
        }
    }
}

impl Editor for RouteFinder {
    fn name(&self) -> &'static str {
        EDITOR
    }

    fn scope(&self, _: &[u8]) -> Result<EditScope, Error> {
        Ok(EditScope::Node)
    }

    /// Returns the digest of this node's view and then its address, or nothing if its port is not open.
    fn apply(&self, _: &[u8], _: &mut [Draft]) -> Result<Bytes, Error> {
        let Some((address, server)) = self.own_port.lock().clone() else { return Ok(Bytes::new()) };
        let Some(server) = server.upgrade() else { return Ok(Bytes::new()) };
        Ok([&server.node.view().digest().to_be_bytes()[..], address.to_string().as_bytes()].concat().into())
    }
}

/// A node as cluster clients know it.
pub(super) struct ListedNode {
    pub(super) name: Arc<str>,
    /// Forty hexadecimal digits. They change with the address, because some clients keep their connections by ID.
    pub(super) id: String,
    pub(super) address: AnnouncedAddress,
    pub(super) has_same_view: bool,
}

impl ListedNode {
    fn new(name: &Arc<str>, address: AnnouncedAddress) -> Self {
        Self { name: name.clone(), id: digest(format!("{name} {address}").as_bytes()), address, has_same_view: true }
    }
}

/// Consecutive slots of one node.
pub(super) struct SlotRun {
    pub(super) slots: RangeInclusive<u16>,
    /// An index into [`Routes::nodes`].
    pub(super) node: usize,
}

pub(crate) struct Routes {
    view: Arc<View>,
    /// This node, and the other owners that have answered, sorted by name.
    pub(super) nodes: Vec<ListedNode>,
    found_at: Instant,
}

impl Routes {
    pub(super) fn node(&self, name: &str) -> Option<&ListedNode> {
        self.index_of(name).map(|index| &self.nodes[index])
    }

    /// Returns a member that owns keys, but that clients are not sent to.
    pub(crate) fn unlisted_owner(&self) -> Option<&Member> {
        self.view.members().iter().find(|member| member.takes_keys() && self.index_of(&member.name).is_none())
    }

    /// Returns all slots in order. Clients refuse a table with gaps, so the slots of an unlisted owner go to their
    /// stand-ins. Those forward the commands, and become the owners if it has died.
    pub(super) fn slot_runs(&self) -> Vec<SlotRun> {
        let index_of = |member: Option<&Member>| self.index_of(&member?.name);
        let mut runs = Vec::<SlotRun>::new();
        for slot in Slot::all() {
            let owner = index_of(self.view.owner(slot, &[]));
            let node = owner.or_else(|| index_of(self.view.stand_in(slot, &[]))).unwrap_or(0);
            match runs.last_mut() {
                Some(run) if run.node == node => run.slots = *run.slots.start()..=slot.number(),
                _ => runs.push(SlotRun { slots: slot.number()..=slot.number(), node }),
            }
        }
        runs
    }

    fn index_of(&self, name: &str) -> Option<usize> {
        self.nodes.binary_search_by(|node| (*node.name).cmp(name)).ok()
    }
}
