//! What each command does to one key.
//!
//! A command is a function of a [`Target`] and its arguments, of which the first is the key's name. The table in
//! `commands.rs` declares each command's arity, so the number of arguments is already checked.

mod clock;
mod collection;
pub(crate) mod expiry;
mod flat;
pub(crate) mod hashes;
mod joint;
mod members;
mod numbers;
mod scan;
pub(crate) mod sets;
mod several;
pub(crate) mod sorted_sets;
pub(crate) mod strings;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use larder_core::{
    Error, ErrorKind, Node, Value,
    internal::{Draft, put_item},
    stats::Striped,
};

use self::{
    clock::CommandClock,
    collection::{Collection, CollectionKind, CollectionModels},
    flat::KeptIndexes,
    scan::ScanOrders,
};
pub(crate) use self::{
    joint::JointCommand,
    several::{NamedTargets, TargetTable},
};
use crate::{
    commands::{Access, KeyCommand},
    pubsub::Channels,
    unsupported::Unsupported,
    wire::{Args, Reply, ReplyError, Result, integer},
};

/// How many bytes the commands of one batch, or of one edit, may return and copy. A short request can name a
/// large value a million times.
pub(crate) const COST_MAX: usize = 512 << 20;

const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

/// About how much memory the store needs for an entry beside its key and value.
const ENTRY_OVERHEAD_LEN: usize = 80;

/// What the commands share that run on one node, for its own clients and for those of its peers.
pub(crate) struct KeyContext {
    indexes: KeptIndexes,
    scan_orders: ScanOrders,
    models: CollectionModels,
    pub(crate) clock: CommandClock,
    pub(crate) channels: Arc<Channels>,
    pub(crate) unsupported: Unsupported,
    /// The reads of a key that exists, and of one that doesn't.
    pub(crate) hits: Striped,
    pub(crate) misses: Striped,
}

impl KeyContext {
    pub(crate) fn new(node: &Node) -> Self {
        Self {
            indexes: KeptIndexes::default(),
            scan_orders: ScanOrders::default(),
            models: CollectionModels::default(),
            clock: CommandClock::new(node.identity().clone()),
            channels: Arc::default(),
            unsupported: Unsupported::default(),
            hits: Striped::default(),
            misses: Striped::default(),
        }
    }
}

/// One key, while a sequence of commands runs on it.
pub(crate) struct Target<'a> {
    draft: &'a mut Draft,
    pub(crate) context: &'a KeyContext,
    /// The draft's collection, so that a sequence of changes copies it only once.
    collection: Option<Box<Collection>>,
    /// The time at the node that received the commands, until one of them asks for this node's.
    pub(crate) wall_ms: i64,
    /// Counts toward [`COST_MAX`].
    pub(crate) cost: usize,
    pub(crate) script_time: Duration,
    /// The limit that the sequence has exceeded. Its changes are then dropped.
    pub(crate) exceeded: Option<Error>,
}

impl<'a> Target<'a> {
    pub(crate) fn new(draft: &'a mut Draft, context: &'a KeyContext, wall_ms: i64) -> Self {
        Self { draft, context, collection: None, wall_ms, cost: 0, script_time: Duration::ZERO, exceeded: None }
    }

    #[inline]
    pub(crate) fn apply(&mut self, command: &KeyCommand, args: Args<'_>) -> Result {
        self.charge(0)?;
        self.count(command);
        let reply = (command.apply)(self, args)?;
        self.charge(reply.cost())?;
        Ok(reply)
    }

    /// As in Redis, a command that returns the value is a read, and a script counts by its calls.
    #[inline]
    fn count(&mut self, command: &KeyCommand) {
        match (command.access, command.name) {
            (Access::Both, "eval" | "eval|open") => {}
            (Access::Read | Access::Part, _) | (Access::Both, "getex" | "getdel" | "getset") => {
                if self.exists() {
                    self.context.hits.add(1);
                    self.draft.uses.hits += 1;
                } else {
                    self.context.misses.add(1);
                    self.draft.uses.misses += 1;
                }
            }
            (Access::Write | Access::Both, _) => self.draft.uses.writes += 1,
        }
    }

