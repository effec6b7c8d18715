//! Scans a hash, a set or a sorted set.
//!
//! A cursor is a place in the order of the members' checksums. That order is the same on every node, and does not change
//! while members come and go, so a scan returns each member that stays. A collection is ordered by name, though. So the
//! node keeps the order of each running scan, and brings it up to date with the collection's changes for the next page.

use std::hash::BuildHasher;

use bytes::Bytes;
use indexmap::IndexMap;
use larder_core::{
    Version,
    internal::{ItemTree, crc_32, put_item},
};
use parking_lot::Mutex;

use super::{
    Target,
    collection::{Collection, CollectionKind},
    sorted_sets::members_by_score,
};
use crate::{
    glob::ScanArgs,
    wire::{Args, Reply, ReplyError, Result},
};

/// A collection of up to this many members comes in one page, as a small one does in Redis.
const ONE_PAGE_MAX: usize = 512;

/// A page whose order is not kept costs a pass over the whole collection. So whatever `COUNT` says, a page has at least
/// this share of the members, or else [`PAGE_FLOOR_MAX`]. Clients pass a page to Lua's `unpack`, which takes up to 8,000
/// values.
const PAGES_MAX: usize = 64;
const PAGE_FLOOR_MAX: usize = 2_000;

/// The memory for the orders of a node's scans, beside that of the latest one. A scan that ends frees its order.
const KEPT_ORDERS_LEN_MAX: usize = 32 << 20;

const PLACE_LEN: usize = size_of::<u32>();

/// Returns the member that an item's name stands for, if any.
pub(super) type MemberOf = fn(&[u8]) -> Option<&[u8]>;

/// Returns one page of a collection. `words_of` looks a member up for the reply.
pub(super) fn scan<const WORDS: usize>(
    key: &mut Target<'_>,
    (kind, member_of): (CollectionKind, MemberOf),
    args: Args<'_>,
    words_of: impl Fn(&Collection, Bytes) -> Option<[Bytes; WORDS]>,
) -> Result {
    let ScanArgs { cursor, count, glob, type_name: None } = ScanArgs::parse(&args[1..])? else {
        return Err(ReplyError::SYNTAX);
    };
    let (orders, version) = (&key.context.scan_orders, key.draft.version());
    let collection = key.collection(kind)?;
    let (page, next, work) = if collection.len() / kind.items_per_member() <= ONE_PAGE_MAX {
        let mut members = match kind {
            CollectionKind::SortedSet => members_by_score(collection),
            _ => members_of(collection, member_of),
        };
        members.retain(|member| cursor <= crc_32(member).into());
        (members, 0, collection.encoded_len())
    } else {
        let source = OrderSource::of(collection, version, kind);
        let updated = orders.take(args[0]).and_then(|order| order.updated(&source, member_of));
        let work = if updated.is_some() { 0 } else { collection.encoded_len() };
        let order = updated.unwrap_or_else(|| ScanOrder::new(&members_of(collection, member_of), source));
        let (page, next) = order.page_at(cursor, count);
        if next != 0 {
            orders.keep(args[0], order);
        }
        (page, next, work)
    };
    key.charge(work + glob.cost(page.iter().map(Bytes::len).sum()))?;
    let collection = key.collection(kind)?;
    let matching = page.into_iter().filter(|name| glob.matches(name));
    let words = matching.filter_map(|name| words_of(collection, name)).flatten().map(Reply::bulk);
    Ok(Reply::Array(vec![Reply::bulk(next.to_string()), Reply::Array(words.collect())]))
}

fn members_of(collection: &Collection, member_of: MemberOf) -> Vec<Bytes> {
    collection.items().filter_map(|(name, _)| Some(name.slice_ref(member_of(&name)?))).collect()
}

/// The state of a collection that an order reflects.
enum OrderSource {
    Tree(ItemTree, CollectionKind),
    /// A collection that is one buffer, which is known only by its version. It has none while it is being changed.
    Flat(Option<Version>),
}

