//! Runs commands at their keys' owner as one *edit*, an atomic read-modify-write.
//!
//! The steps of an edit are requests in RESP: a header with the client's protocol and the time, then the commands. The
//! result holds the encoded replies for the client, each prefixed with its length as four big-endian bytes. By default,
//! an edit may change one key. An optional byte before the header selects another scope:
//!
//! - After [`READ`], the commands only read.
//! - After [`SEVERAL`], the edit covers several keys. For each key, the header also holds the client's name for it, the
//!   key itself and, if it is watched, the version that it must have. The commands are whole requests. An extra first
//!   reply says whether they ran. The header ends with the client's database and the keys' group, from which the owner
//!   finds the keys that a script has not declared.
//! - [`READ_SEVERAL`] is the same for commands that only read.
//!
//! If scripts have published, the result ends with one more field. After [`MESSAGES`], it has a request for each message,
//! which begins with the number of its script's reply.

use std::{cell::Cell, collections::BTreeMap, sync::Arc};

use bytes::{Buf, BufMut, Bytes};
use larder_core::{
    Error, ErrorKind, Group, Key,
    internal::{Draft, EditScope, Editor, KeyOpener, KeyScope},
};
use typed_arena::Arena;

use crate::{
    commands::{self, COMMANDS, Kind, OPEN_SCRIPT, SCRIPT, SessionCommand},
    database::{Databases, storable},
    key::{COST_MAX, KeyContext, NamedTargets, Target, TargetTable, cost_error},
    pubsub::{Message, Publication},
    script,
    wire::{Args, Output, Parser, Protocol, Reply, Result, encode_request, integer},
};

pub(crate) const NAME: &str = "redis-2";

const READ: u8 = b'r';
const SEVERAL: u8 = b's';
const READ_SEVERAL: u8 = b'm';

/// No reply begins with this byte.
const MESSAGES: u8 = b'>';

/// After longer steps than these, a thread frees the buffers that they have grown.
const KEPT_STEPS_LEN_MAX: usize = 16 << 10;

/// Unlike the replies of a batch, those of an edit are copies of the values. This is as much as a script can hold.
const JOINT_REPLIES_LEN_MAX: usize = 64 << 20;

/// Stands for the version of a key that is not watched. That of a missing key is empty.
pub(crate) const ANY_VERSION: &[u8] = b"*";

/// The requester's side.
pub(crate) struct Edit {
    steps: Vec<u8>,
}

impl Edit {
    pub(crate) fn new(protocol: Protocol, wall_ms: i64) -> Self {
        Self::with_header(&[], protocol, wall_ms, &[])
    }

    /// Returns the steps so far.
    pub(crate) fn steps(&self) -> &[u8] {
        &self.steps
    }

    pub(crate) fn for_reading(protocol: Protocol, wall_ms: i64) -> Self {
        Self::with_header(&[READ], protocol, wall_ms, &[])
    }

    /// `keys` has a name, a key and a version for each, and then the database and the group.
    pub(crate) fn of_several(protocol: Protocol, wall_ms: i64, keys: Args<'_>, is_read_only: bool) -> Self {
        Self::with_header(&[if is_read_only { READ_SEVERAL } else { SEVERAL }], protocol, wall_ms, keys)
    }

    fn with_header(scope: &[u8], protocol: Protocol, wall_ms: i64, rest: Args<'_>) -> Self {
        let mut steps = Vec::with_capacity(128);
        steps.extend_from_slice(scope);
        encode_request(&mut steps, &[&[protocol as u8], itoa::Buffer::new().format(wall_ms).as_bytes()], rest);
        Self { steps }
    }

    pub(crate) fn push(&mut self, head: Args<'_>, tail: Args<'_>) -> std::result::Result<(), Error> {
        encode_request(&mut self.steps, head, tail);
        if self.steps.len() > COST_MAX {
            return Err(Error::new(ErrorKind::TooLarge, "the commands for this key are too long: send fewer at once"));
        }
        Ok(())
    }

    pub(crate) async fn send(self, group: &Group, key: &[u8]) -> std::result::Result<EditReplies, Error> {
        let (key, timeout) = (Key::copy_from(key)?, group.default_timeout());
        Ok(EditReplies::new(group.edits().edit(&key, NAME, self.steps.into(), timeout).await?))
    }

    /// Returns `None` if this node has to get the value and run the commands itself.
    pub(crate) async fn read(self, group: &Group, key: &[u8]) -> Option<EditReplies> {
        group.edits().read_at_owner(Key::copy_from(key).ok()?, NAME, self.steps.into()).await.map(EditReplies::new)
    }
}

pub(crate) struct EditReplies {
    fields: Bytes,
    next_number: i64,
    /// By the numbers of their replies.
    messages: BTreeMap<i64, Vec<Message>>,
}

impl EditReplies {
    pub(crate) fn new(fields: Bytes) -> Self {
        match messages_in(&fields) {
            Some(messages) => Self { fields, next_number: 0, messages },
            None => Self { fields: Bytes::new(), next_number: 0, messages: BTreeMap::new() },
        }
    }

