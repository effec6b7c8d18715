//! Runs commands at their keys' owner as one *edit*, an atomic read-modify-write.
//!
//! The steps of an edit are requests in RESP: a header with the client's protocol and the time, then the commands. The
//! result holds the encoded replies for the client, each prefixed with its length as four big-endian bytes. By default,
//! an edit may change one key. An optional byte before the header selects another scope:
//!
//! - After [`READ`], the commands only read.
//! - After [`SEVERAL`], the edit covers several keys. For each key, the header also holds the client's name for it, the
//!   key itself and, if it is watched, the version that it must have. The commands are whole requests. An extra first
//!   reply says whether they ran.

use std::{cell::Cell, sync::Arc};

use bytes::{Buf, BufMut, Bytes};
use larder_core::{
    Error, ErrorKind, Group, Key,
    edit::Draft,
    internal::{EditScope, ScopedEditor, read_at_owner, version_of},
};

use crate::{
    commands::{self, COMMANDS, Kind, SCRIPT, SessionCommand},
    key::{COST_MAX, KeyContext, NamedTargets, Target, cost_error},
    script,
    wire::{Args, Output, Parser, Protocol, Reply, Result, encode_request, integer},
};

/// The editor's first name. Releases that know only this one have no sets and no scopes, but run all else themselves.
pub(crate) const FIRST_NAME: &str = "redis";
pub(crate) const NAME: &str = "redis-2";

const READ: u8 = b'r';
const SEVERAL: u8 = b's';

/// After longer steps than these, a thread frees the buffers that they have grown.
const KEPT_STEPS_LEN_MAX: usize = 16 << 10;

/// Stands for the version of a key that is not watched. That of a missing key is empty.
pub(crate) const ANY_VERSION: &[u8] = b"*";

/// The requester's side.
pub(crate) struct Edit {
    steps: Vec<u8>,
    pub(crate) editor: &'static str,
}

impl Edit {
    pub(crate) fn new(protocol: Protocol, wall_ms: i64) -> Self {
        Self { editor: FIRST_NAME, ..Self::with_header(&[], protocol, wall_ms, &[]) }
    }

    /// Returns the steps so far.
    pub(crate) fn steps(&self) -> &[u8] {
        &self.steps
    }

    pub(crate) fn for_reading(protocol: Protocol, wall_ms: i64) -> Self {
        Self::with_header(&[READ], protocol, wall_ms, &[])
    }

    /// `keys` has a name, a key and a version for each.
    pub(crate) fn of_several(protocol: Protocol, wall_ms: i64, keys: Args<'_>) -> Self {
        Self::with_header(&[SEVERAL], protocol, wall_ms, keys)
    }

    fn with_header(scope: &[u8], protocol: Protocol, wall_ms: i64, rest: Args<'_>) -> Self {
        let mut steps = Vec::with_capacity(128);
        steps.extend_from_slice(scope);
        encode_request(&mut steps, &[&[protocol as u8], itoa::Buffer::new().format(wall_ms).as_bytes()], rest);
        Self { steps, editor: NAME }
    }

    pub(crate) fn push(&mut self, head: Args<'_>, tail: Args<'_>) -> Result<()> {
        encode_request(&mut self.steps, head, tail);
        if self.steps.len() > COST_MAX {
            return Err("ERR too-large: the commands for this key are too long: send fewer at once".into());
        }
        Ok(())
    }

    pub(crate) async fn send(self, group: &Group, key: &[u8]) -> Result<EditReplies> {
        let (key, timeout) = (Key::copy_from(key)?, group.default_timeout());
        Ok(EditReplies(group.edit(&key, self.editor, self.steps.into(), timeout).await?))
    }

    /// Returns `None` if this node has to get the value and run the commands itself.
    pub(crate) async fn read(self, group: &Group, key: &[u8]) -> Option<EditReplies> {
        read_at_owner(group, Key::copy_from(key).ok()?, self.editor, self.steps.into()).await.map(EditReplies)
    }
}

pub(crate) struct EditReplies(pub(crate) Bytes);

impl EditReplies {
    pub(crate) fn next_reply(&mut self) -> Reply {
        match self.0.try_get_u32().map(|len| len as usize) {
            Ok(len) if len <= self.0.len() => Reply::from_encoded(self.0.split_to(len)),
            _ => Reply::Error("ERR indeterminate: the key's owner sent a malformed reply".into()),
        }
    }
}

