//! [`DownloadBudget`]: limits the memory of the responses that clients have not read yet.
//!
//! A response's size is known only once its value is in memory. So if the budget has no room for the value, the request
//! drops it, waits for room, and then reads it from the cache again. A response of many values takes its room as they
//! arrive.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use larder_core::ErrorKind;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};

use super::{Problem, UPLOAD_LEN_MAX};

/// The budget for all large responses, the same as for uploads.
const DOWNLOAD_LEN_MAX: usize = UPLOAD_LEN_MAX;

/// Responses up to this size bypass the budget. A socket's buffer takes them at once.
pub(super) const SMALL_LEN_MAX: usize = 64 << 10;

/// How many requests may wait for the budget: one for each connection that the daemon accepts.
const WAITING_DOWNLOADS_MAX: usize = 10_000;

pub(super) struct DownloadBudget {
    bytes: Arc<Semaphore>,
    waiting: Semaphore,
    /// The buffers being sent, by address. Any number of clients can fetch one cached value for the price of one.
    buffers: Mutex<HashMap<usize, SentBuffer>>,
}

struct SentBuffer {
    readers: usize,
    _room: Option<Room>,
}

/// A part of the budget.
pub(super) type Room = OwnedSemaphorePermit;

/// The budget has no room for a response of this many bytes.
#[derive(Debug)]
pub(super) struct NoRoom(u32);

impl NoRoom {
    pub(super) fn for_response(len: usize) -> Self {
        Self(u32::try_from(len.min(DOWNLOAD_LEN_MAX)).unwrap_or(u32::MAX))
    }
}

impl DownloadBudget {
    pub(super) fn new() -> Arc<Self> {
        let (bytes, waiting) = (Arc::new(Semaphore::new(DOWNLOAD_LEN_MAX)), Semaphore::new(WAITING_DOWNLOADS_MAX));
        Arc::new(Self { bytes, waiting, buffers: Mutex::default() })
    }

    /// Counts `bytes` against the budget until the result is dropped. `room` is what the request has waited for.
    #[inline]
    pub(super) fn hold(self: &Arc<Self>, bytes: Bytes, room: Option<Room>) -> Result<Bytes, NoRoom> {
        if bytes.len() <= SMALL_LEN_MAX { Ok(bytes) } else { self.hold_large(bytes, room) }
    }

    fn hold_large(self: &Arc<Self>, bytes: Bytes, room: Option<Room>) -> Result<Bytes, NoRoom> {
        match self.buffers().entry(bytes.as_ptr().addr()) {
            Entry::Occupied(mut sent) => sent.get_mut().readers += 1,
            Entry::Vacant(vacant) => {
                vacant.insert(SentBuffer { readers: 1, _room: self.fit(room, bytes.len())? });
            }
        }
        Ok(Bytes::from_owner(Download { bytes, budget: self.clone() }))
    }

    /// Returns the room for a response of `len` bytes. `room` may rest on an estimate, and what is left over is freed.
    pub(super) fn fit(&self, mut room: Option<Room>, len: usize) -> Result<Option<Room>, NoRoom> {
        self.grow(&mut room, len)?;
        Ok(room.and_then(|mut room| room.split(room.num_permits().min(len))))
    }

    /// Enlarges `room` for a response of `len` bytes, without waiting.
    pub(super) fn grow(&self, room: &mut Option<Room>, len: usize) -> Result<(), NoRoom> {
        let held = room.as_ref().map_or(0, Room::num_permits);
        if len <= held.max(SMALL_LEN_MAX) {
            return Ok(());
        }
        let NoRoom(needed) = NoRoom::for_response(len);
        let mut grown = self.bytes.clone().try_acquire_many_owned(needed - held as u32).map_err(|_| NoRoom(needed))?;
        if let Some(held) = room.take() {
            grown.merge(held);
        }
        *room = Some(grown);
        Ok(())
    }

    /// Waits until `deadline` for the room that a response lacked.
    pub(super) async fn wait(&self, NoRoom(len): NoRoom, deadline: Instant) -> Result<Room, Problem> {
        let overloaded = || Problem::new(ErrorKind::Overloaded, "Too much is being downloaded at once: try again.");
        let _place = self.waiting.try_acquire().map_err(|_| overloaded())?;
        timeout_at(deadline, self.bytes.clone().acquire_many_owned(len))
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or_else(overloaded)
    }

    fn buffers(&self) -> MutexGuard<'_, HashMap<usize, SentBuffer>> {
        self.buffers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One client's hold on a buffer. The connection drops it when the last byte is written.
struct Download {
    bytes: Bytes,
    budget: Arc<DownloadBudget>,
}

impl AsRef<[u8]> for Download {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        if let Entry::Occupied(mut sent) = self.budget.buffers().entry(self.bytes.as_ptr().addr()) {
            sent.get_mut().readers -= 1;
            if sent.get().readers == 0 {
                sent.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn large_downloads_wait_for_the_last_reader_of_another() {
        let (budget, soon) = (DownloadBudget::new(), || Instant::now() + Duration::from_secs(1));
        let [huge, large, small] =
            [DOWNLOAD_LEN_MAX, SMALL_LEN_MAX + 1, SMALL_LEN_MAX].map(|len| Bytes::from(vec![0; len]));
        let [first, second] = [(); 2].map(|()| budget.hold(huge.clone(), None).unwrap());
        assert!(budget.hold(small, None).is_ok());
        drop(first);
        let lack = || budget.hold(large.clone(), None).err().unwrap();
        assert_eq!(budget.wait(lack(), soon()).await.unwrap_err().kind(), ErrorKind::Overloaded.into());
        let (room, ()) = tokio::join!(budget.wait(lack(), soon()), async { drop(second) });
        assert!(budget.hold(large, Some(room.unwrap())).is_ok());
        assert_eq!(budget.bytes.available_permits(), DOWNLOAD_LEN_MAX);
    }
}
