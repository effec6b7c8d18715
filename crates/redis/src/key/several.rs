//! [`NamedTargets`] runs whole commands on the keys of one edit, for scripts and atomic transactions.

use smallvec::SmallVec;

use super::Target;
use crate::{
    commands::{self, COMMANDS, Kind, SessionCommand},
    script,
    wire::{Args, Reply, ReplyError, Result},
};

pub(crate) struct NamedTargets<'t, 'a> {
    /// The client's name for each target. A script without keys has a target, but no name.
    pub(crate) names: Args<'t>,
    pub(crate) targets: &'t mut [Target<'a>],
}

impl NamedTargets<'_, '_> {
    pub(crate) fn run(&mut self, request: Args<'_>) -> Result {
        let (command, args) = (&COMMANDS[commands::find(request)?], &request[1..]);
        match &command.kind {
            Kind::Key(command) => {
                let steps = command.split(args)?.map(|args| Ok((self.index_of(args[0])?, args)));
                let steps = steps.collect::<Result<SmallVec<[_; 2]>>>()?;
                command
                    .keys
                    .combine(steps.into_iter().map(|(index, args)| self.targets[index].apply(command, args).into()))
            }
            Kind::Session(command @ (SessionCommand::Rename | SessionCommand::RenameNx)) => {
                self.rename(self.index_of(args[0])?, self.index_of(args[1])?, *command == SessionCommand::Rename)
            }
            Kind::Session(SessionCommand::Joint(joint)) => {
                joint.keys(command.name, args)?.into_iter().try_for_each(|name| self.index_of(name).map(drop))?;
                joint.run(self, command.name, args)
            }
            Kind::Session(SessionCommand::Time) => Ok(script::time(self.targets[0].wall_ms)),
            Kind::Session(_) => Err(ReplyError::unsupported(format!("{} is not allowed from a script", command.name))),
        }
    }

    fn index_of(&self, name: &[u8]) -> Result<usize> {
        let index = self.names.iter().position(|known| *known == name);
        index.ok_or_else(|| ReplyError::unsupported("a script can't use a key other than its KEYS"))
    }

    fn rename(&mut self, from: usize, to: usize, may_replace: bool) -> Result {
        self.targets[from].store_collection();
        let draft = &self.targets[from].draft;
        let (value, ttl) = (draft.value().cloned().ok_or(ReplyError::NO_SUCH_KEY)?, draft.ttl());
        let moves = from != to && (may_replace || !self.targets[to].exists());
        if moves {
            self.targets[from].remove();
            self.targets[to].remove();
            self.targets[to].draft.put(value);
            self.targets[to].draft.set_ttl(ttl);
        }
        Ok(if may_replace { Reply::OK } else { Reply::count(moves) })
    }
}