/// The owner's side.
pub(crate) struct CommandEditor {
    pub(crate) name: &'static str,
    pub(crate) context: Arc<KeyContext>,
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

impl ScopedEditor for CommandEditor {
    fn name(&self) -> &'static str {
        self.name
    }

    fn scope(&self, steps: &[u8]) -> std::result::Result<EditScope, Error> {
        match steps {
            [READ, ..] => Ok(EditScope::Read),
            [SEVERAL, requests @ ..] => {
                let (mut parser, mut requests) = (Parser::default(), requests.to_vec());
                parser.parse(&mut requests, 1).map_err(|_| malformed())?;
                let requests = parser.requests(&requests);
                let Some([_, _, keys @ ..]) = requests.iter().next() else { return Err(malformed()) };
                let keys = keys.as_chunks().0.iter().map(|[_, key, _]| Key::copy_from(key));
                Ok(EditScope::Keys(keys.collect::<std::result::Result<_, _>>()?))
            }
            _ => Ok(EditScope::Key),
        }
    }

    fn apply(&self, steps: &[u8], drafts: &mut [Draft]) -> std::result::Result<Bytes, Error> {
        let mut buffers = BUFFERS.take().unwrap_or_default();
        let results = self.run(steps, drafts, &mut buffers);
        if steps.len() <= KEPT_STEPS_LEN_MAX {
            buffers.parser.reset();
            BUFFERS.set(Some(buffers));
        }
        results
    }
}

impl CommandEditor {
    fn run(&self, steps: &[u8], drafts: &mut [Draft], buffers: &mut EditBuffers) -> std::result::Result<Bytes, Error> {
        let EditBuffers { parser, input, output } = buffers;
        let has_several = steps.starts_with(&[SEVERAL]);
        steps[usize::from(has_several || steps.starts_with(&[READ]))..].clone_into(input);
        let requests = parser.parse_all(input).map_err(|_| malformed())?;
        let mut requests = requests.iter();
        let Some([[protocol], wall_ms, keys @ ..]) = requests.next() else { return Err(malformed()) };
        let (wall_ms, keys) = (integer(wall_ms).map_err(|_| malformed())?, keys.as_chunks().0);
        let mut result = Vec::with_capacity(32);
        output.protocol = if *protocol == Protocol::Resp3 as u8 { Protocol::Resp3 } else { Protocol::Resp2 };
        let mut add_reply = |reply: Reply| {
            output.push(reply);
            // `Target` keeps a reply far below 4 GiB.
            result.put_u32(output.remaining() as u32);
            result.put(&mut *output);
            if result.len() > COST_MAX { Err(cost_error()) } else { Ok(()) }
        };
        let is_unchanged = keys
            .iter()
            .zip(&*drafts)
            .all(|([_, _, watched], draft)| *watched == ANY_VERSION || *watched == version_text(draft).as_bytes());
        if has_several {
            add_reply(Reply::count(is_unchanged))?;
        }
        let names: Vec<_> = keys.iter().map(|[name, ..]| *name).collect();
        let mut targets: smallvec::SmallVec<[_; 1]> =
            drafts.iter_mut().map(|draft| Target::new(draft, &self.context, wall_ms)).collect();
        for request in requests.filter(|_| is_unchanged) {
            let reply = if has_several {
                run_request(&mut NamedTargets { names: &names, targets: &mut targets }, request)
            } else {
                run_step(&mut targets[0], request)
            };
            add_reply(reply.into())?;
        }
        targets.into_iter().try_for_each(Target::finish)?;
        Ok(result.into())
    }
}

/// Returns what `WATCH` remembers of a key.
pub(crate) fn version_text(draft: &Draft) -> String {
    version_of(draft).map(|version| version.to_string()).unwrap_or_default()
}

fn run_step(target: &mut Target<'_>, request: Args<'_>) -> Result {
    match &COMMANDS[commands::find(request)?].kind {
        Kind::Key(command) => target.apply(command, &request[1..]),
        Kind::Session(SessionCommand::Eval) => target.apply(&SCRIPT, &request[1..]),
        Kind::Session(_) => Err("ERR this command is not about a key".into()),
    }
}

fn run_request(targets: &mut NamedTargets<'_, '_>, request: Args<'_>) -> Result {
    match &COMMANDS[commands::find(request)?].kind {
        Kind::Session(SessionCommand::Eval) => script::eval_on(targets, &request[1..]),
        _ => targets.run(request),
    }
}

fn malformed() -> Error {
    Error::new(ErrorKind::Invalid, "the steps of a Redis edit are malformed")
}
