//! Lets a standalone node know after a restart whether any lock may still be held.
//!
//! A starting node does not know which locks its previous run granted, so it grants none until they must have expired.
//! In a cluster, peers can usually report the held locks. A standalone node instead uses [`ExpiryRecordingLocks`] to
//! write an upper bound on lock expiry to a file before each grant. A graceful stop lowers the bound to the expiry of
//! the locks that are still held. The next run grants locks once that time has passed, or immediately if the file is
//! missing.
//!
//! The file contains that timestamp and the longest ttl in use, both in milliseconds and separated by a space. After a
//! crash, the next run waits no longer than that ttl. Builds 7f0db8ae and earlier wrote only the timestamp, and their
//! files are still accepted. The locks themselves do not survive a restart.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use larder::setup::SystemClock;
use larder_core::{
    Clock, Error, ErrorKind, LockService, Moment,
    lock::{Acquired, Hold, LOCK_TTL_MAX, LOCK_WAIT_MAX, LockName, LockRequest, LockToken},
};
use larder_net::private_files;
use tokio::{sync::Mutex, task::spawn_blocking};

/// How far in the future the recorded expiry must be before a request proceeds: the longest wait plus the longest TTL.
const COVERAGE_MIN: Duration = Duration::from_secs(LOCK_WAIT_MAX.as_secs() + LOCK_TTL_MAX.as_secs());

/// Extra time added to the recorded expiry, so that the file is synced at most once per this interval.
const COVERAGE_MARGIN: Duration = Duration::from_secs(60);

/// The node's name follows this in the file's name.
const FILE_PREFIX: &str = "locks-";

/// How much of the file is read. It holds two numbers of at most 20 digits.
const FILE_BYTES_MAX: u64 = 64;

/// A file that records the time by which all locks granted by a node will have expired.
pub(crate) struct LockExpiryFile {
    path: PathBuf,
    recorded: Mutex<RecordedExpiry>,
    /// When all locks granted by earlier runs will have expired.
    earlier_locks_expire_at: Moment,
}

#[derive(Clone, Copy, Default)]
struct RecordedExpiry {
    /// In wall-clock milliseconds, or 0 if there is no file.
    until_ms: u64,
    /// The longest ttl of this run's locks that the file covers.
    ttl: Duration,
}

impl RecordedExpiry {
    fn parse(text: &str) -> Option<Self> {
        // Without its line end, the ttl may have lost digits.
        let (until_ms, ttl) = match text.strip_suffix('\n').and_then(|line| line.split_once(' ')) {
            Some((until_ms, ttl_ms)) => (until_ms, Duration::from_millis(ttl_ms.parse().ok()?)),
            None => (text.trim(), LOCK_TTL_MAX),
        };
        Some(Self { until_ms: until_ms.parse().ok()?, ttl: ttl.min(LOCK_TTL_MAX) })
    }

    /// The run that wrote this has ended, so none of its locks lasts longer than one TTL from now.
    fn remaining(&self) -> Duration {
        Duration::from_millis(self.until_ms.saturating_sub(SystemClock.wall_ms())).min(self.ttl)
    }
}

/// Reads the files of all nodes in `dir`. The last run may have had another name, because the default name follows the
/// host's name and the peer port.
fn read_all(dir: &Path) -> io::Result<Vec<RecordedExpiry>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut all = Vec::new();
    for entry in entries {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with(FILE_PREFIX) || entry.path().is_dir() {
            continue;
        }
        let text = match File::open(entry.path()) {
            // Another node in this directory has just stopped.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => io::read_to_string(file?.take(FILE_BYTES_MAX))?,
        };
        // If the file is corrupt, assume that locks are still held.
        all.push(RecordedExpiry::parse(&text).unwrap_or(RecordedExpiry { until_ms: u64::MAX, ttl: LOCK_TTL_MAX }));
    }
    Ok(all)
}

impl LockExpiryFile {
    /// Reads the expiry files that earlier runs have left in `dir`, under any name. Does not create that of `node`.
    ///
    /// # Errors
    ///
    /// Fails if a file exists but cannot be read.
    pub(crate) fn open(dir: &Path, node: &str) -> io::Result<Self> {
        let path = dir.join(format!("{FILE_PREFIX}{node}"));
        let mut file = Self { path, recorded: Mutex::default(), earlier_locks_expire_at: SystemClock.now() };
        file.add_earlier_runs(&read_all(dir)?);
        Ok(file)
    }

