//! Property tests that apply random operations to the store and to a naive model, and compare the results.

use std::collections::HashMap;

use proptest::prelude::*;

use super::*;

/// Fewer cases under Miri, which is about a thousand times slower.
const CASES: u32 = if cfg!(miri) { 2 } else { 256 };

/// Large enough that all test keys fit in any one shard.
const CAPACITY_MIN: u64 = 1 << 18;

#[derive(Clone, Debug)]
enum StoreOp {
    Get(u64),
    GetWhen(u64),
    Peek(u64),
    Insert(u64, Option<usize>, Meta),
    InsertNewer(u64, usize, Meta),
    InsertIf(u64, usize, Meta, bool),
    InsertTagged(u64, usize, Meta, Tags),
    GetMany(Vec<u64>),
    Remove(u64),
    RemoveIf(u64, bool),
    RemoveUpTo(u64, Version),
    DropSlot(Slot),
    Hottest(Slot),
    RaiseMark(Mark, HybridTime),
    SetCapacity(u64),
    SweepSome(usize),
    Sweep,
    Clear,
    Wait(u64),
}

fn metas() -> impl Strategy<Value = Meta> {
    let reading = || prop_oneof![(0..40u64).prop_map(|ms| ms << 16), any::<u64>()].prop_map(HybridTime::from_bits);
    let until = || prop_oneof![1..60u64, Just(u64::MAX), any::<u64>()];
    (0..4u16, any::<bool>(), reading(), 0..3u32, reading(), until(), prop_oneof![Just(0), any::<u64>()]).prop_map(
        |(number, hot, version, incarnation, load_start, fresh, stale)| Meta {
            slot: slot(number),
            tier: if hot { Tier::Hot } else { Tier::Main },
            version: Version::new(version, incarnation),
            load_start,
            fresh_until: at(fresh),
            keep_until: at(fresh.saturating_add(stale)),
        },
    )
}

fn tags() -> impl Strategy<Value = Tags> {
    proptest::collection::vec(0..6u16, 0..4).prop_map(|tags| tags.into_iter().filter_map(Tag::new).collect())
}

fn marks() -> impl Strategy<Value = Mark> {
    prop_oneof![Just(Mark::All), (0..6u16).prop_map(|tag| Mark::Tag(Tag::new(tag).unwrap()))]
}

fn ops() -> impl Strategy<Value = StoreOp> {
    let key = || 0..12u64;
    prop_oneof![
        6 => key().prop_map(StoreOp::Get),
        2 => key().prop_map(StoreOp::GetWhen),
        2 => key().prop_map(StoreOp::Peek),
        6 => (key(), proptest::option::weighted(0.8, 0..300usize), metas()).prop_map(|(k, v, m)| StoreOp::Insert(k, v, m)),
        3 => (key(), 0..300usize, metas()).prop_map(|(k, v, m)| StoreOp::InsertNewer(k, v, m)),
        2 => (key(), 0..300usize, metas(), any::<bool>()).prop_map(|(k, v, m, accept)| StoreOp::InsertIf(k, v, m, accept)),
        3 => (key(), 0..300usize, metas(), tags()).prop_map(|(k, v, m, t)| StoreOp::InsertTagged(k, v, m, t)),
        2 => proptest::collection::vec(key(), 0..40).prop_map(StoreOp::GetMany),
        2 => key().prop_map(StoreOp::Remove),
        1 => (key(), any::<bool>()).prop_map(|(k, accept)| StoreOp::RemoveIf(k, accept)),
        2 => (key(), metas()).prop_map(|(k, m)| StoreOp::RemoveUpTo(k, m.version)),
        1 => (0..4u16).prop_map(|number| StoreOp::DropSlot(slot(number))),
        1 => (0..4u16).prop_map(|number| StoreOp::Hottest(slot(number))),
        1 => (marks(), (0..40u64).prop_map(|ms| HybridTime::from_bits(ms << 16))).prop_map(|(m, to)| StoreOp::RaiseMark(m, to)),
        1 => (CAPACITY_MIN..4 * CAPACITY_MIN).prop_map(StoreOp::SetCapacity),
        1 => (1..20usize).prop_map(StoreOp::SweepSome),
        1 => Just(StoreOp::Sweep),
        1 => Just(StoreOp::Clear),
        3 => (0..20u64).prop_map(StoreOp::Wait),
    ]
}

/// A naive model of a store that never needs to evict.
#[derive(Default)]
struct ReferenceStore {
    entries: HashMap<u64, (HitContents, Tags)>,
    marks: HashMap<Mark, HybridTime>,
    now: u64,
}

