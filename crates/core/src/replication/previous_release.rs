//! Sends and receives the large values of records in pieces, as a node of the previous release does.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    Change, Error, ErrorKind, Value,
    cluster::Cluster,
    message::{PIECE_LEN, PeerError, Record, RecordId, RecordsOp, RecordsReply, SentRecord},
    replication::{Records, batches::transfer_time},
    support::previous_release::{PartialValues, Piece, PieceError},
};

/// The maximum size of one value, which is all that a journal holds.
const ASSEMBLED_LEN_MAX: usize = 1 << 30;

/// How long a value is kept after its latest piece was sent or received. By then the other side has given up.
const PARTIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// How many values are kept in memory while peers fetch their pieces. Any others are read again for each piece.
const OUTGOING_MAX: usize = 4;

/// The timeout for sending one piece of a large value.
const PIECE_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before a piece is offered again to a member that had no room for it.
const PIECE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The time that a member gets to send a piece, in addition to the time for reading the value.
const FETCH_PIECE_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// Sends the large values of `records` ahead. Returns the records without them, and the turns, which have to last
    /// until those have been sent.
    pub(super) async fn send_values(
        &self,
        cluster: &Cluster,
        to: &Arc<str>,
        records: Vec<Record>,
        deadline: Instant,
    ) -> Result<(Vec<SentRecord>, Vec<OwnedMutexGuard<()>>), PeerError> {
        let (mut ready, mut turns) = (Vec::new(), Vec::new());
        for record in records {
            let (sent, large_value) = split_for_sending(record);
            if let Some(value) = large_value {
                let turn = timeout_at(deadline, self.take(to, &sent.record.id)).await;
                turns.push(turn.map_err(|_| PeerError::not_sent("the value is still being sent to this member"))?);
                // Pieces have no effect without their record, so this failure counts as "not sent".
                let result = send_pieces(cluster, to, &sent.record.id, &value, deadline).await;
                result.map_err(|error| PeerError::not_sent(error.to_string()))?;
            }
            ready.push(sent);
        }
        Ok((ready, turns))
    }

    /// Waits for the turn, which lasts until the guard is dropped.
    async fn take(&self, to: &Arc<str>, id: &RecordId) -> OwnedMutexGuard<()> {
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
pub(super) struct OutgoingValues(Arc<Mutex<HashMap<RecordId, (Bytes, Instant)>>>);

impl OutgoingValues {
    /// Returns the piece of a record's value that starts at `offset`. It is empty if the record is gone.
    pub(super) async fn piece(&self, records: &dyn Records, id: RecordId, offset: u64) -> Result<Bytes, Error> {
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
            values.insert(id, (value.clone(), Instant::now()));
            self.drop_abandoned_later();
        }
        Ok(value.slice(start..end))
    }

    /// Frees a value if its receiver asks for no further piece.
    fn drop_abandoned_later(&self) {
        let values = self.0.clone();
        tokio::spawn(async move {
            sleep(PARTIAL_TIMEOUT).await;
            values.lock().retain(|_, (_, used_at)| used_at.elapsed() < PARTIAL_TIMEOUT);
        });
    }
}

/// Sends a large value ahead of its record, and waits while the member has no room for it.
async fn send_pieces(
    cluster: &Cluster,
    to: &str,
    id: &RecordId,
    value: &Bytes,
    deadline: Instant,
) -> Result<(), PeerError> {
    let mut offset = 0;
    while offset < value.len() {
        let bytes = value.slice(offset..value.len().min(offset + PIECE_LEN));
        let op = RecordsOp::Piece { id: id.clone(), offset: offset as u64, bytes };
        match cluster.send_records_op(to, &id.place.group, op, deadline.min(Instant::now() + PIECE_TIMEOUT)).await {
            Ok(_) => offset += PIECE_LEN,
            Err(PeerError::Remote(error))
                if error.kind() == ErrorKind::Overloaded && Instant::now() + PIECE_RETRY_DELAY < deadline =>
            {
                sleep(PIECE_RETRY_DELAY).await;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the complete record, after fetching its value in pieces if `from` has left it out.
pub(super) async fn fetch_value(cluster: &Cluster, from: &str, sent: SentRecord) -> Result<Record, PeerError> {
    let SentRecord { record, large_value_len } = sent;
    let len = usize::try_from(large_value_len).unwrap_or(usize::MAX).min(ASSEMBLED_LEN_MAX);
    let (mut value, wait) = (BytesMut::new(), FETCH_PIECE_TIMEOUT + transfer_time(len));
    while value.len() < len {
        let request = RecordsOp::FetchPiece { id: record.id.clone(), offset: value.len() as u64 };
        match cluster.send_records_op(from, &record.id.place.group, request, Instant::now() + wait).await? {
            RecordsReply::Piece(piece) if !piece.is_empty() => value.extend_from_slice(&piece),
            _ => return Err(PeerError::interrupted("the value is shorter than announced")),
        }
    }
    with_value(record, value.freeze(), large_value_len).map_err(PeerError::Remote)
}

/// Attaches a separately sent value to its record, checking the length.
fn with_value(record: Record, bytes: Bytes, large_value_len: u64) -> Result<Record, Error> {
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

    #[tokio::test(start_paused = true)]
    async fn value_is_read_from_the_journal_once_for_all_its_pieces() {
        use crate::testing::fake_records::FakeRecords;

        let (outgoing, disk) = (OutgoingValues::default(), FakeRecords::new());
        let large = record(2 * PIECE_LEN + 1);
        disk.append(vec![large.clone()]).await.unwrap();
        let piece_len = async |number: usize| {
            outgoing.piece(&disk, large.id.clone(), (number * PIECE_LEN) as u64).await.unwrap().len()
        };
        assert_eq!(piece_len(0).await, PIECE_LEN);
        sleep(2 * PARTIAL_TIMEOUT).await;
        assert!(outgoing.0.lock().is_empty(), "the receiver has given up");
        assert_eq!(piece_len(0).await, PIECE_LEN);
        disk.discard(vec![large.id.clone()]).await.unwrap();
        assert_eq!([piece_len(1).await, piece_len(2).await], [PIECE_LEN, 1]);
        assert_eq!(piece_len(0).await, 0, "the last piece frees the value");
    }
}