    /// Also waits for the locks that are recorded in `dir`, which an earlier run may have used instead.
    pub(crate) fn with_earlier_runs_in(mut self, dir: &Path) -> Self {
        match read_all(dir) {
            Ok(earlier) => self.add_earlier_runs(&earlier),
            // This node could not have written there either.
            Err(error) if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::NotADirectory) => {}
            Err(error) => tracing::warn!(dir = %dir.display(), %error, "can't read the locks of earlier runs"),
        }
        self
    }

    fn add_earlier_runs(&mut self, earlier: &[RecordedExpiry]) {
        let recorded = self.recorded.get_mut();
        for expiry in earlier {
            recorded.until_ms = recorded.until_ms.max(expiry.until_ms);
            self.earlier_locks_expire_at = self.earlier_locks_expire_at.max(SystemClock.now() + expiry.remaining());
        }
    }

    /// Returns whether all locks from earlier runs have expired. Call this at startup.
    #[must_use]
    pub(crate) fn is_over(&self) -> bool {
        self.recorded.try_lock().is_ok_and(|recorded| recorded.until_ms <= SystemClock.wall_ms())
    }

    /// Removes the file so that the next start need not wait. Call this only when no lock granted by this run is held
    /// and no more will be granted.
    ///
    /// Keeps the file if a lock granted by an earlier run may still be held, because nothing else records that lock.
    pub(crate) fn remove(&self) {
        if SystemClock.now() < self.earlier_locks_expire_at {
            return;
        }
        // A failure only makes the next start wait unnecessarily.
        let _ignored = fs::remove_file(&self.path);
    }

    /// Returns how long locks from earlier runs may still be held.
    pub(crate) fn earlier_locks_left(&self) -> Duration {
        self.earlier_locks_expire_at.since(SystemClock.now())
    }

    /// Records that the locks of this run expire within `held_for`. Call this only when no more will be granted.
    pub(crate) async fn shorten(&self, held_for: Duration) {
        let left = held_for.max(self.earlier_locks_left());
        if left.is_zero() {
            return self.remove();
        }
        // Both terms are rounded down.
        let until_ms = SystemClock.wall_ms() + millis(left) + 2;
        if let Err(error) = self.record(&mut *self.recorded.lock().await, RecordedExpiry { until_ms, ttl: left }).await
        {
            tracing::warn!(%error, "the next start may delay locks for a minute");
        }
    }

    /// Extends the recorded expiry, if needed, to cover any lock requested now with this `ttl` or an earlier one.
    async fn extend_if_needed(&self, ttl: Duration) -> Result<(), Error> {
        // Hold the mutex during the write, because concurrent requests must wait for it too.
        let mut recorded = self.recorded.lock().await;
        let now = SystemClock.wall_ms();
        let ahead = recorded.until_ms.saturating_sub(now);
        if ttl <= recorded.ttl && (millis(COVERAGE_MIN)..=millis(COVERAGE_MIN + COVERAGE_MARGIN)).contains(&ahead) {
            return Ok(());
        }
        // In whole seconds, so that slowly growing ttls don't cost a sync each.
        let ttl = recorded.ttl.max(Duration::from_secs(millis(ttl).div_ceil(1_000)));
        self.record(&mut recorded, RecordedExpiry { until_ms: now + millis(COVERAGE_MIN + COVERAGE_MARGIN), ttl }).await
    }

    async fn record(&self, recorded: &mut RecordedExpiry, new: RecordedExpiry) -> Result<(), Error> {
        let path = self.path.clone();
        let text = format!("{} {}\n", new.until_ms, millis(new.ttl.max(self.earlier_locks_left())) + 1);
        let written = spawn_blocking(move || private_files::replace(&path, text.as_bytes()))
            .await
            .unwrap_or_else(|error| Err(io::Error::other(error)));
        written.map_err(|error| {
            let path = self.path.display();
            let message =
                format!("can't record lock expiry in {path}: {error}; set node.data_dir to a writable directory");
            Error::new(ErrorKind::NoAuthority, message)
        })?;
        *recorded = new;
        Ok(())
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// A lock service wrapper that updates the expiry file before granting or renewing a lock.
pub(crate) struct ExpiryRecordingLocks<S> {
    service: S,
    expiry_file: Arc<LockExpiryFile>,
}

impl<S: LockService> ExpiryRecordingLocks<S> {
    /// Wraps `service` so that the given file covers every lock it grants.
    pub(crate) fn new(service: S, expiry_file: Arc<LockExpiryFile>) -> Self {
        Self { service, expiry_file }
    }
}

impl<S: LockService> LockService for ExpiryRecordingLocks<S> {
    fn acquire(&self, request: LockRequest) -> BoxFuture<'_, Result<Acquired, Error>> {
        Box::pin(async {
            self.expiry_file.extend_if_needed(request.ttl()).await?;
            self.service.acquire(request).await
        })
    }

    fn renew<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<Option<Hold>, Error>> {
        Box::pin(async {
            self.expiry_file.extend_if_needed(Duration::ZERO).await?;
            self.service.renew(name, token).await
        })
    }

    fn release<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, Result<bool, Error>> {
        self.service.release(name, token)
    }

    fn gone<'a>(&'a self, name: &'a LockName, token: &'a LockToken) -> BoxFuture<'a, ()> {
        self.service.gone(name, token)
    }
}

#[cfg(test)]
mod tests {
    use larder_core::{
        Locks,
        testing::{clock::TokioClock, fake_locks::FakeLocks},
    };

    use super::*;

