//! What each command does to one key.
//!
//! A command is a function of a [`Target`] and its arguments, of which the first is the key's name. The table in
//! `commands.rs` has checked their number.

pub(crate) mod expiry;
pub(crate) mod hashes;
mod numbers;
pub(crate) mod strings;

use std::time::Duration;

use larder_core::{Error, ErrorKind, Value, edit::Draft};

use self::hashes::Hash;
use crate::{
    commands::KeyCommand,
    wire::{Args, Reply, Result},
};

/// How many bytes the commands of one batch, or of one edit, may return and copy. A short request can name a
/// large value a million times.
pub(crate) const COST_MAX: usize = 512 << 20;

const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

/// One key, while a sequence of commands runs on it.
pub(crate) struct Target<'a> {
    draft: &'a mut Draft,
    /// The draft's hash, so that a sequence decodes and encodes it only once.
    hash: Option<Box<Hash>>,
    /// The time at the node that received the commands.
    pub(crate) wall_ms: i64,
    /// Counts toward [`COST_MAX`].
    pub(crate) cost: usize,
    pub(crate) script_time: Duration,
    /// The limit that the sequence has exceeded. Its changes are then dropped.
    pub(crate) exceeded: Option<Error>,
}

impl<'a> Target<'a> {
    pub(crate) fn new(draft: &'a mut Draft, wall_ms: i64) -> Self {
        Self { draft, hash: None, wall_ms, cost: 0, script_time: Duration::ZERO, exceeded: None }
    }

    #[inline]
    pub(crate) fn apply(&mut self, command: &KeyCommand, args: Args<'_>) -> Result {
        self.charge(0)?;
        let reply = (command.apply)(self, args)?;
        self.charge(reply.cost())?;
        Ok(reply)
    }

    /// Completes the draft.
    pub(crate) fn finish(self) -> std::result::Result<(), Error> {
        if let Some(value) = self.hash.and_then(|hash| hash.encode_if_changed()) {
            self.draft.update(value);
        }
        self.exceeded.map_or(Ok(()), Err)
    }

    #[inline]
    fn charge(&mut self, cost: usize) -> Result<()> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > COST_MAX {
            self.exceeded = Some(cost_error());
        }
        self.exceeded.clone().map_or(Ok(()), |error| Err(error.into()))
    }

    fn exists(&self) -> bool {
        self.draft.value().is_some()
    }

    fn string(&self) -> Result<Option<&Value>> {
        match self.draft.value() {
            Some(value) if hashes::is_hash(value) => Err(WRONG_TYPE.into()),
            value => Ok(value),
        }
    }

    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        self.check_len(bytes.len())?;
        self.hash = None;
        self.draft.put(bytes.to_vec().into());
        Ok(())
    }

    fn remove(&mut self) {
        self.hash = None;
        self.draft.remove();
    }

    fn check_len(&self, len: usize) -> Result<()> {
        let max = self.draft.value_len_max();
        if len > max {
            return Err(format!("ERR string exceeds maximum allowed size (max_value is {max})").into());
        }
        Ok(())
    }
}

#[cold]
pub(crate) fn cost_error() -> Error {
    let message = format!("these commands return or copy more than {} MiB: send fewer at once", COST_MAX >> 20);
    Error::new(ErrorKind::TooLarge, message)
}

pub(crate) fn exists(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::count(key.exists()))
}

pub(crate) fn del(key: &mut Target<'_>, _: Args<'_>) -> Result {
    let existed = key.exists();
    key.remove();
    Ok(Reply::count(existed))
}

pub(crate) fn type_of(key: &mut Target<'_>, _: Args<'_>) -> Result {
    Ok(Reply::Status(key.draft.value().map_or("none", type_name).into()))
}

pub(crate) fn type_name(value: &Value) -> &'static str {
    if hashes::is_hash(value) { "hash" } else { "string" }
}
