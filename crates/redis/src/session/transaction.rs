//! [`Transaction`] queues the commands between `MULTI` and `EXEC`.

use crate::wire::{Args, Result, encode_request};

/// The most words in a transaction. django-redis deletes all keys that match a pattern in one, with two words each.
const QUEUED_WORDS_MAX: usize = 2 << 20;

/// The size limit of a transaction, which equals that of one request.
const QUEUED_LEN_MAX: usize = 512 << 20;

#[derive(Default)]
pub(super) struct Transaction {
    requests: Vec<u8>,
    words: usize,
    is_aborted: bool,
}

impl Transaction {
    pub(super) fn push(&mut self, request: Args<'_>) -> Result<()> {
        if !self.is_aborted {
            encode_request(&mut self.requests, request, &[]);
            self.words += request.len();
        }
        if self.words > QUEUED_WORDS_MAX || self.len() > QUEUED_LEN_MAX {
            self.abort();
            let mib = QUEUED_LEN_MAX >> 20;
            return Err(format!("ERR a transaction may have {QUEUED_WORDS_MAX} words and {mib} MiB: split it").into());
        }
        Ok(())
    }

    /// Makes `EXEC` fail, because a command was refused.
    pub(super) fn abort(&mut self) {
        *self = Self { is_aborted: true, ..Self::default() };
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn into_requests(self) -> Result<Vec<u8>> {
        if self.is_aborted {
            return Err("EXECABORT Transaction discarded because of previous errors.".into());
        }
        Ok(self.requests)
    }
}