    pub(crate) fn next_reply(&mut self) -> Reply {
        let reply = match self.fields.try_get_u32().map(|len| len as usize) {
            Ok(len) if len <= self.fields.len() => Reply::from_encoded(self.fields.split_to(len)),
            _ => Reply::Error("ERR indeterminate: the key's owner sent a malformed reply".into()),
        };
        let messages = self.messages.remove(&self.next_number);
        self.next_number += 1;
        match messages {
            Some(messages) => Publication::of_script(reply, messages),
            None => reply,
        }
    }
}

/// Returns `None` if the result of an edit is malformed.
fn messages_in(mut fields: &[u8]) -> Option<BTreeMap<i64, Vec<Message>>> {
    let mut messages: BTreeMap<_, Vec<_>> = BTreeMap::new();
    while let Ok(len) = fields.try_get_u32() {
        if let [MESSAGES, rows @ ..] = fields.split_off(..len as usize)? {
            for row in Parser::default().parse_all(&mut rows.to_vec()).ok()?.iter() {
                messages.entry(integer(row[0]).ok()?).or_default().push(Message::from_words(&row[1..])?);
            }
        }
    }
    Some(messages)
}

/// The owner's side.
pub(crate) struct CommandEditor {
    pub(crate) context: Arc<KeyContext>,
    pub(crate) databases: Arc<Databases>,
}

/// What an edit needs to parse its steps and encode its replies. Allocating it takes longer than most commands run.
#[derive(Default)]
struct EditBuffers {
    parser: Parser,
    input: Vec<u8>,
    /// Empty between replies.
    output: Output,
}

thread_local! {
    static BUFFERS: Cell<Option<Box<EditBuffers>>> = const { Cell::new(None) };
}

impl Editor for CommandEditor {
    fn name(&self) -> &'static str {
        NAME
    }

    fn scope(&self, steps: &[u8]) -> std::result::Result<EditScope, Error> {
        match steps {
            [READ, ..] => Ok(EditScope::Read),
            [scope @ (SEVERAL | READ_SEVERAL), requests @ ..] => {
                let (mut parser, mut requests) = (Parser::default(), requests.to_vec());
                parser.parse(&mut requests, 1).map_err(|_| malformed())?;
                let requests = parser.requests(&requests);
                let Some([_, _, keys @ ..]) = requests.iter().next() else { return Err(malformed()) };
                let keys = keys.as_chunks().0.iter().map(|[_, key, _]| Key::copy_from(key));
                let keys = keys.collect::<std::result::Result<_, _>>()?;
                Ok(EditScope::Keys(KeyScope { keys, is_read_only: *scope == READ_SEVERAL }))
            }
            _ => Ok(EditScope::Key),
        }
    }

    fn apply(&self, steps: &[u8], drafts: &mut [Draft]) -> std::result::Result<Bytes, Error> {
        self.run(steps, drafts, None)
    }

    fn apply_and_open(
        &self,
        steps: &[u8],
        drafts: &mut Vec<Draft>,
        open: KeyOpener<'_>,
    ) -> std::result::Result<Bytes, Error> {
        let opened = Arena::new();
        let results = self.run(steps, drafts, Some((open, &opened)));
        drafts.append(&mut opened.into_vec());
        results
    }
}

/// Where an edit gets further drafts, and where it keeps them.
type DraftSource<'a> = Option<(KeyOpener<'a>, &'a Arena<Draft>)>;

struct EncodedReplies<'a> {
    output: &'a mut Output,
    bytes: Vec<u8>,
    count: usize,
    messages: Vec<u8>,
}

impl EncodedReplies<'_> {
    fn add(&mut self, reply: Reply) -> std::result::Result<(), Error> {
        if let Reply::Publishing(publication) = &reply {
            for message in &publication.messages {
                encode_request(&mut self.messages, &[self.count.to_string().as_bytes()], &message.words());
            }
        }
        self.count += 1;
        self.output.push(reply);
        // `Target` keeps a reply far below 4 GiB.
        self.bytes.put_u32(self.output.remaining() as u32);
        self.bytes.put(&mut *self.output);
        if self.bytes.len() + self.messages.len() > COST_MAX { Err(cost_error()) } else { Ok(()) }
    }

    fn finish(mut self) -> Bytes {
        if !self.messages.is_empty() {
            self.bytes.put_u32(1 + self.messages.len() as u32);
            self.bytes.push(MESSAGES);
            self.bytes.append(&mut self.messages);
        }
        self.bytes.into()
    }
}

impl CommandEditor {
    fn run(&self, steps: &[u8], drafts: &mut [Draft], source: DraftSource<'_>) -> std::result::Result<Bytes, Error> {
        let mut buffers = BUFFERS.take().unwrap_or_default();
        let results = self.run_with(steps, drafts, source, &mut buffers);
        if steps.len() <= KEPT_STEPS_LEN_MAX {
            buffers.parser.reset();
            BUFFERS.set(Some(buffers));
        }
        results
    }

