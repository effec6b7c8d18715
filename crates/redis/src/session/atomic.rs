//! [`AtomicCommands`] runs commands on keys with one hash tag as one edit. [`Watches`] holds what `WATCH` has read.

use std::borrow::Cow;

use bytes::Bytes;
use larder_core::{
    Group, Key,
    internal::{EDITED_KEYS_MAX, draft_of},
    placement::Slot,
};
use larder_peer::security::Permission;

use super::keyspace::Keyspace;
use crate::{
    commands::{self, COMMANDS, Kind, SessionCommand},
    editor::{ANY_VERSION, Edit, version_text},
    script,
    wire::{Args, Protocol, Reply, ReplyError, Result},
};

#[derive(Default)]
pub(super) struct Watches {
    keys: Vec<(Group, Key, String)>,
    /// Why a `WATCH` has failed. Some clients carry on, so `EXEC` has to fail too.
    failure: Option<ReplyError>,
}

impl Watches {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.failure.is_none()
    }

    pub(super) fn fail(&mut self, error: &ReplyError) {
        self.failure
            .get_or_insert_with(|| format!("EXECABORT an earlier WATCH on this connection has failed: {error}").into());
    }

    /// Runs `WATCH`.
    pub(super) async fn add(&mut self, keyspace: &Keyspace<'_>, names: Args<'_>) -> Result {
        for name in names {
            let (group, key) = keyspace.locate_for_edit(name)?;
            if self.keys.iter().any(|known| known.0.name() == group.name() && known.1 == key) {
                continue;
            }
            if self.keys.len() == EDITED_KEYS_MAX {
                return Err(too_many_keys());
            }
            let version = version_text(&draft_of(group.get(&key, group.default_timeout()).await?));
            self.keys.push((group, key, version));
        }
        Ok(Reply::OK)
    }
}

pub(super) struct AtomicCommands<'a> {
    keyspace: &'a Keyspace<'a>,
    group: Option<Group>,
    keys: Vec<EditedKey<'a>>,
    /// Each with the source of its script, which the request may name only by its digest.
    requests: Vec<(Args<'a>, Option<Bytes>)>,
}

struct EditedKey<'a> {
    /// Empty if no command names the key.
    name: &'a [u8],
    key: Key,
    version: Cow<'static, [u8]>,
}

impl<'a> AtomicCommands<'a> {
    pub(super) fn new(keyspace: &'a Keyspace<'a>) -> Self {
        Self { keyspace, group: None, keys: Vec::new(), requests: Vec::new() }
    }

    pub(super) async fn add(&mut self, request: Args<'a>) -> Result<()> {
        use SessionCommand::{Eval, EvalSha, Joint, Rename, RenameNx};
        let (command, args) = (&COMMANDS[commands::find(request)?], &request[1..]);
        let (names, source) = match &command.kind {
            // The owner reports the wrong number of arguments.
            Kind::Key(command) => (command.split(args).into_iter().flatten().map(|args| args[0]).collect(), None),
            Kind::Session(Rename | RenameNx) => (args.to_vec(), None),
            Kind::Session(Joint(joint)) => (joint.keys(command.name, args)?, None),
            Kind::Session(command @ (Eval | EvalSha)) => {
                let source = self.keyspace.script(args[0], *command == EvalSha).await?.source;
                (script::split_args(args)?.0.to_vec(), Some(source))
            }
            Kind::Session(_) => {
                return Err(ReplyError::unsupported(format!("{} after WATCH", command.name)));
            }
        };
        for name in names {
            let (group, key) = self.keyspace.locate_for_edit(name)?;
            self.add_key(&group, key)?.name = name;
        }
        self.requests.push((request, source));
        Ok(())
    }

    pub(super) fn watch(&mut self, watches: Watches) -> Result<()> {
        if let Some(error) = watches.failure {
            return Err(error);
        }
        for (group, key, version) in watches.keys {
            self.add_key(&group, key)?.version = version.into_bytes().into();
        }
        Ok(())
    }

    /// Returns the replies, or `None` if a watched key has changed. There must be a key.
    pub(super) async fn run(self, protocol: Protocol) -> Result<Option<Vec<Reply>>> {
        let Some((group, first)) = self.group.as_ref().zip(self.keys.first()) else { return Err(ReplyError::SYNTAX) };
        self.keyspace.caller.require_in(Permission::Write, group.name().as_bytes())?;
        let keys: Vec<_> = self.keys.iter().flat_map(|it| [it.name, it.key.as_bytes(), &it.version]).collect();
        let mut edit = Edit::of_several(protocol, self.keyspace.server.wall_ms(), &keys);
        for (request, source) in &self.requests {
            match source {
                Some(source) => edit.push(&[b"eval", source], &request[2..])?,
                None => edit.push(request, &[])?,
            }
        }
        let mut replies = edit.send(group, first.key.as_bytes()).await.map_err(explain)?;
        match replies.next_reply() {
            Reply::Error(error) => Err(error),
            Reply::Integer(0) => Ok(None),
            _ => Ok(Some(self.requests.iter().map(|_| replies.next_reply()).collect())),
        }
    }

    /// Runs a single command without watches.
    pub(super) async fn run_one(keyspace: &'a Keyspace<'a>, request: Args<'a>, protocol: Protocol) -> Result {
        let mut commands = Self::new(keyspace);
        commands.add(request).await?;
        commands.run(protocol).await?.into_iter().flatten().next().unwrap_or_default().into_result()
    }

    fn add_key(&mut self, group: &Group, key: Key) -> Result<&mut EditedKey<'a>> {
        let first_group = self.group.get_or_insert_with(|| group.clone());
        if self.keys.first().is_some_and(|first| !have_one_owner((first_group, &first.key), (group, &key))) {
            let reason = "keys live on different nodes, so an atomic step covers only keys with the same {hash tag}";
            return Err(ReplyError::unsupported(reason));
        }
        let index = self.keys.iter().position(|known| known.key == key).unwrap_or(self.keys.len());
        if index == EDITED_KEYS_MAX {
            return Err(too_many_keys());
        }
        if index == self.keys.len() {
            self.keys.push(EditedKey { name: &[], key, version: ANY_VERSION.into() });
        }
        Ok(&mut self.keys[index])
    }
}

/// Returns whether two keys can be in one edit.
pub(super) fn have_one_owner(one: (&Group, &Key), other: (&Group, &Key)) -> bool {
    let [one, other] = [one, other].map(|(group, key)| (group.name(), Slot::of(group.name(), key.as_bytes())));
    one == other
}

/// Rewords the errors of an edit that another node owns, and that this one can't run in its place.
fn explain(error: ReplyError) -> ReplyError {
    if error.0.contains("has no editor") {
        return ReplyError::unsupported("several keys need an owner that runs this release, and nothing was written");
    }
    if error.0.contains("slot message exceeds") || error.0.contains("do not fit into a reply") {
        return ReplyError::unsupported(
            "commands on several keys may send 512 KiB and return 64 KiB, and nothing was written",
        );
    }
    error
}

fn too_many_keys() -> ReplyError {
    ReplyError::unsupported(format!("an atomic step covers up to {EDITED_KEYS_MAX} keys"))
}
