//! Waits until commits are visible.
//!
//! The server sends a commit before other sessions can see it. A load in between would cache the old rows again.

use std::{io, time::Duration};

use tokio::time::{Instant, sleep};
use tokio_postgres::Client;

use crate::postgres::{
    follow::{FollowError, server::check_settings},
    pooler::query_text,
};

/// How long a commit may stay invisible, as it does while it waits for a synchronous standby.
const INVISIBLE_TIME_MAX: Duration = Duration::from_secs(25);

/// The longest pause between two looks at whether a commit is visible.
const VISIBILITY_PAUSE_MAX: Duration = Duration::from_millis(100);

/// Removes each of the `transactions` as it becomes visible.
pub(super) async fn wait_until_visible(client: &Client, transactions: &mut Vec<u32>) -> Result<(), FollowError> {
    let began = Instant::now();
    while !transactions.is_empty() {
        forget_visible(client, transactions).await?;
        if began.elapsed() > INVISIBLE_TIME_MAX {
            return Err(FollowError::VisibilityTimeout(INVISIBLE_TIME_MAX));
        }
        if !transactions.is_empty() {
            // The commit may be waiting for this very stream.
            check_settings(client).await?;
            sleep((began.elapsed() / 4).min(VISIBILITY_PAUSE_MAX)).await;
        }
    }
    Ok(())
}

/// Removes those of the `transactions` that are visible by now.
pub(super) async fn forget_visible(client: &Client, transactions: &mut Vec<u32>) -> Result<(), FollowError> {
    if !transactions.is_empty() {
        let snapshot = Snapshot::parse(&query_text(client, "SELECT pg_current_snapshot()").await?.unwrap_or_default())?;
        transactions.retain(|transaction| !snapshot.shows(*transaction));
    }
    Ok(())
}

/// The stream has only the lower 32 bits of a transaction's ID, which wrap around.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Snapshot {
    end: u32,
    running: Vec<u32>,
}

impl Snapshot {
    /// Parses `xmin:xmax:running,…`.
    pub(super) fn parse(text: &str) -> io::Result<Self> {
        let ids = text.split([':', ',']).skip(1).filter(|id| !id.is_empty());
        let ids = ids.map(|id| u32::try_from(id.parse::<u64>().ok()? & u64::from(u32::MAX)).ok());
        match ids.collect::<Option<Vec<_>>>().as_deref() {
            Some([end, running @ ..]) => Ok(Self { end: *end, running: running.to_vec() }),
            _ => Err(io::Error::other("a snapshot is not understood")),
        }
    }

    pub(super) fn shows(&self, transaction: u32) -> bool {
        transaction.wrapping_sub(self.end).cast_signed() < 0 && !self.running.contains(&transaction)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_is_read_across_a_wraparound() {
        let snapshot = Snapshot::parse("4294967290:4294967306:4294967290,4294967301").unwrap();
        let shown = [u32::MAX - 6, u32::MAX - 5, u32::MAX, 5, 9, 10, 11].map(|id| snapshot.shows(id));
        assert_eq!(shown, [true, false, true, false, true, false, false]);
    }
}