    fn run_with(
        &self,
        steps: &[u8],
        drafts: &mut [Draft],
        source: DraftSource<'_>,
        EditBuffers { parser, input, output }: &mut EditBuffers,
    ) -> std::result::Result<Bytes, Error> {
        let has_several = matches!(steps, [SEVERAL | READ_SEVERAL, ..]);
        steps[usize::from(has_several || steps.starts_with(&[READ]))..].clone_into(input);
        let requests = parser.parse_all(input).map_err(|_| malformed())?;
        let mut requests = requests.iter();
        let Some([[protocol], wall_ms, keys @ ..]) = requests.next() else { return Err(malformed()) };
        let wall_ms = integer(wall_ms).map_err(|_| malformed())?;
        output.protocol = if *protocol == Protocol::Resp3 as u8 { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut replies = EncodedReplies { output, bytes: Vec::with_capacity(32), count: 0, messages: Vec::new() };
        if has_several {
            self.run_on_several((keys, wall_ms), requests, drafts, source, &mut replies)?;
        } else {
            let mut target = Target::new(&mut drafts[0], &self.context, wall_ms);
            requests.try_for_each(|request| replies.add(run_step(&mut target, request).into()))?;
            target.finish()?;
        }
        Ok(replies.finish())
    }

    fn run_on_several<'r>(
        &self,
        (keys, wall_ms): (Args<'_>, i64),
        requests: impl Iterator<Item = Args<'r>>,
        drafts: &mut [Draft],
        mut source: DraftSource<'_>,
        replies: &mut EncodedReplies<'_>,
    ) -> std::result::Result<(), Error> {
        let (keys, database) = keys.as_chunks();
        let is_unchanged = keys
            .iter()
            .zip(&*drafts)
            .all(|([_, _, watched], draft)| *watched == ANY_VERSION || *watched == version_text(draft).as_bytes());
        replies.add(Reply::count(is_unchanged))?;
        if !is_unchanged {
            return Ok(());
        }
        let locate = |name: &[u8]| self.locate(database, name);
        let mut open = |key| {
            let &mut (ref mut open, opened) = source.as_mut()?;
            Some(open(key).map(|draft| Target::new(opened.alloc(draft), &self.context, wall_ms)))
        };
        let mut table =
            TargetTable { targets: Default::default(), declared: Default::default(), locate: &locate, open: &mut open };
        for ([name, key, _], draft) in keys.iter().zip(drafts) {
            // A key that is only watched has no name.
            table.declared.extend((!name.is_empty()).then_some((*name, table.targets.len())));
            table.targets.insert(Key::copy_from(key)?, Target::new(draft, &self.context, wall_ms));
        }
        for request in requests {
            let reply = Reply::from(run_request(&mut NamedTargets::Several(&mut table), request));
            if replies.bytes.len() + reply.cost() > JOINT_REPLIES_LEN_MAX {
                let message =
                    format!("an atomic step returns up to {} MiB: nothing was written", JOINT_REPLIES_LEN_MAX >> 20);
                return Err(Error::new(ErrorKind::TooLarge, message));
            }
            replies.add(reply)?;
        }
        table.targets.into_values().try_for_each(Target::finish)
    }

    fn locate(&self, database: Args<'_>, name: &[u8]) -> Option<Key> {
        let [db, edited_group] = database else { return None };
        let (group, key) = self.databases.locate(integer(db).ok()?.try_into().ok()?, name).ok()?;
        Key::copy_from(&storable(key)).ok().filter(|_| group.as_bytes() == *edited_group)
    }
}

/// Returns what `WATCH` remembers of a key.
pub(crate) fn version_text(draft: &Draft) -> String {
    draft.version().map(|version| version.to_string()).unwrap_or_default()
}

fn run_step(target: &mut Target<'_>, request: Args<'_>) -> Result {
    if request[0] == OPEN_SCRIPT.name.as_bytes() && request.len() > 2 {
        return target.apply(&OPEN_SCRIPT, &request[1..]);
    }
    match &COMMANDS[commands::find(request)?].kind {
        Kind::Key(command) => target.apply(command, &request[1..]),
        Kind::Session(SessionCommand::Eval) => target.apply(&SCRIPT, &request[1..]),
        Kind::Session(_) => Err("ERR this command is not about a key".into()),
    }
}

fn run_request(targets: &mut NamedTargets<'_, '_>, request: Args<'_>) -> Result {
    match &COMMANDS[commands::find(request)?].kind {
        Kind::Session(SessionCommand::Eval) => script::eval_on(targets, &request[1..]),
        Kind::Session(SessionCommand::Unwatch) => Ok(Reply::OK),
        _ => targets.run(request),
    }
}

fn malformed() -> Error {
    Error::new(ErrorKind::Invalid, "the steps of a Redis edit are malformed")
}