    #[tokio::test]
    async fn expiry_is_recorded_before_a_lock_is_granted() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("data");
        let clock = TokioClock::new();
        let expiry_file = Arc::new(LockExpiryFile::open(&dir, "a").unwrap());
        assert!(expiry_file.is_over() && !dir.exists(), "nothing is written before there is a lock");
        let locks = Locks::new(ExpiryRecordingLocks::new(FakeLocks::new(clock), expiry_file), clock);
        let guard = locks.lock("job").acquire().await.unwrap();
        assert!(!LockExpiryFile::open(&dir, "a").unwrap().is_over());
        assert!(!LockExpiryFile::open(&dir, "b").unwrap().is_over(), "the node may have been renamed");
        guard.release().await.unwrap();
        fs::write(dir.join("locks-a"), (SystemClock.wall_ms() - 1).to_string()).unwrap();
        assert!(LockExpiryFile::open(&dir, "a").unwrap().is_over());
        fs::write(dir.join("locks-a"), "").unwrap();
        assert!(!LockExpiryFile::open(&dir, "a").unwrap().is_over(), "a corrupt file must not count as expired");
    }

    #[tokio::test]
    async fn file_is_not_removed_while_locks_of_an_earlier_run_may_be_held() {
        let dir = tempfile::tempdir().unwrap();
        let start = || LockExpiryFile::open(dir.path(), "a").unwrap();
        // The first run grants a lock and crashes. The second grants none and stops cleanly.
        start().extend_if_needed(LOCK_TTL_MAX).await.unwrap();
        start().remove();
        assert!(!start().is_over(), "the third run must wait for the first run's lock");

        let mut third = start();
        assert!(third.earlier_locks_expire_at <= SystemClock.now() + LOCK_TTL_MAX);
        third.earlier_locks_expire_at = SystemClock.now();
        third.remove();
        assert!(start().is_over(), "a run that outlasts the earlier locks removes the file");
    }

    #[tokio::test]
    async fn graceful_stop_records_the_expiry_of_held_locks_and_of_earlier_runs() {
        let dir = tempfile::tempdir().unwrap();
        let start = || LockExpiryFile::open(dir.path(), "a").unwrap();
        let (first, held_for) = (start(), LOCK_TTL_MAX / 2);
        first.extend_if_needed(LOCK_TTL_MAX).await.unwrap();
        let expiry_ms = SystemClock.wall_ms() + millis(held_for);
        first.shorten(held_for).await;
        // The second run holds no lock, but stops before the first run's lock has expired.
        start().shorten(Duration::ZERO).await;
        let third = start();
        assert!(third.recorded.lock().await.until_ms >= expiry_ms);
        assert!(third.earlier_locks_left() < held_for + Duration::from_secs(10));
    }

    #[tokio::test]
    async fn wait_after_a_crash_is_the_longest_ttl_of_any_run_that_may_have_locks() {
        let dir = tempfile::tempdir().unwrap();
        let start = || LockExpiryFile::open(dir.path(), "a").unwrap();
        let assert_wait = |seconds: u64| {
            let left = start().earlier_locks_left().as_secs();
            assert!((seconds - 10..=seconds).contains(&left), "{left} s instead of {seconds} s");
        };
        let first = start();
        for seconds in [2, 30, 5] {
            first.extend_if_needed(Duration::from_secs(seconds)).await.unwrap();
        }
        assert_wait(30);
        start().extend_if_needed(Duration::from_secs(1)).await.unwrap();
        assert_wait(30);
        // An older build's file, and one that is cut short.
        for end in ["\n", " 30"] {
            fs::write(dir.path().join("locks-a"), format!("{}{end}", SystemClock.wall_ms() + 180_000)).unwrap();
            assert_wait(60);
        }
    }

    #[tokio::test]
    async fn nodes_with_dotted_names_do_not_overwrite_each_others_files() {
        let dir = tempfile::tempdir().unwrap();
        let nodes = ["a.new", "a.1", "a.2", "a"];
        for node in nodes {
            LockExpiryFile::open(dir.path(), node).unwrap().extend_if_needed(LOCK_TTL_MAX).await.unwrap();
        }
        for node in nodes {
            assert!(dir.path().join(format!("locks-{node}")).exists(), "{node} lost its file");
        }
    }

    #[tokio::test]
    async fn lock_is_not_granted_if_expiry_cannot_be_recorded() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        let clock = TokioClock::new();
        let expiry_file = LockExpiryFile {
            path: dir.path().join("file/locks-a"),
            recorded: Mutex::default(),
            earlier_locks_expire_at: Moment::default(),
        };
        let service = FakeLocks::new(clock);
        let locks = Locks::new(ExpiryRecordingLocks::new(service.clone(), Arc::new(expiry_file)), clock);
        let error = locks.lock("job").acquire().await.unwrap_err();
        assert!(error.kind() == ErrorKind::NoAuthority && error.message().contains("node.data_dir"), "{error}");
        assert_eq!(service.in_use(), 0);
    }
}
