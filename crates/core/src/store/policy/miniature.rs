//! [`Miniature`]: an eviction policy that runs on sizes instead of entries, to simulate a store of another capacity.
//!
//! It takes the same decisions as [`S3Fifo`](super::s3_fifo::S3Fifo) or [`Lru`](super::lru::Lru), whose queues are
//! threaded through real entries. A test compares its hits with those of a real store.

use std::collections::VecDeque;

use self::MiniatureQueueId::{Active, Inactive, Main, Small};
use super::{
    EvictionWork,
    ghosts::{EvictedFrom, Ghost},
    history::EvictionHistory,
    puts::{DEACTIVATIONS_MAX, Turnover},
    s3_fifo::{READMISSIONS_MAX, READS_TO_PROMOTE},
};
use crate::{
    Moment,
    store::{Policy, entry::HEAT_MAX, hash::Locator},
};

/// How many outdated items the queues may hold beyond one per resident, so that tiny queues are rarely compacted.
const OUTDATED_SLACK: usize = 64;

/// One simulated store. The caller numbers the keys densely.
pub(in crate::store) struct Miniature {
    policy: Policy,
    limit: u64,
    /// Indexed by the key's number.
    residents: Vec<Option<Resident>>,
    items: usize,
    /// Indexed by [`MiniatureQueueId`]. LRU uses only the main queue.
    queues: [MiniatureQueue; 4],
    next_ticket: u32,
    history: EvictionHistory,
    turnover: Turnover,
}

/// The two queues of S3-FIFO, and the two [for put values](super::puts).
#[derive(Clone, Copy, PartialEq, Eq)]
enum MiniatureQueueId {
    Small,
    Main,
    Inactive,
    Active,
}

#[derive(Default)]
struct MiniatureQueue {
    /// Key numbers with their tickets, oldest first. An item is outdated unless its key's resident has that ticket.
    items: VecDeque<(u32, u32)>,
    residents: usize,
    bytes: u64,
}

#[derive(Clone, Copy)]
struct Resident {
    fresh_until: Moment,
    locator: Locator,
    cost: u32,
    ticket: u32,
    /// The [`Turnover`] at the last use of a put value.
    stamp: u32,
    heat: u8,
    readmissions: u8,
    queue: MiniatureQueueId,
}

impl Miniature {
    pub(in crate::store) fn new(policy: Policy, limit: u64) -> Self {
        Self {
            policy,
            limit,
            residents: Vec::new(),
            items: 0,
            queues: Default::default(),
            next_ticket: 0,
            history: EvictionHistory::default(),
            turnover: Turnover::default(),
        }
    }

    pub(in crate::store) const fn items(&self) -> usize {
        self.items
    }

    /// Changes the capacity. The next insert evicts any excess.
    pub(in crate::store) const fn set_limit(&mut self, limit: u64) {
        self.limit = limit;
    }

    /// Returns when the key's value becomes stale, or `None` if the key is not cached.
    pub(in crate::store) fn fresh_until(&self, number: u32) -> Option<Moment> {
        self.residents.get(number as usize)?.as_ref().map(|resident| resident.fresh_until)
    }

    /// Records a hit, and returns whether a further one would change nothing.
    pub(in crate::store) fn read(&mut self, number: u32) -> bool {
        let Some(Some(resident)) = self.residents.get_mut(number as usize) else { return false };
        resident.heat = (resident.heat + 1).min(HEAT_MAX as u8);
        let is_saturated = u32::from(resident.heat) == HEAT_MAX;
        if self.policy == Policy::Lru
            && let Some(resident) = self.remove_resident(number)
        {
            self.push(number, resident);
        }
        is_saturated
    }

    /// Inserts or replaces a key, and calls `evicted` with each key that makes room for it.
    pub(in crate::store) fn insert(
        &mut self,
        number: u32,
        locator: Locator,
        (cost, fresh_until, is_put): (u32, Moment, bool),
        mut evicted: impl FnMut(u32),
    ) {
        let is_put = is_put && self.policy != Policy::Lru;
        let old = self.residents.get(number as usize).copied().flatten();
        if is_put || old.is_some_and(|old| matches!(old.queue, Inactive | Active)) {
            self.remove_resident(number);
        }
        if let Some(Some(resident)) = self.residents.get_mut(number as usize) {
            let bytes = &mut self.queues[resident.queue as usize].bytes;
            *bytes = *bytes + u64::from(cost) - u64::from(resident.cost);
            (resident.cost, resident.fresh_until) = (cost, fresh_until);
            self.read(number);
            self.make_room(0, &mut evicted);
            return;
        }
        if u64::from(cost) > self.limit {
            return;
        }
        let fits = !self.make_room(cost.into(), &mut evicted);
        let stamp = self.turnover.now;
        let mut resident =
            Resident { fresh_until, locator, cost, ticket: 0, stamp, heat: 0, readmissions: 0, queue: Main };
        if self.policy == Policy::Lru {
            return self.push(number, resident);
        }
        if is_put {
            if old.is_none() {
                self.turnover.count_put();
            }
            self.activate(number, resident);
            return;
        }
        self.turnover.count_admission();
        let items = self.loaded_items() + 1;
        match self.history.recognize(locator, items).filter(|_| fits || self.find_room_in_main()) {
            Some(returned) => {
                let readmissions = self.history.readmit(returned, items);
                resident.readmissions = (readmissions + 1).min(READMISSIONS_MAX) as u8;
                resident.heat = readmissions.min(HEAT_MAX) as u8;
            }
            None => resident.queue = Small,
        }
        self.push(number, resident);
        if fits
            && self.is_small_queue_over_target()
            && let Some((number, oldest)) = self.pop(Small)
        {
            let heat = oldest.heat.saturating_sub(READS_TO_PROMOTE as u8);
            self.push(number, Resident { heat, queue: Main, ..oldest });
        }
    }

