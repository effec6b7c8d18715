//! [`AtomicCommands`] runs commands on keys with one owner as one edit. [`Watches`] holds what `WATCH` has read.

use std::{borrow::Cow, collections::BTreeMap};

use bytes::Bytes;
use foldhash::fast::RandomState;
use indexmap::IndexMap;
use larder_core::{
    Error, ErrorKind, Group, Key,
    internal::{Draft, EDITED_KEYS_MAX, Refusal},
};
use larder_peer::security::Permission;

use super::{keyspace::Keyspace, removals::Removals};
use crate::{
    commands::{self, Access, COMMANDS, Command, Kind, SessionCommand},
    editor::{ANY_VERSION, Edit, EditReplies, version_text},
    pubsub::Publication,
    transit::{TransitRoom, wait_for_room},
    wire::{Args, Protocol, Reply, ReplyError, Result},
};

/// An edit needs a key, so this name stands in if its scripts declare none.
pub(super) const NO_KEY: &[u8] = b"~script~";

/// The most keys that a connection watches. Each costs a round trip, and memory until the transaction ends.
const WATCHED_KEYS_MAX: usize = 1_024;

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
            if self.keys.len() == WATCHED_KEYS_MAX {
                return Err(ReplyError::unsupported(format!("a connection watches up to {WATCHED_KEYS_MAX} keys")));
            }
            let version = version_text(&Draft::of_answer(group.get(&key, group.default_timeout()).await?));
            self.keys.push((group, key, version));
        }
        Ok(Reply::OK)
    }
}

pub(super) struct AtomicCommands<'a> {
    keyspace: &'a Keyspace<'a>,
    group: Option<Group>,
    keys: IndexMap<Key, EditedKey<'a>, RandomState>,
    /// Each with the source of its script, which the request may name only by its digest.
    requests: Vec<(Args<'a>, Option<Bytes>)>,
    /// The replies to `PUBLISH`, which need not travel to the owner, by their places among all replies.
    publications: BTreeMap<usize, Reply>,
    may_write: bool,
    /// Whether a script removes undeclared keys or those of other owners, which it can do only outside an edit.
    pub(super) removes_other_keys: bool,
}

struct EditedKey<'a> {
    /// Empty if no command names the key.
    name: &'a [u8],
    version: Cow<'static, [u8]>,
}

impl<'a> AtomicCommands<'a> {
    pub(super) fn new(keyspace: &'a Keyspace<'a>) -> Self {
        Self {
            keyspace,
            group: None,
            keys: IndexMap::default(),
            requests: Vec::new(),
            publications: BTreeMap::new(),
            may_write: false,
            removes_other_keys: false,
        }
    }

    pub(super) async fn add(&mut self, request: Args<'a>) -> Result<()> {
        use SessionCommand::{Echo, Eval, EvalSha, Joint, Ping, Publish, Rename, RenameNx, Time, Unwatch};
        let (command, args) = (&COMMANDS[commands::find(request)?], &request[1..]);
        let source = match &command.kind {
            Kind::Session(command @ (Eval | EvalSha)) => {
                let script = self.keyspace.script(request, *command == EvalSha).await?;
                self.removes_other_keys |=
                    script.may_only_remove && Removals::of_script(self.keyspace, &script.source, args).await.is_some();
                Some(script.source)
            }
            Kind::Session(Publish(kind)) => {
                let reply = self.keyspace.publish_in_database(Publication::of_command(*kind, args)?)?;
                self.publications.insert(self.requests.len() + self.publications.len(), reply);
                return Ok(());
            }
            Kind::Key(_) | Kind::Session(Rename | RenameNx | Joint(_) | Ping | Echo | Time | Unwatch) => None,
            Kind::Session(_) => {
                return Err(ReplyError::unsupported(format!("{} after WATCH", command.name)));
            }
        };
        let permission = if reveals_values(command, args) { Permission::Read } else { Permission::Write };
        for name in command.keys(args)? {
            let (group, key) = self.keyspace.locate_with(name, permission)?;
            self.add_key(&group, key)?.name = name;
        }
        self.may_write |= command.kind.writes() || source.is_some();
        self.requests.push((request, source));
        Ok(())
    }

    fn has_script(&self) -> bool {
        self.requests.iter().any(|(_, source)| source.is_some())
    }

