//! Packs records into messages.

use std::{iter::Peekable, time::Duration};

use crate::{
    Change,
    message::{RECORDS_LEN, RECORDS_MAX, Record},
};

/// Returns the size of a record's key, value and tags, in bytes.
pub(super) fn record_len(record: &Record) -> usize {
    let value_len = match &record.change {
        Change::Put(value) => value.len_with_tags(),
        Change::Delete => 0,
    };
    record.id.place.key.as_bytes().len() + value_len
}

/// Returns the extra time that a member gets to receive and store `len` bytes: a second for each full message. The link
/// ends the wait sooner if the member falls silent.
pub(super) fn transfer_time(len: usize) -> Duration {
    Duration::from_secs((len / RECORDS_LEN) as u64)
}

/// Takes as many records as fit into one message, and at least one.
pub(super) fn take_batch(records: &mut Peekable<impl Iterator<Item = Record>>) -> Vec<Record> {
    let (mut batch, mut batch_len) = (Vec::new(), 0);
    while let Some(next) = records.peek() {
        let next_len = record_len(next);
        if !batch.is_empty() && (batch.len() >= RECORDS_MAX || batch_len + next_len > RECORDS_LEN) {
            break;
        }
        batch_len += next_len;
        batch.extend(records.next());
    }
    batch
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Key, Value, Version, message::RecordKey};

    #[test]
    fn batch_respects_the_size_limit_but_takes_at_least_one_record() {
        let record = |len: usize| {
            let id = RecordKey::new("g", Key::new("k").unwrap()).at(Version::ZERO);
            Record::new(id, Change::Put(Value::new(vec![b'v'; len])))
        };
        let mut records = [2 * RECORDS_LEN, 1, RECORDS_LEN - 100, 50, 50].map(record).into_iter().peekable();
        let lens = std::iter::from_fn(|| Some(take_batch(&mut records).len()).filter(|len| *len > 0));
        assert_eq!(lens.collect::<Vec<_>>(), [1, 3, 1]);
    }
}
