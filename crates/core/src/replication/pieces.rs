//! Packs records into messages, and splits and reassembles values that are too large to send inline.

use std::{
    collections::HashMap,
    iter::Peekable,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::OwnedMutexGuard, time::Instant};

use crate::{
    Change, Error, ErrorKind, Moment, Value,
    message::{PIECE_LEN, RECORDS_LEN, RECORDS_MAX, Record, RecordId, SentRecord},
    replication::Records,
    support::{PartialValues, Piece, PieceError},
};

/// The maximum size of one value, which is all that a journal holds.
const ASSEMBLED_LEN_MAX: usize = 1 << 30;

/// How long a value is kept after its latest piece was sent or received. By then the other side has given up.
const PARTIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// How many values are kept in memory while peers fetch their pieces. Any others are read again for each piece.
const OUTGOING_MAX: usize = 4;

/// The slowest disk on which a member still reads or writes a large value in time, in bytes per second.
const DISK_RATE_MIN: u64 = 8 << 20;

/// Reassembles large values from their pieces, per sender and record.
#[derive(Default)]
pub(super) struct ValueAssembler(PartialValues<(Arc<str>, RecordId)>);

impl ValueAssembler {
    /// Appends a piece. Only the record that follows the pieces announces the value's length.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Overloaded`] if there is no room yet. The sender may then offer the same piece again.
    pub(super) fn add(&self, from: &Arc<str>, id: RecordId, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        if bytes.is_empty() || offset.saturating_add(bytes.len()) > ASSEMBLED_LEN_MAX {
            return Err(invalid("a piece is empty, or its value is larger than a journal"));
        }
        let piece = Piece { offset, bytes, total_len: None, abandoned_at: Instant::now() + PARTIAL_TIMEOUT };
        match self.0.add((from.clone(), id), &piece) {
            Ok(_) => Ok(()),
            Err(PieceError::OutOfOrder) => Err(invalid("a piece of a value arrived out of order")),
            Err(PieceError::NoRoom) => {
                Err(Error::new(ErrorKind::Overloaded, "this node is receiving too many large values"))
            }
        }
    }

    /// Returns the record with its reassembled value. Fails if pieces are missing.
    pub(super) fn assemble(&self, from: &Arc<str>, sent: SentRecord) -> Result<Record, Error> {
        let SentRecord { record, large_value_len } = sent;
        if large_value_len == 0 {
            return Ok(record);
        }
        let id = (from.clone(), record.id.clone());
        let bytes = self.0.take(&id).ok_or_else(|| invalid("the pieces of a value are missing"))?;
        with_value(record, bytes, large_value_len)
    }
}

/// Lets one task at a time send a given value to a given member. A write and a transfer of its slot may both try, and
/// the first record to arrive would take the pieces that the other needs.
#[derive(Default)]
pub(super) struct SendTurns(Mutex<TurnLocks>);

type TurnLocks = HashMap<(Arc<str>, RecordId), Weak<tokio::sync::Mutex<()>>>;

impl SendTurns {
    /// Waits for the turn, which lasts until the guard is dropped.
    pub(super) async fn take(&self, to: &Arc<str>, id: &RecordId) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let entry = locks.entry((to.clone(), id.clone())).or_default();
            let lock = entry.upgrade().unwrap_or_default();
            *entry = Arc::downgrade(&lock);
            lock
        };
        lock.lock_owned().await
    }
}

/// The values whose pieces peers are fetching. Without it, each piece would read the whole value from the journal.
#[derive(Default)]
pub(super) struct OutgoingValues(Mutex<HashMap<RecordId, (Bytes, Moment)>>);

impl OutgoingValues {
    /// Returns the piece of a record's value that starts at `offset`. It is empty if the record is gone.
    pub(super) async fn piece(
        &self,
        records: &dyn Records,
        id: RecordId,
        offset: u64,
        now: Moment,
    ) -> Result<Bytes, Error> {
        let kept = self.0.lock().remove(&id);
        let value = match kept {
            Some((value, _)) => value,
            None => match records.record(id.clone()).await?.map(|record| record.change) {
                Some(Change::Put(value)) => value.into_bytes(),
                _ => Bytes::new(),
            },
        };
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(value.len());
        let end = value.len().min(start + PIECE_LEN);
        let mut values = self.0.lock();
        if end < value.len() && values.len() < OUTGOING_MAX {
            values.insert(id, (value.clone(), now));
        }
        Ok(value.slice(start..end))
    }

    /// Frees the values whose receivers have given up.
    pub(super) fn drop_abandoned(&self, now: Moment) {
        self.0.lock().retain(|_, (_, touched)| now.since(*touched) < PARTIAL_TIMEOUT);
    }
}

/// Returns the extra time that a member gets to read or write a large value of `len` bytes.
pub(super) fn disk_time(len: u64) -> Duration {
    Duration::from_millis(len.min(ASSEMBLED_LEN_MAX as u64) * 1_000 / DISK_RATE_MIN)
}

/// Attaches a separately sent value to its record, checking the length.
pub(super) fn with_value(record: Record, bytes: Bytes, large_value_len: u64) -> Result<Record, Error> {
    if bytes.len() as u64 != large_value_len {
        return Err(invalid("the value's length differs from the announced length"));
    }
    let Change::Put(metadata) = &record.change else { return Err(invalid("a deletion has a value")) };
    let value = Value::new(bytes).with_tags_of(metadata);
    let value = match metadata.marked_content_type() {
        Some(content_type) => value.with_content_type(content_type),
        None => value,
    };
    Ok(Record { change: Change::Put(value), ..record })
}

