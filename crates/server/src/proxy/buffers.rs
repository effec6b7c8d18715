//! [`BodyBuffers`]: the memory and the temporary files in which a node keeps bodies for slow clients.
//!
//! A cached body stays in memory until its client has it, even if the cache evicts it. So the large ones are counted,
//! the clients of equal ones share a copy, and those beyond a limit move to files.

use std::{
    collections::HashMap,
    env,
    io::{self, Write},
    iter,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use larder::internal::{BUFFERS_LEN_MAX, BufferSpace, LARGE_BODY_LEN};
use parking_lot::Mutex;
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    bodies::{BoxedError, ProxyBody, boxed},
    spool::{BLOCK_LEN, Spool},
    stats::FailureLog,
};

/// Beyond this, further bodies move to files. The other half is left for the responses that are being stored.
const RESIDENT_LEN_MAX: usize = BUFFERS_LEN_MAX / 2;

/// One body gets at most this fraction of the files, so that a huge one does not take the room of all others.
const FILE_SHARES: usize = 4;

/// How often the directory for the files is tried, so that its failure is known before a slow client needs it.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// A body's length, and some bytes from its middle.
type BodySample = (usize, [u8; 32]);

pub(super) struct BodyBuffers {
    /// Shared with the layer, which adds the responses that it is storing.
    pub(super) memory_len: Arc<AtomicUsize>,
    files_len: Arc<AtomicUsize>,
    files_len_max: usize,
    /// Each body removes itself, so the limit on memory bounds the table.
    held: Mutex<HashMap<BodySample, Weak<HeldBody>>>,
    failures: FailureLog,
}

struct HeldBody {
    bytes: Bytes,
    /// Whether there was room for it to stay in memory.
    is_resident: bool,
    buffers: Arc<BodyBuffers>,
}

/// One client's share of a [`HeldBody`].
struct BodyShare(Arc<HeldBody>);

impl BodyBuffers {
    pub(super) fn new(files_len_max: usize) -> Self {
        Self {
            memory_len: Arc::default(),
            files_len: Arc::default(),
            files_len_max,
            held: Mutex::default(),
            failures: FailureLog::default(),
        }
    }

    /// Returns the body with which to send `bytes` to a client. It may not tell its length.
    pub(super) fn send_whole(self: &Arc<Self>, bytes: Bytes, stall_max: Duration) -> ProxyBody {
        if bytes.len() < LARGE_BODY_LEN {
            return ProxyBody::Left(bytes.into());
        }
        let held = self.hold(bytes);
        if held.is_resident {
            return ProxyBody::Left(Bytes::from_owner(BodyShare(held)).into());
        }
        // A slice would keep all the bytes alive while it waits for the client.
        let mut rest = Bytes::from_owner(BodyShare(held));
        let next_block = move || {
            let block = rest.split_to(rest.len().min(BLOCK_LEN));
            (!block.is_empty()).then(|| Ok::<_, BoxedError>(Frame::data(Bytes::copy_from_slice(&block))))
        };
        Spool::new(self).relay(boxed(StreamBody::new(stream::iter(iter::from_fn(next_block)))), stall_max)
    }

    fn hold(self: &Arc<Self>, bytes: Bytes) -> Arc<HeldBody> {
        let similar = self.held.lock().get(&sample(&bytes)).and_then(Weak::upgrade);
        if let Some(equal) = similar.filter(|held| held.bytes.as_ptr() == bytes.as_ptr() || held.bytes == bytes) {
            return equal;
        }
        let is_resident = self.memory_len.fetch_add(bytes.len(), Relaxed) < RESIDENT_LEN_MAX;
        let held = Arc::new(HeldBody { bytes, is_resident, buffers: self.clone() });
        self.held.lock().insert(sample(&held.bytes), Arc::downgrade(&held));
        held
    }

    pub(super) fn file_space(&self) -> BufferSpace {
        BufferSpace::new(self.files_len.clone(), self.files_len_max)
    }

    /// Returns how much of one body may be in a file.
    pub(super) fn file_len_max(&self) -> usize {
        self.files_len_max / FILE_SHARES
    }

    pub(super) async fn watch_directory(&self) -> ! {
        let probe = async || spawn_blocking(|| tempfile::tempfile()?.write_all(&[0])).await?;
        loop {
            if self.files_len_max > 0
                && let Err(error) = probe().await
            {
                self.report_failure(&error);
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    pub(super) fn recent_failure(&self) -> Option<String> {
        self.failures.within(2 * PROBE_INTERVAL).map(|cause| cause.text)
    }

    pub(super) fn report_failure(&self, error: &io::Error) {
        let cause = format!("{}: {error}; make room there, or set TMPDIR", env::temp_dir().display());
        self.failures.add("slow clients can occupy the application, because a temporary file has failed", cause);
    }

    /// Returns the bytes in use, with the labels of the metric.
    pub(super) fn usage(&self) -> [(&'static str, u64); 2] {
        [("memory", &self.memory_len), ("files", &self.files_len)].map(|(place, len)| (place, len.load(Relaxed) as u64))
    }
}

fn sample(bytes: &[u8]) -> BodySample {
    (bytes.len(), bytes[bytes.len() / 2..].first_chunk().copied().unwrap_or_default())
}

impl Drop for HeldBody {
    fn drop(&mut self) {
        self.buffers.memory_len.fetch_sub(self.bytes.len(), Relaxed);
        let mut held = self.buffers.held.lock();
        // Another body with the same sample may have taken its place.
        if held.get(&sample(&self.bytes)).is_some_and(|listed| listed.strong_count() == 0) {
            held.remove(&sample(&self.bytes));
        }
    }
}

impl AsRef<[u8]> for BodyShare {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use tokio::time::sleep;

    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn equal_bodies_count_once_and_those_beyond_the_limit_move_to_files() {
        let buffers = Arc::new(BodyBuffers::new(1 << 30));
        buffers.memory_len.store(RESIDENT_LEN_MAX - MIB, Relaxed);
        // All have the same sample.
        let files = [1, 1, 1, 2].map(|first| Bytes::from([vec![first], vec![0; MIB - 1]].concat()));
        let bodies = files.clone().map(|file| buffers.send_whole(file, Duration::from_secs(60)));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(buffers.usage().map(|(_, len)| len as usize), [RESIDENT_LEN_MAX, MIB - BLOCK_LEN]);
        for (body, file) in bodies.into_iter().zip(files) {
            assert!(body.collect().await.unwrap().to_bytes() == file);
        }
        assert_eq!(buffers.usage().map(|(_, len)| len as usize), [RESIDENT_LEN_MAX - MIB, 0]);
        assert!(buffers.held.lock().is_empty());
    }
}
