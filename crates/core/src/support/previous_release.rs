//! [`PartialValues`] joins the pieces in which the previous release sends a value that is too long for one frame.
//!
//! Its handoffs, write-behind replicas and edits each have their own message for a piece. They
//! share the rules here: how much a receiver buffers, what a repeated piece does, and when a value is given up.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    task::AbortHandle,
    time::{Instant, sleep_until},
};

/// The most bytes in a table besides its oldest value, whose sender must always be able to finish. This is eight values
/// of the default `max_value`. The caller limits the length of a single value.
const TOTAL_LEN_MAX: usize = 64 << 20;

/// Each value counts as at least this long, which limits their number.
const RESERVED_LEN_MIN: usize = 64 << 10;

pub(crate) struct Piece<'a> {
    pub(crate) offset: usize,
    pub(crate) bytes: &'a [u8],
    /// The length of the whole value, if the sender announces it. The first piece then reserves room for all.
    pub(crate) total_len: Option<usize>,
    /// When the sender has given up, unless another piece arrives.
    pub(crate) abandoned_at: Instant,
}

#[derive(Debug, PartialEq)]
pub(crate) enum PieceError {
    /// The sender may offer the same piece again later.
    NoRoom,
    /// The piece does not continue what has arrived, so the sender has to start again.
    OutOfOrder,
}

/// The values of which some pieces have arrived, oldest first. An `Id` must always stand for the same bytes, so that it
/// does not matter which attempt a piece belongs to.
pub(crate) struct PartialValues<Id>(Arc<Table<Id>>);

type Table<Id> = Mutex<Vec<PartialValue<Id>>>;

impl<Id> Default for PartialValues<Id> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<Id: Clone + PartialEq + Send + 'static> PartialValues<Id> {
    /// Adds a piece. Removes and returns the value once it has its announced length.
    pub(crate) fn add(&self, id: Id, piece: &Piece<'_>) -> Result<Option<Bytes>, PieceError> {
        let mut values = self.0.lock();
        let index = match position(&values, &id) {
            Some(index) if values[index].is_continued_by(piece) => index,
            None if piece.offset == 0 => values.len(),
            Some(_) | None => return Err(PieceError::OutOfOrder),
        };
        let is_new = index == values.len();
        let has_room = has_room(&values, index, reserved_len(piece.offset + piece.bytes.len(), piece.total_len));
        if !has_room {
            if !is_new {
                // The sender is still waiting, so keep what it has sent.
                values[index].abandoned_at = piece.abandoned_at;
            }
            return Err(PieceError::NoRoom);
        }
        if is_new {
            values.push(self.begin(id, piece));
        }
        values[index].append(piece);
        if values[index].is_complete() { Ok(Some(values.remove(index).into_bytes())) } else { Ok(None) }
    }

    /// Removes and returns what has arrived of a value whose length was not announced.
    pub(crate) fn take(&self, id: &Id) -> Option<Bytes> {
        let mut values = self.0.lock();
        let index = position(&values, id)?;
        Some(values.remove(index).into_bytes())
    }

    fn begin(&self, id: Id, first: &Piece<'_>) -> PartialValue<Id> {
        let expiry = tokio::spawn(remove_when_abandoned(Arc::downgrade(&self.0), id.clone()));
        PartialValue {
            id,
            bytes: Vec::with_capacity(first.total_len.unwrap_or_default()),
            total_len: first.total_len,
            abandoned_at: first.abandoned_at,
            expiry: expiry.abort_handle(),
        }
    }
}

struct PartialValue<Id> {
    id: Id,
    bytes: Vec<u8>,
    total_len: Option<usize>,
    abandoned_at: Instant,
    expiry: AbortHandle,
}

impl<Id> PartialValue<Id> {
    fn is_continued_by(&self, piece: &Piece<'_>) -> bool {
        piece.total_len == self.total_len && piece.offset <= self.bytes.len()
    }

    fn append(&mut self, piece: &Piece<'_>) {
        let repeated_len = self.bytes.len() - piece.offset;
        if let Some(new_bytes) = piece.bytes.get(repeated_len..) {
            self.bytes.extend_from_slice(new_bytes);
        }
        self.abandoned_at = piece.abandoned_at;
    }

    fn is_complete(&self) -> bool {
        self.total_len.is_some_and(|total_len| self.bytes.len() >= total_len)
    }

    fn into_bytes(mut self) -> Bytes {
        std::mem::take(&mut self.bytes).into()
    }
}

