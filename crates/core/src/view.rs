//! [`View`]: the agreed member list with its owner table. Immutable; a node swaps one for the next in one step (rule W1).

use std::sync::Arc;

use tokio::{sync::Mutex, task::spawn_blocking};

use crate::{
    Error, ErrorKind, Key, Member, MemberState, Members,
    link::Peer,
    placement::{GroupcacheRing, Placement, Slot, SlotTable},
};

/// Which function of the members places the keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Ring {
    /// Slots, by capped weighted rendezvous hashing.
    #[default]
    Slots,
    /// golang/groupcache's own ring, for clusters with Go nodes. Members are known by their addresses.
    Groupcache,
}

/// Who answers for a key.
pub(crate) enum KeyRoute {
    /// This node.
    Local,
    /// Another one.
    Remote(Arc<Peer>),
    /// Nobody: no member takes keys.
    NoOwner,
}

/// The agreed member list, who owns what, and the links to the others.
pub struct View {
    members: Members,
    me: Option<usize>,
    /// Another run of this node, or another node, has its name.
    has_duplicate_name: bool,
    peers: Box<[Option<Arc<Peer>>]>,
    /// The members that take keys, in the order in which the placement knows them.
    owner_indexes: Box<[usize]>,
    placement: Placement,
    digest: u64,
    number: u64,
    /// Held while it is worked out who stands in for a member, so that those who ask meanwhile wait and take no thread.
    stand_in_lock: Mutex<()>,
}

impl View {
    /// As this run of the node of this name has it. Where another has the name, that one is a member like any other, and this
    /// node is none.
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
            digest,
            number,
            stand_in_lock,
        })
    }

    /// All members, sorted by name.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// The links to the other members.
    pub fn peers(&self) -> impl Iterator<Item = &Arc<Peer>> {
        self.peers.iter().flatten()
    }

    /// The link to another member.
    #[must_use]
    pub fn peer(&self, name: &str) -> Option<&Arc<Peer>> {
        self.peers[self.members.position(name)?].as_ref()
    }

    /// The same for equal members, on every machine and version.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// How many views this node had before.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether this node is a member.
    pub(crate) fn contains_self(&self) -> bool {
        self.me.is_some()
    }

    /// This node as a member.
    pub(crate) fn me(&self) -> Option<&Member> {
        self.me.map(|me| &self.members[me])
    }

    /// Whether the member of this node's name is another run or another node: what is said to that one does not reach this node.
    pub(crate) fn has_duplicate_name(&self) -> bool {
        self.has_duplicate_name
    }

    /// Whether this node is a serving member, so that it may own keys and answer for them.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.me.is_some_and(|me| self.members[me].state == MemberState::Serving)
    }

    /// Whether this node owns the key.
    #[inline]
    #[must_use]
    pub fn is_mine(&self, slot: Slot, key: &[u8]) -> bool {
        self.me.is_some() && self.member_index(self.placement.owner(slot, key)) == self.me
    }

    /// Who owns the key.
    #[must_use]
    pub fn owner(&self, slot: Slot, key: &[u8]) -> Option<&Member> {
        self.member_index(self.placement.owner(slot, key)).map(|index| &self.members[index])
    }

    /// Who answers for the key while its owner can't be reached.
    #[must_use]
    pub fn stand_in(&self, slot: Slot, key: &[u8]) -> Option<&Member> {
        self.member_index(self.placement.stand_in(slot, key)).map(|index| &self.members[index])
    }

    pub(crate) fn route_to_owner(&self, slot: Slot, key: &[u8]) -> KeyRoute {
        self.route(self.placement.owner(slot, key))
    }

    /// Who answers for the key while its owner can't be reached. What has to be worked out for that, once for each owner, is
    /// worked out where it holds up nobody who is served: with a thousand members it takes as long as the view itself did.
    pub(crate) async fn route_to_stand_in(self: &Arc<Self>, slot: Slot, key: &Key) -> KeyRoute {
        if !self.placement.knows_stand_in(slot) {
            let _guard = self.stand_in_lock.lock().await;
            if !self.placement.knows_stand_in(slot) {
                let view = self.clone();
                // If this failed, what follows would fail in the same way, and be heard of there.
                let _computed = spawn_blocking(move || view.placement.stand_in(slot, &[])).await;
            }
        }
        self.route(self.placement.stand_in(slot, key.as_bytes()))
    }

    /// Whether keys are placed by slots; golang/groupcache's ring has none.
    #[must_use]
    pub fn has_slots(&self) -> bool {
        matches!(self.placement, Placement::Slots(_))
    }

    /// How many slots the member at this place of [`members`](Self::members) owns.
    #[must_use]
    pub fn slot_count(&self, index: usize) -> usize {
        let Placement::Slots(table) = &self.placement else { return 0 };
        let owner = self.owner_indexes.iter().position(|owner| *owner == index);
        owner.map_or(0, |owner| table.slots_of(owner).len())
    }

    /// How many slots this node owns.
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

/// CRC-64 of what nodes must agree on about each member, each text with its length before it.
fn digest(members: &Members, ring: Ring) -> u64 {
    const CRC: crc::Crc<u64> = crc::Crc::<u64>::new(&crc::CRC_64_XZ);
    let mut digest = CRC.digest();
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
