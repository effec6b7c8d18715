//! Gets several keys for one response, within the memory that a server has for its responses.
//!
//! The size of a response is unknown until its values have arrived, and a burst of requests would by then hold all of
//! theirs. So each value needs room as it arrives. Once there is none, the attempt ends, and the server waits
//! for room for all values before it asks again.

use std::{sync::Arc, time::Duration};

use tokio::sync::Notify;

use super::ReadPath;
use crate::{Answer, Error, ErrorKind, Value, group::limits::GET_MANY_VALUES_LEN_MAX};

/// By how much an estimate may exceed the values that have arrived. The first may be the only large one, and a request
/// that waits for too much room holds up the others.
const ESTIMATE_GROWTH_MAX: usize = 8;

/// The outcome of [`ReadPath::gather_answers`].
pub enum Gathered {
    /// The result for each key.
    Answers(Vec<Result<Answer, Error>>),
    /// The values were dropped for lack of room.
    NoRoom {
        /// The expected length of all values, judging by those that had arrived.
        values_len: usize,
    },
}

impl ReadPath {
    /// Like [`get_many`](crate::Group::get_many), and calls `reserve` with the total length of the values whenever it
    /// grows.
    ///
    /// Values beyond [`GET_MANY_VALUES_LEN_MAX`] are replaced by an error with `full_message`.
    ///
    /// # Errors
    ///
    /// Fails if there are too many keys.
    pub async fn gather_answers<K: AsRef<[u8]>>(
        self: &Arc<Self>,
        keys: &[K],
        timeout: Duration,
        full_message: &'static str,
        mut reserve: impl FnMut(usize) -> bool + Send,
    ) -> Result<Gathered, Error> {
        let (mut values_len, mut value_count, mut has_room, lack) = (0, 0, true, Notify::new());
        let mut keep = |value: &Value| {
            let fits = values_len + value.len() <= GET_MANY_VALUES_LEN_MAX;
            if fits {
                values_len += value.len();
                value_count += 1;
                has_room = has_room && reserve(values_len);
            }
            if !has_room {
                lack.notify_one();
            }
            if fits && has_room { Ok(()) } else { Err(Error::new(ErrorKind::TooLarge, full_message)) }
        };
        // Waiting for a slow key would keep the room that is taken from others, and leave the next attempt no time.
        let answers = tokio::select! {
            biased;
            answers = self.get_many(keys, timeout, &mut keep) => Some(answers?),
            () = lack.notified() => None,
        };
        Ok(match answers {
            Some(answers) if has_room => Gathered::Answers(answers),
            Some(_) => Gathered::NoRoom { values_len },
            None => {
                let expected_len =
                    values_len.div_ceil(value_count).saturating_mul(keys.len().min(ESTIMATE_GROWTH_MAX * value_count));
                Gathered::NoRoom { values_len: expected_len.min(GET_MANY_VALUES_LEN_MAX) }
            }
        })
    }
}