    pub(in crate::store) fn remove(&mut self, number: u32) {
        if self.remove_resident(number).is_some_and(|resident| matches!(resident.queue, Small | Main)) {
            self.turnover.count_vacancy();
        }
    }

    /// Evicts until `bytes` more bytes fit, and returns whether that was necessary.
    fn make_room(&mut self, bytes: u64, evicted: &mut impl FnMut(u32)) -> bool {
        let mut work = EvictionWork::default();
        while self.queues[0].bytes + self.queues[1].bytes + self.put_bytes() + bytes > self.limit {
            if let Some((number, oldest)) = self.oldest(Inactive).or_else(|| self.oldest(Active))
                && self.turnover.has_passed(oldest.stamp, self.loaded_items())
            {
                self.remove_resident(number);
                work.touched += 1;
                if oldest.heat > 0 && work.try_spare() {
                    work.touched += self.activate(number, oldest);
                } else {
                    work.touched += self.balance(work.moves_left());
                    evicted(number);
                }
                continue;
            }
            let first = if self.is_small_queue_over_target() { Small } else { Main };
            let Some((number, oldest)) = self.pop(first).or_else(|| self.pop(Small)) else { break };
            work.touched += 1;
            if oldest.queue == Main {
                self.history.note_oldest(oldest.heat > 0);
            }
            let may_stay = self.policy != Policy::Lru;
            match oldest.queue {
                Small if may_stay && u32::from(oldest.heat) >= READS_TO_PROMOTE && work.try_spare() => {
                    self.push(number, Resident { heat: 0, queue: Main, ..oldest });
                }
                Main if may_stay && oldest.heat > 0 && work.try_spare() => {
                    self.push(number, Resident { heat: oldest.heat - 1, ..oldest });
                    self.turnover.count_reinsertion(self.put_bytes(), self.limit);
                }
                queue => {
                    let evicted_from = if queue == Small { EvictedFrom::Small } else { EvictedFrom::Main };
                    let ghost = Ghost { evicted_from, readmissions: oldest.readmissions.into() };
                    self.history.remember(oldest.locator, ghost, self.loaded_items() + 1);
                    evicted(number);
                }
            }
        }
        work.touched > 0
    }

    /// Appends a put value to the active queue, and returns how many others that made inactive.
    fn activate(&mut self, number: u32, resident: Resident) -> usize {
        self.push(number, Resident { heat: 0, stamp: self.turnover.now, queue: Active, ..resident });
        self.balance(DEACTIVATIONS_MAX)
    }

    fn balance(&mut self, moved_max: usize) -> usize {
        let mut moved = 0;
        while moved < moved_max
            && self.queues[Inactive as usize].bytes < self.queues[Active as usize].bytes
            && let Some((number, oldest)) = self.pop(Active)
        {
            let stamp = if oldest.heat > 0 { self.turnover.now } else { oldest.stamp };
            self.push(number, Resident { heat: 0, stamp, queue: Inactive, ..oldest });
            moved += 1;
        }
        moved
    }

    const fn put_bytes(&self) -> u64 {
        self.queues[Inactive as usize].bytes + self.queues[Active as usize].bytes
    }

    const fn loaded_items(&self) -> usize {
        self.queues[Small as usize].residents + self.queues[Main as usize].residents
    }

    fn find_room_in_main(&mut self) -> bool {
        while let Some((number, oldest)) = self.oldest(Main) {
            self.history.note_oldest(oldest.heat > 0);
            if oldest.heat == 0 {
                break;
            }
            self.remove_resident(number);
            self.push(number, Resident { heat: oldest.heat - 1, ..oldest });
            if self.history.is_main_in_use() {
                return false;
            }
        }
        true
    }

    fn is_small_queue_over_target(&self) -> bool {
        self.queues[Small as usize].bytes > self.history.small_target_bytes(self.limit.saturating_sub(self.put_bytes()))
    }

    fn push(&mut self, number: u32, resident: Resident) {
        let ticket = self.next_ticket;
        self.next_ticket = ticket.wrapping_add(1);
        if self.residents.len() <= number as usize {
            self.residents.resize(number as usize + 1, None);
        }
        self.residents[number as usize] = Some(Resident { ticket, ..resident });
        self.items += 1;
        let queue = &mut self.queues[resident.queue as usize];
        queue.residents += 1;
        queue.bytes += u64::from(resident.cost);
        queue.items.push_back((number, ticket));
        if queue.items.len() > 2 * self.items + OUTDATED_SLACK {
            queue.items.retain(|&item| is_current(&self.residents, item));
        }
    }

    fn oldest(&mut self, queue: MiniatureQueueId) -> Option<(u32, Resident)> {
        let items = &mut self.queues[queue as usize].items;
        while !is_current(&self.residents, *items.front()?) {
            items.pop_front();
        }
        let (number, _) = *items.front()?;
        Some((number, self.residents[number as usize]?))
    }

    /// Removes and returns the oldest resident of `queue`.
    fn pop(&mut self, queue: MiniatureQueueId) -> Option<(u32, Resident)> {
        self.oldest(queue).inspect(|(number, _)| _ = self.remove_resident(*number))
    }

    fn remove_resident(&mut self, number: u32) -> Option<Resident> {
        let resident = self.residents.get_mut(number as usize)?.take()?;
        self.items -= 1;
        self.queues[resident.queue as usize].residents -= 1;
        self.queues[resident.queue as usize].bytes -= u64::from(resident.cost);
        Some(resident)
    }
}

fn is_current(residents: &[Option<Resident>], (number, ticket): (u32, u32)) -> bool {
    residents[number as usize].is_some_and(|resident| resident.ticket == ticket)
}
