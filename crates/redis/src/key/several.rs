//! [`NamedTargets`] runs whole commands on the keys of one edit, for scripts and atomic transactions.

use std::collections::HashMap;

use foldhash::fast::RandomState;
use indexmap::IndexMap;
use larder_core::{Error, ErrorKind, Key, internal::Refusal};
use smallvec::SmallVec;

use super::Target;
use crate::{
    commands::{self, COMMANDS, KeyCommand, Keys, Kind, SessionCommand},
    pubsub::Publication,
    wire::{Args, Reply, ReplyError, Result},
};

const OTHER_KEY: &str = "a script can't use a key other than its KEYS, except within a group that has sharded = false";

pub(crate) enum NamedTargets<'t, 'a> {
    /// A script's only key, and its name. A script without keys has a target, but no name.
    One(&'t mut Target<'a>, Option<&'t [u8]>),
    /// The same in a group with one owner. Any other key ends the edit, so that the script can run again on several.
    OneAtFirst(&'t mut Target<'a>, Option<&'t [u8]>),
    Several(&'t mut TargetTable<'a>),
}

type KeyLocator<'a> = &'a dyn Fn(&[u8]) -> Option<Key>;
type TargetOpener<'a> = &'a mut dyn FnMut(Key) -> Option<std::result::Result<Target<'a>, Error>>;

/// The keys of an edit of several. There is at least one.
pub(crate) struct TargetTable<'a> {
    pub(crate) targets: IndexMap<Key, Target<'a>, RandomState>,
    /// The indexes of the keys that the client has declared, by its names for them.
    pub(crate) declared: HashMap<&'a [u8], usize, RandomState>,
    /// Returns the key that any other name stands for, if it is in the same group.
    pub(crate) locate: KeyLocator<'a>,
    /// Returns `None` unless this node has the whole group.
    pub(crate) open: TargetOpener<'a>,
}

impl TargetTable<'_> {
    fn index_of(&mut self, name: &[u8]) -> Result<usize> {
        if let Some(index) = self.declared.get(name) {
            return Ok(*index);
        }
        let key = (self.locate)(name).ok_or_else(|| ReplyError::unsupported(OTHER_KEY))?;
        if let Some(index) = self.targets.get_index_of(&key) {
            return Ok(index);
        }
        match (self.open)(key.clone()) {
            Some(Ok(target)) => Ok(self.targets.insert_full(key, target).0),
            Some(Err(error)) => Err(self.targets[0].exceeded.insert(error).clone().into()),
            None => Err(ReplyError::unsupported(OTHER_KEY)),
        }
    }
}

/// Ends a script without effect, so that it runs again as an edit of several keys.
fn other_key_error() -> Error {
    Refusal::NeedsMoreKeys.error(ErrorKind::Invalid, "the script needs further keys: nothing was written")
}

impl<'a> NamedTargets<'_, 'a> {
    pub(crate) fn run(&mut self, request: Args<'_>) -> Result {
        let (command, args) = (&COMMANDS[commands::find(request)?], &request[1..]);
        match &command.kind {
            Kind::Key(command) => {
                let steps = command.split(args)?.map(|args| Ok((self.index_of(args[0])?, args)));
                let steps = steps.collect::<Result<SmallVec<_, 2>>>()?;
                if matches!(command.keys, Keys::Pairs) {
                    steps.iter().try_for_each(|(_, args)| self.first().check_len(args[1].len()))?;
                }
                command.keys.combine(steps.into_iter().map(|(index, args)| self.apply(index, command, args).into()))
            }
            Kind::Session(command @ (SessionCommand::Rename | SessionCommand::RenameNx)) => {
                let (from, to) = (self.index_of(args[0])?, self.index_of(args[1])?);
                self.rename(from, to, *command == SessionCommand::Rename)
            }
            Kind::Session(SessionCommand::Joint(joint)) => {
                joint.keys(command.name, args)?.into_iter().try_for_each(|name| self.index_of(name).map(drop))?;
                joint.run(self, command.name, args)
            }
            Kind::Session(SessionCommand::Time) => {
                // A script may derive an absolute expiry from the reply, so both must use one clock.
                let first = self.first();
                first.wall_ms = first.context.clock.wall_ms();
                Ok(first.context.clock.time())
            }
            Kind::Session(SessionCommand::Publish(kind)) => Publication::of_command(*kind, args),
            Kind::Session(SessionCommand::Ping | SessionCommand::Echo) => Reply::echo(args),
            Kind::Session(_) => Err(ReplyError::unsupported(format!("{} is not allowed from a script", command.name))),
        }
    }

    /// Returns the target that counts the cost and the time of all.
    pub(crate) fn first(&mut self) -> &mut Target<'a> {
        self.target(0)
    }

    /// Deletes a key, and returns it for its new value.
    pub(super) fn clear(&mut self, name: &[u8]) -> Result<&mut Target<'a>> {
        self.run(&[b"del", name])?;
        let index = self.index_of(name)?;
        Ok(self.target(index))
    }

    fn target(&mut self, index: usize) -> &mut Target<'a> {
        match self {
            Self::One(target, _) | Self::OneAtFirst(target, _) => target,
            Self::Several(table) => &mut table.targets[index],
        }
    }

    fn apply(&mut self, index: usize, command: &KeyCommand, args: Args<'_>) -> Result {
        self.target(index).cost = self.first().cost;
        self.target(index).wall_ms = self.first().wall_ms;
        let result = self.target(index).apply(command, args);
        self.first().cost = self.target(index).cost;
        result
    }

    fn index_of(&mut self, name: &[u8]) -> Result<usize> {
        match self {
            Self::One(_, known) | Self::OneAtFirst(_, known) if *known == Some(name) => Ok(0),
            Self::One(..) => Err(ReplyError::unsupported(OTHER_KEY)),
            Self::OneAtFirst(target, _) => Err(target.exceeded.insert(other_key_error()).clone().into()),
            Self::Several(table) => table.index_of(name),
        }
    }

    fn rename(&mut self, from: usize, to: usize, may_replace: bool) -> Result {
        let source = self.target(from);
        source.store_collection();
        let (value, ttl) = (source.draft.value().cloned().ok_or(ReplyError::NO_SUCH_KEY)?, source.draft.ttl());
        let moves = from != to && (may_replace || !self.target(to).exists());
        if moves {
            self.target(from).remove();
            let target = self.target(to);
            target.remove();
            target.draft.put(value);
            target.draft.set_ttl(ttl);
        }
        Ok(if may_replace { Reply::OK } else { Reply::count(moves) })
    }
}