/// Prepares a record for sending. A value that is too large to send inline is returned separately.
pub(super) fn split_for_sending(record: Record) -> (SentRecord, Option<Bytes>) {
    match &record.change {
        Change::Put(value) if value.len() > PIECE_LEN => {
            let (bytes, metadata) = (value.to_bytes(), Value::new(Bytes::new()).with_tags_of(value));
            let metadata = match value.marked_content_type() {
                Some(content_type) => metadata.with_content_type(content_type),
                None => metadata,
            };
            let large_value_len = bytes.len() as u64;
            (SentRecord { record: Record { change: Change::Put(metadata), ..record }, large_value_len }, Some(bytes))
        }
        _ => (SentRecord { record, large_value_len: 0 }, None),
    }
}

/// Returns the size of a record's key, value and tags, in bytes.
pub(super) fn record_len(record: &Record) -> usize {
    let value_len = match &record.change {
        Change::Put(value) => value.len_with_tags(),
        Change::Delete => 0,
    };
    record.id.place.key.as_bytes().len() + value_len
}

/// Takes as many records as fit into one message.
pub(super) fn take_message(records: &mut Peekable<impl Iterator<Item = SentRecord>>) -> Vec<SentRecord> {
    take_batch(records, |sent| record_len(&sent.record))
}

/// Takes the next batch of records to replicate. Large values count in full, so the receiver buffers at most one per
/// batch.
pub(super) fn take_replica_batch(records: &mut Peekable<impl Iterator<Item = Record>>) -> Vec<Record> {
    take_batch(records, record_len)
}

fn take_batch<T>(records: &mut Peekable<impl Iterator<Item = T>>, len: impl Fn(&T) -> usize) -> Vec<T> {
    let (mut message, mut message_len) = (Vec::new(), 0);
    while let Some(next) = records.peek() {
        let next_len = len(next);
        if !message.is_empty() && (message.len() >= RECORDS_MAX || message_len + next_len > RECORDS_LEN) {
            break;
        }
        message_len += next_len;
        message.extend(records.next());
    }
    message
}

fn invalid(message: &str) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Key, Version, message::RecordKey, store::TagList};

    fn record(len: usize) -> Record {
        let id = RecordKey::new("g", Key::new(len.to_string()).unwrap()).at(Version::ZERO);
        let value = Value::new(vec![b'v'; len]).with_content_type("text/plain");
        Record::new(id, Change::Put(value.with_tag_list(TagList::from_names((0..16).map(|id| [id])).unwrap())))
    }

    #[tokio::test(start_paused = true)]
    async fn large_value_is_split_and_reassembled() {
        let assembler = ValueAssembler::default();
        let from = Arc::from("a");
        let (long, bytes) = split_for_sending(record(PIECE_LEN + 1));
        let bytes = bytes.unwrap();
        assert!(assembler.assemble(&from, long.clone()).is_err(), "nothing has come yet");
        for (number, piece) in bytes.chunks(PIECE_LEN).enumerate() {
            assembler.add(&from, long.record.id.clone(), (number * PIECE_LEN) as u64, piece).unwrap();
        }
        assert!(assembler.add(&from, long.record.id.clone(), 2 * PIECE_LEN as u64, b"x").is_err(), "a gap");
        assert!(assembler.assemble(&Arc::from("b"), long.clone()).is_err(), "wrong sender");
        assert_eq!(assembler.assemble(&from, long.clone()).unwrap(), record(PIECE_LEN + 1));
        assert!(assembler.assemble(&from, long).is_err(), "the value was freed");
        let (short, bytes) = split_for_sending(record(PIECE_LEN));
        assert!(bytes.is_none());
        assert_eq!(assembler.assemble(&from, short).unwrap(), record(PIECE_LEN));
    }

    #[tokio::test]
    async fn value_is_read_from_the_journal_once_for_all_its_pieces() {
        use crate::testing::fake_records::FakeRecords;

        let (outgoing, disk, now) = (OutgoingValues::default(), FakeRecords::new(), Moment::default());
        let large = record(2 * PIECE_LEN + 1);
        disk.append(vec![large.clone()]).await.unwrap();
        let piece_len = async |number: usize| {
            outgoing.piece(&disk, large.id.clone(), (number * PIECE_LEN) as u64, now).await.unwrap().len()
        };
        assert_eq!(piece_len(0).await, PIECE_LEN);
        disk.discard(vec![large.id.clone()]).await.unwrap();
        assert_eq!([piece_len(1).await, piece_len(2).await], [PIECE_LEN, 1]);
        assert_eq!(piece_len(0).await, 0, "the last piece frees the value");
    }

    #[test]
    fn message_respects_the_size_limit_but_takes_at_least_one_record() {
        let all = [RECORDS_LEN, 1, RECORDS_LEN - 500, 50, 50];
        let mut records = all.map(|len| split_for_sending(record(len)).0).into_iter().peekable();
        let lens = std::iter::from_fn(|| Some(take_message(&mut records).len()).filter(|len| *len > 0));
        assert_eq!(lens.collect::<Vec<_>>(), [1, 3, 1]);
    }

    #[test]
    fn replica_batch_holds_at_most_one_large_value() {
        let all = [1, PIECE_LEN + 1, PIECE_LEN + 1, 1, 1];
        let mut records = all.map(record).into_iter().peekable();
        let lens = std::iter::from_fn(|| Some(take_replica_batch(&mut records).len()).filter(|len| *len > 0));
        assert_eq!(lens.collect::<Vec<_>>(), [1, 1, 1, 2]);
    }
}
