//! [`OldRows`]: finds what a changed row was before, although the stream has only its key.
//!
//! The old row is still in its table, for a transaction whose snapshot is older than the change. So a listener holds
//! such a snapshot, and remembers the new row of each change that the snapshot does not show. A row's old values are the
//! remembered ones if it has changed before, and otherwise those in the snapshot.
//!
//! That is right only if no change since the snapshot has been forgotten. Whenever that is in doubt, or a read fails, the
//! old values stay unknown, and the change invalidates more.

mod recent;
mod snapshot;

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    time::Duration,
};

use larder_core::LogLimit;
use tokio::time::{Instant, timeout, timeout_at};

use self::{
    recent::RecentRows,
    snapshot::{HeldSnapshot, SNAPSHOT_AGE_MAX, SnapshotSession},
};
use super::{
    row::{Cell, Row, RowChange},
    visibility::Snapshot,
};
use crate::postgres::{
    follow::{
        FollowError,
        analysis::{Needs, OldRowSource},
        server::DirectConnection,
    },
    tls::PostgresTls,
};

/// How often a snapshot is taken. With its successor's wait, none gets older than about 200 ms, which is too short to slow a
/// busy table down or to fail an index build with a `lock_timeout`.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

/// The pause after a snapshot could not be taken, as when the server has no connection left.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The memory for remembered rows, which is enough for about 25,000 rows of a few columns in one transaction.
const RECENT_SIZE_MAX: usize = 16 << 20;

pub(super) struct OldRows<'feed> {
    control: &'feed DirectConnection,
    tls: PostgresTls,
    /// Has the tables whose old rows some rule needs.
    recent: HashMap<u32, RecentRows>,
    /// The sum of their sizes.
    recent_size: usize,
    held: Option<HeldSnapshot>,
    /// A newer snapshot. It takes over once the stream has had the commits that it shows, whose old rows it lacks.
    successor: Option<HeldSnapshot>,
    spare: Option<SnapshotSession>,
    renew_at: Instant,
    warnings: LogLimit,
}

/// Rows by their tables and keys.
type FoundRows = HashMap<(u32, Vec<Cell>), Row>;

impl<'feed> OldRows<'feed> {
    pub(super) fn new(control: &'feed DirectConnection, tls: PostgresTls) -> Self {
        let renew_at = Instant::now();
        Self {
            control,
            tls,
            recent: HashMap::new(),
            recent_size: 0,
            held: None,
            successor: None,
            spare: None,
            renew_at,
            warnings: LogLimit::default(),
        }
    }

    /// Remembers the rows of these tables from now on. The old rows of a new table are unknown until the next snapshot.
    pub(super) fn track(&mut self, needs: &Needs) {
        let tables = needs.iter().filter(|(_, needs)| needs.old_rows.is_some()).map(|(table, _)| *table);
        self.recent = tables.map(|table| (table, self.recent.remove(&table).unwrap_or_else(RecentRows::new))).collect();
        self.count_recent_size();
        if self.recent.is_empty() {
            self.release_all();
        }
    }

    /// Records that rows of these tables have changed without being remembered.
    pub(super) fn forget(&mut self, tables: &[u32]) {
        let changed = self.recent.iter_mut().filter(|(table, _)| tables.contains(table));
        changed.for_each(|(_, recent)| *recent = RecentRows::new());
        self.count_recent_size();
    }

    /// Returns when the next step of a renewal is due, or `None` if no snapshot is needed.
    pub(super) fn renew_at(&self) -> Option<Instant> {
        (!self.recent.is_empty()).then_some(self.renew_at)
    }

    pub(super) const fn has_successor(&self) -> bool {
        self.successor.is_some()
    }

    /// Returns the position from which a stream has to read, so that the snapshots can be used.
    pub(super) fn oldest_start(&self) -> Option<u64> {
        self.held.as_ref().or(self.successor.as_ref()).map(|snapshot| snapshot.start)
    }