impl OrderSource {
    fn of(collection: &Collection, version: Option<Version>, kind: CollectionKind) -> Self {
        match collection.tree() {
            Some(tree) => Self::Tree(tree.clone(), kind),
            None => Self::Flat(version.filter(|_| !collection.has_changed_items())),
        }
    }
}

struct ScanOrder {
    /// An item for each member, named by its place and the member.
    members: ItemTree,
    source: OrderSource,
}

impl ScanOrder {
    fn new(members: &[Bytes], source: OrderSource) -> Self {
        let mut placed = Vec::from_iter(members.iter().map(|member| (crc_32(member), &member[..])));
        placed.sort_unstable();
        let (mut items, mut name) = (Vec::new(), Vec::new());
        for (place, member) in placed {
            name.clear();
            name.extend(place.to_be_bytes().iter().chain(member));
            put_item(&mut items, &name, &[]);
        }
        // The members are distinct, so the names ascend.
        Self { members: ItemTree::parse(&items).unwrap_or_default(), source }
    }

    /// Returns `None` if the order has to be made anew.
    fn updated(mut self, source: &OrderSource, member_of: MemberOf) -> Option<Self> {
        match (&self.source, source) {
            (OrderSource::Flat(Some(old)), OrderSource::Flat(Some(new))) if old == new => Some(self),
            (OrderSource::Tree(old, old_kind), OrderSource::Tree(new, kind)) if old_kind == kind => {
                for (name, value) in new.changes_from(old) {
                    let Some(member) = member_of(name) else { continue };
                    self.members.set(&[&crc_32(member).to_be_bytes(), member].concat(), value.map(|_| &[][..]));
                }
                Some(Self { members: self.members, source: OrderSource::Tree(new.clone(), *kind) })
            }
            _ => None,
        }
    }

    /// Returns the members on a page, and the cursor of the next page or 0.
    fn page_at(&self, cursor: u64, count: usize) -> (Vec<Bytes>, u64) {
        let (members, len) = (&self.members, self.members.count());
        let rank_of = |cursor: u64| members.partition_point(&|name| place_of(name) < cursor);
        let start = rank_of(cursor);
        let last = start.saturating_add(count.max((len / PAGES_MAX).min(PAGE_FLOOR_MAX)) - 1).min(len);
        let mut items = Vec::new();
        members.collect(last..last + 1, &mut items);
        // Members with the same checksum share a page.
        let next = items.pop().map_or(u64::MAX, |(name, _)| place_of(&name) + 1);
        let end = rank_of(next);
        members.collect(start..end, &mut items);
        (items.into_iter().map(|(name, _)| name.slice(PLACE_LEN..)).collect(), if end < len { next } else { 0 })
    }

    /// The source counts too, because the order may be all that keeps it.
    fn memory_len(&self) -> usize {
        match &self.source {
            OrderSource::Tree(tree, _) => self.members.encoded_len() + tree.encoded_len(),
            OrderSource::Flat(_) => self.members.encoded_len(),
        }
    }
}

fn place_of(name: &[u8]) -> u64 {
    name.first_chunk().map_or(0, |place| u32::from_be_bytes(*place).into())
}

/// The orders of a node's running scans, the least recently used first.
///
/// They are found by a hash of the key's name. Another key's order is only slower to update, or is made anew.
#[derive(Default)]
pub(super) struct ScanOrders {
    hasher: foldhash::fast::RandomState,
    orders: Mutex<IndexMap<u64, ScanOrder>>,
}

impl ScanOrders {
    fn take(&self, key: &[u8]) -> Option<ScanOrder> {
        self.orders.lock().shift_remove(&self.hasher.hash_one(key))
    }

    fn keep(&self, key: &[u8], order: ScanOrder) {
        let mut orders = self.orders.lock();
        let mut len: usize = orders.values().map(ScanOrder::memory_len).sum();
        while len > KEPT_ORDERS_LEN_MAX
            && let Some((_, oldest)) = orders.shift_remove_index(0)
        {
            len -= oldest.memory_len();
        }
        orders.insert(self.hasher.hash_one(key), order);
    }
}
