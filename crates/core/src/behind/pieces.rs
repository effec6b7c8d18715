//! Packs records into messages, and splits and reassembles values that are too large to send inline.

use std::{collections::HashMap, iter::Peekable, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use super::{
    Record, RecordId,
    message::{PIECE_LEN, RECORDS_LEN, RECORDS_MAX, SentRecord},
};
use crate::{Change, Error, ErrorKind, Moment, Value};

/// The maximum total size of partly received values: eight values of the default maximum size.
const PARTIAL_LEN_MAX: usize = 64 << 20;

/// How long a partly received value is kept after its latest piece.
const PARTIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Reassembles large values from their pieces, per sender and record.
#[derive(Default)]
pub(super) struct ValueAssembler(Mutex<PartialValues>);

#[derive(Default)]
struct PartialValues {
    values: HashMap<(Arc<str>, RecordId), (BytesMut, Moment)>,
    len: usize,
}

impl ValueAssembler {
    /// Appends a piece. Pieces must arrive in order, and offset 0 restarts the value.
    pub(super) fn add(
        &self,
        from: &Arc<str>,
        id: RecordId,
        offset: u64,
        piece: &[u8],
        now: Moment,
    ) -> Result<(), Error> {
        let mut state = self.0.lock();
        let PartialValues { values, len } = &mut *state;
        if *len + piece.len() > PARTIAL_LEN_MAX {
            values.retain(|_, (bytes, touched)| {
                let keep = now.since(*touched) < PARTIAL_TIMEOUT;
                *len -= if keep { 0 } else { bytes.len() };
                keep
            });
        }
        if *len + piece.len() > PARTIAL_LEN_MAX {
            return Err(Error::new(ErrorKind::Overloaded, "this node is receiving too many large values"));
        }
        let (bytes, touched) = values.entry((from.clone(), id)).or_insert_with(|| (BytesMut::new(), now));
        if offset == 0 {
            *len -= bytes.len();
            bytes.clear();
        }
        if offset != bytes.len() as u64 {
            return Err(invalid("a piece of a value arrived out of order"));
        }
        bytes.extend_from_slice(piece);
        *touched = now;
        *len += piece.len();
        Ok(())
    }

    /// Returns the record with its reassembled value. Fails if pieces are missing.
    pub(super) fn assemble(&self, from: &Arc<str>, sent: SentRecord) -> Result<Record, Error> {
        let SentRecord { record, large_value_len } = sent;
        if large_value_len == 0 {
            return Ok(record);
        }
        let mut state = self.0.lock();
        let found = state.values.remove(&(from.clone(), record.id.clone()));
        let (bytes, _) = found.ok_or_else(|| invalid("the pieces of a value are missing"))?;
        state.len -= bytes.len();
        with_value(record, bytes.freeze(), large_value_len)
    }
}

/// Attaches a separately sent value to its record, checking the length.
pub(super) fn with_value(record: Record, bytes: Bytes, large_value_len: u64) -> Result<Record, Error> {
    if bytes.len() as u64 != large_value_len {
        return Err(invalid("the value's length differs from the announced length"));
    }
    let Change::Put(metadata) = &record.change else { return Err(invalid("a deletion has a value")) };
    let value = Value::new(bytes).with_tags(metadata.tags());
    let value = match metadata.content_type() {
        Some(content_type) => value.with_content_type(content_type),
        None => value,
    };
    Ok(Record { change: Change::Put(value), ..record })
}

/// Prepares a record for sending. A value that is too large to send inline is returned separately.
pub(super) fn split_for_sending(record: Record) -> (SentRecord, Option<Bytes>) {
    match &record.change {
        Change::Put(value) if value.len() > PIECE_LEN => {
            let (bytes, metadata) = (value.to_bytes(), Value::new(Bytes::new()).with_tags(value.tags()));
            let metadata = match value.content_type() {
                Some(content_type) => metadata.with_content_type(content_type),
                None => metadata,
            };
            let large_value_len = bytes.len() as u64;
            (SentRecord { record: Record { change: Change::Put(metadata), ..record }, large_value_len }, Some(bytes))
        }
        _ => (SentRecord { record, large_value_len: 0 }, None),
    }
}

/// Returns the size of a record's key and value, in bytes.
fn record_len(record: &Record) -> usize {
    let value_len = match &record.change {
        Change::Put(value) => value.len(),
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
    use crate::{Key, Version, behind::RecordKey, store::Tag};

    fn record(len: usize) -> Record {
        let id = RecordKey::new("g", Key::new(len.to_string()).unwrap()).at(Version::ZERO);
        let value = Value::new(vec![b'v'; len]).with_content_type("text/plain");
        Record::new(id, Change::Put(value.with_tags([Tag::of(b"t")].into_iter().collect())))
    }

    #[test]
    fn large_value_is_split_and_reassembled() {
        let (assembler, from, now) = (ValueAssembler::default(), Arc::from("a"), Moment::default());
        let (long, bytes) = split_for_sending(record(PIECE_LEN + 1));
        let bytes = bytes.unwrap();
        assert!(assembler.assemble(&from, long.clone()).is_err(), "nothing has come yet");
        for (number, piece) in bytes.chunks(PIECE_LEN).enumerate() {
            assembler.add(&from, long.record.id.clone(), (number * PIECE_LEN) as u64, piece, now).unwrap();
        }
        assert!(assembler.add(&from, long.record.id.clone(), 7, b"x", now).is_err(), "wrong offset");
        assert!(assembler.assemble(&Arc::from("b"), long.clone()).is_err(), "wrong sender");
        assert_eq!(assembler.assemble(&from, long).unwrap(), record(PIECE_LEN + 1));
        assert_eq!(assembler.0.lock().len, 0);
        let (short, bytes) = split_for_sending(record(PIECE_LEN));
        assert!(bytes.is_none());
        assert_eq!(assembler.assemble(&from, short).unwrap(), record(PIECE_LEN));
    }

    #[test]
    fn abandoned_partial_values_free_their_space() {
        let (assembler, from) = (ValueAssembler::default(), Arc::from("a"));
        let piece = vec![0; PARTIAL_LEN_MAX / 2];
        let id = |number| RecordKey::new("g", Key::new(vec![number]).unwrap()).at(Version::ZERO);
        let start = Moment::default();
        assembler.add(&from, id(1), 0, &piece, start).unwrap();
        assembler.add(&from, id(2), 0, &piece, start).unwrap();
        assert!(assembler.add(&from, id(3), 0, &piece, start).unwrap_err().is_retryable());
        assembler.add(&from, id(3), 0, &piece, start + PARTIAL_TIMEOUT).unwrap();
    }

    #[test]
    fn message_respects_the_size_limit_but_takes_at_least_one_record() {
        let all = [RECORDS_LEN, 1, RECORDS_LEN - 100, 50, 50];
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