    pub(super) fn held_visibility(&self) -> Option<Snapshot> {
        self.held.as_ref().map(|held| held.visibility.clone())
    }

    /// Uses the successor if there is no other snapshot. It has the old rows of the commits that it does not show.
    pub(super) fn begin_reading(&mut self) {
        self.held = self.held.take().or_else(|| self.successor.take());
    }

    /// Lets the successor wait for as long as the snapshots may be held. Returns `false` if that is over, and gives them up.
    pub(super) fn wait_until_expiry(&mut self) -> bool {
        let oldest = self.held.as_ref().or(self.successor.as_ref());
        self.renew_at = oldest.map_or(self.renew_at, |snapshot| snapshot.taken_at + SNAPSHOT_AGE_MAX);
        let has_time = Instant::now() < self.renew_at;
        if !has_time {
            self.release_all();
        }
        has_time
    }

    /// Takes a new snapshot if one is needed. All commits before `start` must be visible. The next step of the renewal is due
    /// after `wait`, unless the snapshot has taken over by then.
    pub(super) async fn take_successor(&mut self, start: u64, wait: Duration) {
        if self.recent.is_empty() {
            return;
        }
        match in_time(self.take_snapshot(start)).await {
            Ok(mut successor) => {
                // If no transaction has ended, there is nothing to wait for.
                if let Some(held) = self.held.as_ref().filter(|held| held.visibility == successor.visibility) {
                    successor.position = held.position;
                }
                self.successor = Some(successor);
                self.renew_at = Instant::now() + wait;
            }
            Err(error) => {
                self.warn_of(&error);
                self.release_all();
                self.renew_at = Instant::now() + RETRY_PAUSE;
            }
        }
    }

    async fn take_snapshot(&mut self, start: u64) -> Result<HeldSnapshot, FollowError> {
        let session = match (self.successor.take(), self.spare.take()) {
            (Some(successor), _) => successor.release().await?,
            (None, Some(spare)) => spare,
            (None, None) => SnapshotSession::open(self.control, self.tls.clone()).await?,
        };
        session.take_snapshot(start).await
    }

    /// Lets the successor take over if the stream has reached it. All changes before `position` must have been
    /// [completed](Self::complete).
    pub(super) async fn advance_to(&mut self, position: u64) {
        let Some(successor) = self.successor.take_if(|successor| successor.position <= position) else { return };
        self.recent.values_mut().for_each(|recent| recent.forget_shown_by(&successor.visibility));
        self.count_recent_size();
        self.renew_at = successor.taken_at + RENEWAL_INTERVAL;
        if let Some(former) = self.held.replace(successor) {
            self.spare = in_time(former.release()).await.inspect_err(|error| self.warn_of(error)).ok();
        }
    }

    /// Adds the old values to the stream's next changes, as far as they can be found.
    pub(super) async fn complete(&mut self, changes: &mut [RowChange], needs: &Needs) {
        let mut found = FoundRows::new();
        if let Some(expires_at) = self.held.as_ref().map(|held| held.taken_at + SNAPSHOT_AGE_MAX) {
            let is_expired = Instant::now() >= expires_at;
            if is_expired || timeout_at(expires_at, self.read_all(changes, needs, &mut found)).await.is_err() {
                self.warn_of(&FollowError::Lagging(SNAPSHOT_AGE_MAX));
                self.release_all();
            }
        }
        for change in changes {
            if let Some(source) = source_of(needs, change.table) {
                self.apply(change, source, &mut found);
                self.limit_memory();
            }
        }
    }

    async fn read_all(&self, changes: &[RowChange], needs: &Needs, found: &mut FoundRows) {
        for table in BTreeSet::from_iter(changes.iter().map(|change| change.table)) {
            let Some(source) = source_of(needs, table) else { continue };
            let rows =
                self.read(table, source, changes).await.inspect_err(|error| self.warn_of(error)).unwrap_or_default();
            found.extend(rows.into_iter().filter_map(|row| Some(((table, row.key(&source.key)?), row))));
        }
    }

