//! A [`View`] is a member list with its owner table. It is immutable, and a node replaces it atomically (W1).

use std::sync::{Arc, OnceLock};

use tokio::sync::Mutex;

use super::peer::Peer;
use crate::{
    Error, ErrorKind, Key, Member, MemberState, Members,
    placement::{GroupcacheRing, Placement, Slot, SlotSet, SlotTable},
    support::spawn_blocking,
};

/// The algorithm that assigns keys to members.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Ring {
    /// Keys map to slots, which are assigned by capped weighted rendezvous hashing.
    #[default]
    Slots,
    /// golang/groupcache's hash ring, for clusters with Go nodes. Members are identified by address.
    Groupcache,
}

/// The node that should serve a key.
pub(crate) enum KeyRoute {
    /// This node.
    Local,
    /// The given peer.
    Remote(Arc<Peer>),
    /// No member owns any keys.
    NoOwner,
}

/// A snapshot of the cluster: its members, the owner of each key, and links to the peers.
pub struct View {
    members: Members,
    me: Option<usize>,
    /// Whether another node or incarnation is listed under this node's name.
    has_duplicate_name: bool,
    peers: Box<[Option<Arc<Peer>>]>,
    /// The indexes of the members that own keys, in placement order.
    owner_indexes: Box<[usize]>,
    placement: Placement,
    own_slots: OnceLock<SlotSet>,
    digest: u64,
    number: u64,
    /// Held while a stand-in table is computed, so that concurrent callers wait without occupying a thread each.
    stand_in_lock: Mutex<()>,
}

impl View {
    /// Builds the view for the node `name` in its current run, `incarnation`. If the list has a different run under
    /// that name, that process counts as a peer and this node as a non-member.
    pub(crate) fn new(
        members: Members,
        (name, incarnation): (&str, u32),
        ring: Ring,
        number: u64,
        mut link: impl FnMut(&Member) -> Result<Arc<Peer>, Error>,
    ) -> Result<Self, Error> {
        let me = members.position_of_run(name, incarnation);
        let has_duplicate_name = me.is_none() && members.position(name).is_some();
        let mut peers = Vec::with_capacity(members.len());
        for (index, member) in members.iter().enumerate() {
            peers.push(if Some(index) == me { None } else { Some(link(member)?) });
        }
        let owner_indexes: Box<[usize]> = (0..members.len()).filter(|index| members[*index].takes_keys()).collect();
        let owners = || owner_indexes.iter().map(|index| &members[*index]);
        let placement = match ring {
            Ring::Slots => {
                let named: Vec<(&str, u32)> = owners().map(|member| (&*member.name, member.weight)).collect();
                Placement::Slots(SlotTable::new(&named))
            }
            Ring::Groupcache => {
                let urls: Vec<&str> = owners().map(|member| &*member.address).collect();
                Placement::Groupcache(GroupcacheRing::new(&urls))
            }
        };
        let digest = digest(&members, ring);
        let stand_in_lock = Mutex::default();
        Ok(Self {
            members,
            me,
            has_duplicate_name,
            peers: peers.into(),
            owner_indexes,
            placement,
            own_slots: OnceLock::new(),
            digest,
            number,
            stand_in_lock,
        })
    }

    /// Returns all members, sorted by name.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the links to all other members.
    #[doc(hidden)]
    pub fn peers(&self) -> impl Iterator<Item = &Arc<Peer>> {
        self.peers.iter().flatten()
    }

    pub(crate) fn peer_names(&self) -> Vec<Arc<str>> {
        self.peers().map(|peer| peer.member().name.clone()).collect()
    }

    pub(crate) fn has_peers(&self) -> bool {
        self.peers().next().is_some()
    }

    /// Returns whether a member has this name.
    pub(crate) fn lists(&self, name: &str) -> bool {
        self.members().position(name).is_some()
    }

    /// Returns the member with this name, which may be this node.
    pub(crate) fn member(&self, name: &str) -> Option<&Member> {
        self.members.position(name).map(|index| &self.members[index])
    }

    /// Returns whether this view has the name of `member` with exactly the same incarnation.
    pub(crate) fn lists_same_run(&self, member: &Member) -> bool {
        self.member(&member.name).is_some_and(|listed| listed.incarnation == member.incarnation)
    }

    /// Returns whether any member owns keys.
    pub(crate) fn has_owners(&self) -> bool {
        !self.owner_indexes.is_empty()
    }

    /// Returns the link to the peer with the given name.
    #[must_use]
    #[doc(hidden)]
    pub fn peer(&self, name: &str) -> Option<&Arc<Peer>> {
        self.peers[self.members.position(name)?].as_ref()
    }