    /// Completes the draft.
    pub(crate) fn finish(mut self) -> std::result::Result<(), Error> {
        self.store_collection();
        self.exceeded.map_or(Ok(()), Err)
    }

    fn store_collection(&mut self) {
        let Some(collection) = self.collection.take() else { return };
        let has_changed_items = collection.has_changed_items();
        let Some(value) = collection.into_changed_value(&self.context.models, &self.context.indexes) else { return };
        if has_changed_items { self.draft.update(value) } else { self.draft.reshape(value) }
    }

    /// Returns the key's collection, which is empty if the key is missing.
    fn collection(&mut self, kind: CollectionKind) -> Result<&mut Collection> {
        if self.draft.value().is_some_and(|value| CollectionKind::of(value) != Some(kind)) {
            return Err(WRONG_TYPE.into());
        }
        let open = || Collection::open(kind, self.draft, &self.context.indexes).map(Box::new);
        let collection = self.collection.take().filter(|it| it.kind == kind).or_else(open).ok_or(WRONG_TYPE)?;
        Ok(self.collection.insert(collection))
    }

    /// Gives a missing key a collection of `items`, whose names are distinct. That is far cheaper than adding each.
    fn fill<T: AsRef<[u8]>>(&mut self, kind: CollectionKind, mut items: Vec<[T; 2]>) {
        items.sort_by(|[one, _], [other, _]| one.as_ref().cmp(other.as_ref()));
        let mut bytes = Vec::new();
        for [name, value] in &items {
            put_item(&mut bytes, name.as_ref(), value.as_ref());
        }
        if !items.is_empty() {
            self.collection = None;
            self.draft.put(self.context.models.value_of(kind, bytes.into()));
        }
    }

    /// Returns whether the item is new.
    fn insert(&mut self, kind: CollectionKind, name: &[u8], value: &[u8]) -> Result<bool> {
        self.charge(name.len() + value.len())?;
        if !self.exists() {
            // Later commands see the key's type and ttl in the draft. `finish` adds the items.
            self.draft.put(self.context.models.value_of(kind, Bytes::new()));
        }
        Ok(!self.collection(kind)?.set(name, Some(value)))
    }

    /// Returns how many of the items were there. The key goes with its last item.
    fn remove_items(&mut self, kind: CollectionKind, names: &[impl AsRef<[u8]>]) -> Result<usize> {
        let collection = self.collection(kind)?;
        let count = names.iter().filter(|name| collection.set(name.as_ref(), None)).count();
        if collection.len() == 0 && self.exists() {
            self.remove();
        }
        Ok(count)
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
        check_string(self.draft.value())
    }

    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        self.check_len(bytes.len())?;
        self.collection = None;
        self.draft.put(bytes.to_vec().into());
        Ok(())
    }

    fn remove(&mut self) {
        self.collection = None;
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

/// Fails if `value` is a collection.
#[inline]
pub(crate) fn check_string(value: Option<&Value>) -> Result<Option<&Value>> {
    match value {
        Some(value) if CollectionKind::of(value).is_some() => Err(WRONG_TYPE.into()),
        value => Ok(value),
    }
}

pub(crate) fn type_name(value: &Value) -> &'static str {
    CollectionKind::of(value).map_or("string", CollectionKind::name)
}

/// Runs `MEMORY USAGE`. The value's size is known, so the number of samples means nothing.
pub(crate) fn memory_usage(key: &mut Target<'_>, args: Args<'_>) -> Result {
    match &args[1..] {
        [] => {}
        [option, count] if option.eq_ignore_ascii_case(b"samples") => drop(integer(count)?),
        _ => return Err(ReplyError::SYNTAX),
    }
    key.store_collection();
    Ok(key.draft.value().map_or(Reply::Null, |value| Reply::count(args[0].len() + value.len() + ENTRY_OVERHEAD_LEN)))
}