    /// Reads the old rows of a table that are needed for `changes`, and that are not remembered by then.
    async fn read(&self, table: u32, source: &OldRowSource, changes: &[RowChange]) -> Result<Vec<Row>, FollowError> {
        let (Some(held), Some(recent)) = (&self.held, self.recent.get(&table)) else { return Ok(Vec::new()) };
        if !recent.is_complete_for(held.taken_at) {
            return Ok(Vec::new());
        }
        let mut columns = BTreeSet::from_iter(&source.key);
        let mut keys = Vec::new();
        let mut written = HashSet::new();
        for change in changes.iter().filter(|change| change.table == table) {
            if let Some(old) = &change.old
                && let Some(key) = old.key(&source.key)
                && !recent.contains(&key)
                && !written.contains(&key)
                && !held.visibility.shows(change.transaction)
            {
                // A delete counts in any case, so only the columns that say which keys it affects are needed.
                let wanted = if change.new.is_some() { &source.used } else { &source.compared };
                let is_lacking = |column: &str| {
                    old.cell(column).is_none() && (source.compared.contains(column) || !change.keeps(column))
                };
                let lacking = Vec::from_iter(wanted.iter().filter(|column| is_lacking(column)));
                if !lacking.is_empty() {
                    keys.extend(old.texts(&source.key));
                    columns.extend(lacking);
                }
            }
            written.extend(change.new.as_ref().and_then(|new| new.key(&source.key)));
        }
        if keys.is_empty() { Ok(Vec::new()) } else { held.read(source, &keys, &columns).await }
    }

    /// Completes one change, and remembers its new row. A row that is not found stays unknown, because a rewritten table
    /// looks empty to an older snapshot.
    fn apply(&mut self, change: &mut RowChange, source: &OldRowSource, found: &mut FoundRows) {
        let Some(recent) = self.recent.get_mut(&change.table) else { return };
        self.recent_size -= recent.size();
        if let Some(key) = change.old.as_ref().and_then(|old| old.key(&source.key)) {
            let before = recent.remove(&key).or_else(|| found.remove(&(change.table, key)));
            let is_complete = self.held.as_ref().is_some_and(|held| recent.is_complete_for(held.taken_at));
            if let Some(before) = before.filter(|_| is_complete) {
                change.complete_old_row(before);
            }
        }
        if let Some(new) = &change.new {
            match new.key(&source.key) {
                Some(key) => recent.insert(key, change.transaction, new.clone()),
                None => *recent = RecentRows::new(),
            }
        }
        self.recent_size += recent.size();
    }

    fn limit_memory(&mut self) {
        if self.recent_size > RECENT_SIZE_MAX
            && let Some(largest) = self.recent.values_mut().max_by_key(|recent| recent.size())
        {
            self.recent_size -= largest.size();
            *largest = RecentRows::new();
        }
    }

    fn count_recent_size(&mut self) {
        self.recent_size = self.recent.values().map(RecentRows::size).sum();
    }

    fn warn_of(&self, error: &FollowError) {
        if let Some(skipped) = self.warnings.admit(()) {
            tracing::warn!(
                %error,
                skipped,
                "old rows can't be read at the moment, so updates and deletes invalidate more"
            );
        }
    }

    /// Closes the connections, which ends their snapshots.
    fn release_all(&mut self) {
        self.held = None;
        self.successor = None;
        self.spare = None;
    }
}

fn source_of(needs: &Needs, table: u32) -> Option<&OldRowSource> {
    needs.get(&table)?.old_rows.as_ref()
}

async fn in_time<T>(work: impl Future<Output = Result<T, FollowError>>) -> Result<T, FollowError> {
    timeout(SNAPSHOT_AGE_MAX, work).await.map_err(|_| FollowError::SnapshotTimeout(SNAPSHOT_AGE_MAX))?
}