impl ReferenceStore {
    fn is_live(&self, hit: &HitContents, tags: &Tags) -> bool {
        let is_invalidated = |mark| self.marks.get(&mark).is_some_and(|&reading| hit.meta.load_start <= reading);
        hit.meta.keep_until > at(self.now)
            && !is_invalidated(Mark::All)
            && !tags.iter().any(|tag| is_invalidated(Mark::Tag(tag)))
    }

    fn live_entry(&self, key: u64) -> Option<HitContents> {
        self.entries.get(&key).filter(|(hit, tags)| self.is_live(hit, tags)).map(|(hit, _)| hit.clone())
    }

    fn insert(&mut self, key: u64, value: Option<Value>, meta: Meta, tags: Tags) {
        self.entries.insert(key, (HitContents { value, meta }, tags));
    }

    /// Removes expired and invalidated entries.
    fn sweep(&mut self) {
        let live: Vec<u64> = self.entries.keys().copied().filter(|&key| self.live_entry(key).is_some()).collect();
        self.entries.retain(|key, _| live.contains(key));
    }
}

fn apply_and_compare(op: &StoreOp, store: &MemoryStore, reference: &mut ReferenceStore) {
    let now = at(reference.now);
    match *op {
        StoreOp::Get(number) => assert_eq!(contents(store.get(&key(number), now)), reference.live_entry(number)),
        StoreOp::GetWhen(number) => {
            assert_eq!(contents(store.get_when(&key(number), || now)), reference.live_entry(number));
        }
        StoreOp::Peek(number) => assert_eq!(contents(store.peek(&key(number), now)), reference.live_entry(number)),
        StoreOp::GetMany(ref numbers) => {
            let keys: Vec<_> = numbers.iter().map(|&number| key(number)).collect();
            let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
            let mut next_index = 0;
            store.get_many(&keys, now, |index, hit| {
                assert_eq!((index, contents(hit)), (next_index, reference.live_entry(numbers[next_index])));
                next_index += 1;
            });
            assert_eq!(next_index, numbers.len());
        }
        StoreOp::Insert(number, len, meta) => {
            let value = len.and_then(value);
            assert_eq!(store.insert(&key(number), value.clone(), meta), Inserted::Stored);
            reference.insert(number, value, meta, Tags::NONE);
        }
        StoreOp::InsertNewer(number, len, meta) => {
            let present = reference.live_entry(number);
            let outcome = store.insert_newer(&key(number), value(len), meta, now);
            if present.as_ref().is_none_or(|hit| hit.meta.version < meta.version) {
                assert_eq!(outcome, ConditionalInsert::Stored);
                reference.insert(number, value(len), meta, Tags::NONE);
            } else {
                let ConditionalInsert::Refused(held) = outcome else { panic!("{outcome:?} instead of {present:?}") };
                assert_eq!(contents(held), present);
            }
        }
        StoreOp::InsertIf(number, len, meta, accept) => {
            let present = reference.live_entry(number);
            let outcome = store.insert_if(&key(number), value(len), meta, now, |visited| {
                assert_eq!(contents(visited.cloned()), present);
                accept
            });
            if accept {
                assert_eq!(outcome, ConditionalInsert::Stored);
                reference.insert(number, value(len), meta, Tags::NONE);
            } else {
                let ConditionalInsert::Refused(held) = outcome else { panic!("{outcome:?} although refused") };
                assert_eq!(contents(held), present);
            }
        }
        StoreOp::InsertTagged(number, len, meta, tags) => {
            let tagged = value(len).map(|value| value.with_tags(tags));
            let inserted = store.insert(&key(number), tagged.clone(), meta);
            assert_eq!(inserted, Inserted::Stored);
            let tags = if tagged.is_some() { tags } else { Tags::NONE };
            reference.insert(number, tagged, meta, tags);
        }
        StoreOp::Remove(number) => {
            let live = reference.live_entry(number).is_some();
            let removed = contents(store.remove(&key(number)));
            let expected = reference.entries.remove(&number).map(|(hit, _)| hit);
            // An expired or invalidated entry may already have been reclaimed.
            if live || removed.is_some() {
                assert_eq!(removed, expected);
            }
        }
        StoreOp::RemoveIf(number, accept) => {
            let live = reference.live_entry(number);
            let removed = store.remove_if(&key(number), |hit| {
                assert!(live.is_none() || contents(Some(hit.clone())) == live);
                accept
            });
            assert!(removed == accept || live.is_none());
            if accept {
                reference.entries.remove(&number);
            }
        }
        StoreOp::RemoveUpTo(number, version) => {
            let live = reference.live_entry(number).is_some();
            let removed = store.remove_up_to(&key(number), version);
            let up_to = reference.entries.get(&number).is_some_and(|(hit, _)| hit.meta.version <= version);
            assert!(removed == up_to || !live);
            if up_to {
                reference.entries.remove(&number);
            }
        }
        StoreOp::DropSlot(slot) => {
            store.drop_slots(|other| other == slot);
            reference.entries.retain(|_, (hit, _)| hit.meta.slot != slot);
        }
        StoreOp::Hottest(slot) => {
            let mut visited = HashMap::new();
            let mut from = Hottest::start();
            let mut visit = |key: &[u8], hit: Hit| {
                let number = u64::from_be_bytes(key.try_into().unwrap());
                assert!(visited.insert(number, contents(Some(hit))).is_none(), "{number} twice");
            };
            while store.hottest(&mut from, 5, now, |other| other == slot, &mut visit) {}
            let of_slot = |number: &u64| reference.live_entry(*number).filter(|hit| hit.meta.slot == slot);
            let live = reference.entries.keys().filter_map(|number| Some((*number, Some(of_slot(number)?))));
            assert_eq!(visited, live.collect());
        }
        StoreOp::RaiseMark(mark, to) => {
            let before = reference.marks.get(&mark).copied().unwrap_or_default();
            assert_eq!(store.mark(mark), before);
            if to > before {
                assert_eq!(store.raise_mark(mark, to), Ok(()));
                reference.marks.insert(mark, to);
            } else {
                assert_eq!(store.raise_mark(mark, to), Err(before));
            }
        }
        StoreOp::SetCapacity(bytes) => {
            store.set_capacity(bytes);
            assert_eq!(store.stats().capacity_bytes, bytes);
        }
        StoreOp::SweepSome(items) => {
            let before = store.stats().items();
            let removed = store.sweep(now, items) as u64;
            assert_eq!(store.stats().items(), before - removed);
        }
        StoreOp::Sweep => {
            store.sweep(now, usize::MAX);
            reference.sweep();
            assert_eq!(store.stats().items(), reference.entries.len() as u64);
        }
        StoreOp::Clear => {
            store.clear();
            reference.entries.clear();
            assert_eq!(store.stats().bytes(), 0);
        }
        StoreOp::Wait(nanos) => reference.now += nanos,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: CASES, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_operation_agrees_with_a_naive_reference(
        ops in proptest::collection::vec(ops(), 1..200 / SCALE as usize),
        shards in 1..5usize,
        lru in any::<bool>(),
    ) {
        let policy = if lru { Policy::Lru } else { Policy::S3Fifo };
        let config = StoreConfig { capacity_bytes: CAPACITY_MIN, policy, shards: Some(shards), hash_seed: 9 };
        let store = MemoryStore::new(config);
        let mut reference = ReferenceStore::default();
        for op in ops {
            apply_and_compare(&op, &store, &mut reference);
        }
        store.sweep(at(reference.now), usize::MAX);
        reference.sweep();
        for tier in [Tier::Main, Tier::Hot] {
            let items = reference.entries.values().filter(|(hit, _)| hit.meta.tier == tier).count();
            prop_assert_eq!(store.stats()[tier].items, items as u64);
        }
    }

    #[test]
    fn a_full_shard_under_lru_holds_exactly_the_last_used(
        uses in proptest::collection::vec((0..24u64, any::<bool>()), 1..400 / SCALE as usize),
    ) {
        let store = store(10 * cost(100), Policy::Lru);
        let mut latest: Vec<u64> = Vec::new();
        for (number, read) in uses {
            let held = latest.iter().position(|&other| other == number);
            if read {
                prop_assert_eq!(store.get(&key(number), at(0)).is_some(), held.is_some());
                if held.is_none() {
                    continue;
                }
            } else {
                prop_assert_eq!(store.insert(&key(number), value(100), meta()), Inserted::Stored);
            }
            if let Some(held) = held {
                latest.remove(held);
            }
            latest.push(number);
            if latest.len() > 10 {
                latest.remove(0);
            }
            prop_assert_eq!(store.stats().items(), latest.len() as u64);
        }
        for number in 0..24 {
            prop_assert_eq!(store.peek(&key(number), at(0)).is_some(), latest.contains(&number));
        }
    }

    #[test]
    fn the_budget_is_never_exceeded(inserts in proptest::collection::vec((0..400u64, 0..5_000usize), 1..400 / SCALE as usize)) {
        for policy in [Policy::Lru, Policy::S3Fifo] {
            let store = store(64 << 10, policy);
            for &(number, len) in &inserts {
                let _ = store.insert(&key(number), value(len), meta());
                let stats = store.stats();
                prop_assert!(stats.bytes() <= stats.capacity_bytes);
            }
        }
    }
}
