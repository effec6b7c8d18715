//! Runs a key's commands at its owner, as one edit.
//!
//! The steps of the edit are requests in RESP: the client's protocol and the time, then the commands. Its result is
//! their replies as the client gets them, each after its length as four big-endian bytes.

use bytes::{Buf, BufMut, Bytes};
use larder_core::{
    Error, ErrorKind, Group, Key,
    edit::{Draft, Editor},
};

use crate::{
    commands::{self, COMMANDS, Kind, SCRIPT, SessionCommand},
    key::Target,
    wire::{Args, Output, Parser, Protocol, Reply, Result, encode_request, integer},
};

const NAME: &str = "redis";

/// The requester's side.
pub(crate) struct Edit(Vec<u8>);

impl Edit {
    pub(crate) fn new(protocol: Protocol, wall_ms: i64) -> Self {
        let mut steps = Vec::with_capacity(128);
        encode_request(&mut steps, &[&[protocol as u8], itoa::Buffer::new().format(wall_ms).as_bytes()], &[]);
        Self(steps)
    }

    pub(crate) fn push(&mut self, head: Args<'_>, tail: Args<'_>) {
        encode_request(&mut self.0, head, tail);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) async fn send(self, group: &Group, key: &[u8]) -> Result<EditReplies> {
        Ok(EditReplies(group.edit(&Key::copy_from(key)?, NAME, self.0.into(), group.default_timeout()).await?))
    }
}

pub(crate) struct EditReplies(Bytes);

impl EditReplies {
    pub(crate) fn next_reply(&mut self) -> Reply {
        match self.0.try_get_u32().map(|len| len as usize) {
            Ok(len) if len <= self.0.len() => Reply::from_encoded(self.0.split_to(len)),
            _ => Reply::Error("ERR indeterminate: the key's owner sent a malformed reply".into()),
        }
    }
}

/// The owner's side.
pub(crate) struct CommandEditor;

impl Editor for CommandEditor {
    fn name(&self) -> &'static str {
        NAME
    }

    fn apply(&self, steps: &[u8], draft: &mut Draft) -> std::result::Result<Bytes, Error> {
        let malformed = || Error::new(ErrorKind::Invalid, "the steps of a Redis edit are malformed");
        let (mut parser, mut steps) = (Parser::default(), steps.to_vec());
        let requests = parser.parse_all(&mut steps).map_err(|_| malformed())?;
        let mut requests = requests.iter();
        let Some([[protocol], wall_ms]) = requests.next() else { return Err(malformed()) };
        let mut target = Target::new(draft, integer(wall_ms).map_err(|_| malformed())?);
        let (mut output, mut result) = (Output::default(), Vec::new());
        output.protocol = if *protocol == Protocol::Resp3 as u8 { Protocol::Resp3 } else { Protocol::Resp2 };
        for request in requests {
            output.push(apply_step(&mut target, request).into());
            // `Target` keeps a reply far below 4 GiB.
            result.put_u32(output.remaining() as u32);
            result.put(&mut output);
        }
        target.finish()?;
        Ok(result.into())
    }
}

fn apply_step(target: &mut Target<'_>, request: Args<'_>) -> Result {
    match &COMMANDS[commands::find(request)?].kind {
        Kind::Key(command) => target.apply(command, &request[1..]),
        Kind::Session(SessionCommand::Eval) => target.apply(&SCRIPT, &request[1..]),
        Kind::Session(_) => Err("ERR this command is not about a key".into()),
    }
}