    /// Returns a hash of the member list that is stable across machines and releases.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the view's local sequence number, starting at 0.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns whether this node is a member.
    pub(crate) fn contains_self(&self) -> bool {
        self.me.is_some()
    }

    /// Returns this node's entry in the member list.
    pub(crate) fn me(&self) -> Option<&Member> {
        self.me.map(|me| &self.members[me])
    }

    /// Returns whether another node or incarnation is listed under this node's name, and so receives the messages sent
    /// to that name.
    pub(crate) fn has_duplicate_name(&self) -> bool {
        self.has_duplicate_name
    }

    /// Returns whether this node is a member in the serving state, so that it can own keys.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.me.is_some_and(|me| self.members[me].state == MemberState::Serving)
    }

    /// Returns whether this node owns the key.
    #[inline]
    #[must_use]
    pub fn is_mine(&self, slot: Slot, key: &[u8]) -> bool {
        self.me.is_some() && self.member_index(self.placement.owner(slot, key)) == self.me
    }

    /// Returns the slots that this node owns.
    pub(crate) fn own_slots(&self) -> &SlotSet {
        self.own_slots.get_or_init(|| Slot::all().filter(|slot| self.is_mine(*slot, &[])).collect())
    }

    /// Returns the key's owner.
    #[must_use]
    pub fn owner(&self, slot: Slot, key: &[u8]) -> Option<&Member> {
        self.member_index(self.placement.owner(slot, key)).map(|index| &self.members[index])
    }

    /// Returns the member that serves the key while its owner is unreachable.
    #[must_use]
    pub fn stand_in(&self, slot: Slot, key: &[u8]) -> Option<&Member> {
        self.member_index(self.placement.stand_in(slot, key)).map(|index| &self.members[index])
    }

    pub(crate) fn route_to_owner(&self, slot: Slot, key: &[u8]) -> KeyRoute {
        self.route(self.placement.owner(slot, key))
    }

    /// Returns the route to the key's stand-in.
    ///
    /// Each owner's stand-in table is computed on first use, on a blocking thread: with a thousand members it takes as
    /// long as building the view.
    pub(crate) async fn route_to_stand_in(self: &Arc<Self>, slot: Slot, key: &Key) -> KeyRoute {
        if !self.placement.knows_stand_in(slot) {
            let _guard = self.stand_in_lock.lock().await;
            if !self.placement.knows_stand_in(slot) {
                let view = self.clone();
                // Ignore a failure here; the call below would fail the same way and surface it.
                let _computed = spawn_blocking(move || view.placement.stand_in(slot, &[])).await;
            }
        }
        self.route(self.placement.stand_in(slot, key.as_bytes()))
    }

    /// Returns whether keys are placed by slot. The groupcache ring has no slots.
    #[must_use]
    pub fn has_slots(&self) -> bool {
        matches!(self.placement, Placement::Slots(_))
    }

    /// Returns the number of slots owned by the member at `index` in [`members`](Self::members).
    #[must_use]
    pub fn slot_count(&self, index: usize) -> usize {
        let Placement::Slots(table) = &self.placement else { return 0 };
        let owner = self.owner_indexes.iter().position(|owner| *owner == index);
        owner.map_or(0, |owner| table.slots_of(owner).len())
    }

    /// Returns the number of slots that this node owns.
    #[must_use]
    pub fn owned_slot_count(&self) -> usize {
        self.me.map_or(0, |me| self.slot_count(me))
    }

    #[inline]
    fn member_index(&self, position: Option<usize>) -> Option<usize> {
        position.map(|position| self.owner_indexes[position])
    }

    fn route(&self, position: Option<usize>) -> KeyRoute {
        match self.member_index(position) {
            None => KeyRoute::NoOwner,
            Some(index) => self.peers[index].clone().map_or(KeyRoute::Local, KeyRoute::Remote),
        }
    }
}

/// Returns the CRC-64 of the ring type and the member fields that all nodes must agree on. Strings are length-prefixed.
fn digest(members: &Members, ring: Ring) -> u64 {
    let mut digest = crate::support::CRC_64.digest();
    digest.update(&[ring as u8]);
    for member in members.iter() {
        for text in [&member.name, &member.address] {
            digest.update(&(text.len() as u64).to_le_bytes());
            digest.update(text.as_bytes());
        }
        digest.update(&member.incarnation.to_le_bytes());
        digest.update(&member.weight.to_le_bytes());
        digest.update(&[member.state as u8]);
    }
    digest.finalize()
}

pub(crate) fn no_owner_error() -> Error {
    Error::new(ErrorKind::OwnerUnreachable, "no member takes keys: check the member list and the weights")
}