impl<Id> Drop for PartialValue<Id> {
    fn drop(&mut self) {
        self.expiry.abort();
    }
}

fn position<Id: PartialEq>(values: &[PartialValue<Id>], id: &Id) -> Option<usize> {
    values.iter().position(|value| value.id == *id)
}

fn reserved_len(received_len: usize, total_len: Option<usize>) -> usize {
    total_len.unwrap_or(received_len).max(RESERVED_LEN_MIN)
}

/// Returns whether the value at `index`, which may be a new one at the end, can reserve `len` bytes in all.
fn has_room<Id>(values: &[PartialValue<Id>], index: usize, len: usize) -> bool {
    const OLDEST: usize = 0;
    let others = values.iter().enumerate().filter(|(other, _)| *other != OLDEST && *other != index);
    let others_len: usize = others.map(|(_, value)| reserved_len(value.bytes.len(), value.total_len)).sum();
    index == OLDEST || others_len + len <= TOTAL_LEN_MAX
}

async fn remove_when_abandoned<Id: PartialEq>(table: Weak<Table<Id>>, id: Id) {
    loop {
        let abandoned_at = {
            let Some(table) = table.upgrade() else { return };
            let mut values = table.lock();
            let Some(index) = position(&values, &id) else { return };
            if Instant::now() >= values[index].abandoned_at {
                values.remove(index);
                return;
            }
            values[index].abandoned_at
        };
        sleep_until(abandoned_at).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3);

    fn piece(bytes: &[u8], offset: usize, total_len: Option<usize>) -> Piece<'_> {
        Piece { offset, bytes, total_len, abandoned_at: Instant::now() + TIMEOUT }
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_pieces_are_skipped_and_a_gap_is_an_error() {
        let values = PartialValues::default();
        let add = |bytes, offset| values.add("k", &piece(bytes, offset, Some(6)));
        assert_eq!(add(b"cd", 2), Err(PieceError::OutOfOrder));
        assert_eq!(add(b"ab", 0), Ok(None));
        assert_eq!(add(b"ef", 4), Err(PieceError::OutOfOrder));
        assert_eq!(add(b"cd", 2), Ok(None));
        assert_eq!(add(b"ab", 0), Ok(None));
        assert_eq!(values.add("k", &piece(b"e", 4, Some(5))), Err(PieceError::OutOfOrder), "another length");
        assert_eq!(add(b"ef", 4), Ok(Some("abcdef".into())));
        assert_eq!(add(b"ef", 4), Err(PieceError::OutOfOrder), "a value is returned once");
    }

    #[tokio::test(start_paused = true)]
    async fn value_waits_for_room_until_another_is_abandoned() {
        let values = PartialValues::default();
        let begin = |id, len| values.add(id, &piece(b"a", 0, Some(len)));
        assert_eq!(begin("oldest", TOTAL_LEN_MAX + 1), Ok(None));
        assert_eq!(begin("second", TOTAL_LEN_MAX), Ok(None));
        sleep(TIMEOUT * 2 / 3).await;
        assert_eq!(begin("third", 2), Err(PieceError::NoRoom));
        sleep(TIMEOUT * 2 / 3).await;
        assert!(values.0.lock().is_empty());
        assert_eq!(begin("third", 2), Ok(None));
    }

    #[tokio::test(start_paused = true)]
    async fn value_of_unknown_length_is_kept_while_its_sender_waits_for_room() {
        let values = PartialValues::default();
        values.add("oldest", &piece(b"a", 0, None)).unwrap();
        values.add("large", &piece(&vec![0; TOTAL_LEN_MAX], 0, None)).unwrap();
        let add_last_piece = || values.add("large", &piece(b"z", TOTAL_LEN_MAX, None));
        for offset in 1..4 {
            sleep(TIMEOUT * 2 / 3).await;
            assert_eq!(values.add("oldest", &piece(b"b", offset, None)), Ok(None));
            assert_eq!(add_last_piece(), Err(PieceError::NoRoom));
        }
        assert_eq!(values.take(&"oldest").unwrap(), "abbb");
        assert_eq!(add_last_piece(), Ok(None));
        assert_eq!(values.take(&"large").unwrap().len(), TOTAL_LEN_MAX + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn short_pieces_cannot_fill_the_table_with_values() {
        let values = PartialValues::default();
        let accepted = (0..2_000).filter(|id| values.add(*id, &piece(b"a", 0, None)).is_ok());
        assert_eq!(accepted.count(), 1 + TOTAL_LEN_MAX / RESERVED_LEN_MIN);
    }
}