    /// Runs commands that can also run key by key, if their keys have one owner. Returns `None` if they have had no
    /// effect, and are left to a batch.
    pub(super) async fn run_if_possible(
        keyspace: &'a Keyspace<'a>,
        requests: &[Args<'a>],
        protocol: Protocol,
    ) -> Option<Result<Vec<Reply>>> {
        let mut commands = Self::new(keyspace);
        for request in requests {
            commands.add(request).await.ok()?;
        }
        // A batch is atomic for one key, and faster. But it would publish even if that key has failed.
        let fits_batch = commands.keys.is_empty() || (commands.keys.len() == 1 && commands.publications.is_empty());
        if fits_batch && !commands.has_script() {
            return None;
        }
        let group = commands.checked_group().ok()?;
        if !group.cache().has_one_owner() && (fits_batch || commands.removes_other_keys) {
            return None;
        }
        // Other groups run key by key what is too large for one edit. A single node may also have just got a peer.
        let must_be_atomic = group.cache().is_unsharded() && commands.may_write;
        let _room = match commands.wait_for_room(&group).await {
            Ok(room) => room,
            Err(error) => return Some(Err(error)),
        };
        match commands.send(&group, protocol).await {
            Err(error) if !must_be_atomic && error.is_edit_rejected() => None,
            sent => Some(commands.replies_of(&group, sent).map(Option::unwrap_or_default)),
        }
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

    /// Returns the replies, or `None` if a watched key has changed.
    pub(super) async fn run(mut self, protocol: Protocol) -> Result<Option<Vec<Reply>>> {
        let group = self.checked_group()?;
        let _room = self.wait_for_room(&group).await?;
        let sent = self.send(&group, protocol).await;
        self.replies_of(&group, sent)
    }

    async fn wait_for_room(&self, group: &Group) -> Result<Option<TransitRoom<'a>>> {
        let words = self.requests.iter().flat_map(|(request, _)| request.iter());
        let request_len = words.map(|word| word.len()).sum();
        wait_for_room(self.keyspace.server, (group, self.keys.keys()[0].as_bytes()), request_len).await
    }

    /// Returns the keys' group, if the caller may run the commands there. Afterwards there is at least one key.
    fn checked_group(&mut self) -> Result<Group> {
        let group = match self.group.clone() {
            Some(group) => group,
            None => {
                let (group, key) = self.keyspace.locate_for_edit(NO_KEY)?;
                self.add_key(&group, key)?;
                group
            }
        };
        let needed = [(self.may_write, Permission::Write), (self.has_script(), Permission::Read)];
        for (_, permission) in needed.into_iter().filter(|(is_needed, _)| *is_needed) {
            self.keyspace.caller.require_in(permission, group.name().as_bytes())?;
        }
        Ok(group)
    }

    async fn send(&self, group: &Group, protocol: Protocol) -> std::result::Result<EditReplies, Error> {
        let db = self.keyspace.db.to_string();
        let mut keys: Vec<_> = self.keys.iter().flat_map(|(key, it)| [it.name, key.as_bytes(), &it.version]).collect();
        keys.extend([db.as_bytes(), group.name().as_bytes()]);
        let mut edit = Edit::of_several(protocol, self.keyspace.server.wall_ms(), &keys, !self.may_write);
        for (request, source) in &self.requests {
            match source {
                Some(source) => edit.push(&[b"eval", source], &request[2..])?,
                None => edit.push(request, &[])?,
            }
        }
        edit.send(group, self.keys.keys()[0].as_bytes()).await
    }

    fn replies_of(
        mut self,
        group: &Group,
        sent: std::result::Result<EditReplies, Error>,
    ) -> Result<Option<Vec<Reply>>> {
        let may_publish = self.has_script() || !self.publications.is_empty();
        if may_publish && sent.as_ref().is_err_and(|error| error.kind() == ErrorKind::Indeterminate) {
            self.keyspace.server.relay.note_lost_reply();
        }
        let mut replies = sent.map_err(explain)?;
        if matches!(replies.next_reply().into_result()?, Reply::Integer(0)) {
            return Ok(None);
        }
        let mut next_of_owner = || {
            let mut reply = replies.next_reply();
            reply.publish_in(group.name());
            reply
        };
        let places = 0..self.requests.len() + self.publications.len();
        Ok(Some(places.map(|place| self.publications.remove(&place).unwrap_or_else(&mut next_of_owner)).collect()))
    }

    /// Runs a single command without watches.
    pub(super) async fn run_one(keyspace: &'a Keyspace<'a>, request: Args<'a>, protocol: Protocol) -> Result {
        let mut commands = Self::new(keyspace);
        commands.add(request).await?;
        commands.run(protocol).await?.into_iter().flatten().next().unwrap_or_default().into_result()
    }

    fn add_key(&mut self, group: &Group, key: Key) -> Result<&mut EditedKey<'a>> {
        let first_group = self.group.get_or_insert_with(|| group.clone());
        if first_group.name() != group.name() {
            return Err(ReplyError::unsupported("an atomic step covers the keys of only one group"));
        }
        if self.keys.first().is_some_and(|(first, _)| !have_one_owner((group, first), (group, &key))) {
            return Err(ReplyError::unsupported(
                "keys live on different nodes: give them the same {hash tag}, or set sharded = false for their group",
            ));
        }
        if self.keys.len() == EDITED_KEYS_MAX && !self.keys.contains_key(&key) {
            return Err(too_many_keys());
        }
        Ok(self.keys.entry(key).or_insert(EditedKey { name: &[], version: ANY_VERSION.into() }))
    }
}

fn reveals_values(command: &Command, args: Args<'_>) -> bool {
    let returns_old_value = command.name == "set" && args[2..].iter().any(|option| option.eq_ignore_ascii_case(b"get"));
    returns_old_value || !matches!(&command.kind, Kind::Key(command) if command.access == Access::Write)
}

/// Returns whether two keys can be in one edit.
pub(super) fn have_one_owner((group, one): (&Group, &Key), (other_group, other): (&Group, &Key)) -> bool {
    let slot_of = |key: &Key| group.cache().slot_of(key.as_bytes());
    group.name() == other_group.name() && (group.cache().has_one_owner() || slot_of(one) == slot_of(other))
}

/// Rewords the errors of an edit that another node owns, and that this one can't run in its place.
fn explain(error: Error) -> ReplyError {
    match Refusal::of(&error) {
        Some(Refusal::NoEditor) => {
            ReplyError::unsupported("several keys need an owner that runs this release, and nothing was written")
        }
        Some(Refusal::ResultsTooLarge) => ReplyError::unsupported(
            "commands on several keys may return 3 MiB through a node that doesn't own them, and nothing was written",
        ),
        _ => error.into(),
    }
}

fn too_many_keys() -> ReplyError {
    ReplyError::unsupported(format!("an atomic step covers up to {EDITED_KEYS_MAX} keys"))
}
