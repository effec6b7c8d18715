//! [`Batch`] runs the commands of a pipeline or a transaction.
//!
//! A command has one step for each of its keys. All steps of a key become one get, put or edit, so they are ordered and
//! atomic. Different keys run concurrently, and share the frames to their owners.

mod budget;
mod write;

use std::{mem, ops::Range};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, future::join, stream::FuturesUnordered};
use indexmap::IndexMap;
use larder_core::{Group, Key, edit::Draft, group::GET_MANY_MAX};
use larder_peer::security::{Caller, Permission};
use smallvec::SmallVec;
use tokio::task::yield_now;

pub(crate) use self::budget::Budget;
use self::write::Writer;
use crate::{
    commands::{Access, KeyCommand, Keys, SCRIPT, WithOrigin},
    key::{Target, strings::Options},
    server::Shared,
    wire::{Args, Output, Protocol, Reply, ReplyError, Result},
};

/// How many steps of a batch's writes are under way at once, unless one key has more. Each may return a value.
const CONCURRENT_STEPS_MAX: usize = 256;

/// How many keys of a batch are prefetched. Many more would push each other out of the CPU's cache.
const PREFETCHED_MAX: usize = 256;

pub(crate) struct Batch<'a> {
    server: &'a Shared,
    pub(crate) budget: &'a Budget,
    groups: Vec<Group>,
    steps: Vec<Step<'a>>,
    commands: Vec<PendingReply>,
}

/// What one command does to one key.
struct Step<'a> {
    /// An index into the batch's groups.
    group: usize,
    key: &'a [u8],
    command: &'static KeyCommand,
    args: Args<'a>,
    /// The source of a script, whose first argument may be only its digest.
    script: Option<Bytes>,
    reply: Reply,
}

enum PendingReply {
    Ready(Reply),
    Steps(Keys, Range<usize>),
}

/// The steps of one key, in order.
type KeySteps<'s, 'a> = SmallVec<[&'s mut Step<'a>; 1]>;

impl<'a> Batch<'a> {
    pub(crate) fn new(server: &'a Shared, budget: &'a Budget, capacity: usize) -> Self {
        Self {
            server,
            budget,
            groups: Vec::new(),
            steps: Vec::with_capacity(capacity),
            commands: Vec::with_capacity(capacity),
        }
    }

    /// Adds a reply that only has to wait for its turn.
    pub(crate) fn add_reply(&mut self, reply: Reply) {
        self.budget.spend(reply.cost());
        self.commands.push(PendingReply::Ready(reply));
    }

    /// Adds all steps of a command, or none.
    pub(crate) fn add(
        &mut self,
        command: &'static KeyCommand,
        args: Args<'a>,
        db: usize,
        caller: &Caller,
    ) -> Result<()> {
        let start = self.steps.len();
        for args in command.split(args)? {
            let step = self.step(command, args[0], args, db, caller).inspect_err(|_| self.steps.truncate(start))?;
            self.steps.push(step);
        }
        self.commands.push(PendingReply::Steps(command.keys, start..self.steps.len()));
        Ok(())
    }

    /// Adds an `EVAL` or `EVALSHA` that has one key.
    pub(crate) fn add_script(&mut self, source: Bytes, args: Args<'a>, db: usize, caller: &Caller) -> Result<()> {
        let step = Step { script: Some(source), ..self.step(&SCRIPT, args[2], args, db, caller)? };
        self.commands.push(PendingReply::Steps(Keys::One, self.steps.len()..self.steps.len() + 1));
        self.steps.push(step);
        Ok(())
    }

    /// Runs the commands, appends their replies to `output`, and leaves the batch empty.
    pub(crate) async fn run(&mut self, output: &mut Output) {
        self.run_steps(output.protocol).await;
        for command in self.commands.drain(..) {
            let reply = match command {
                PendingReply::Ready(reply) => reply,
                PendingReply::Steps(keys, steps) => {
                    keys.combine(self.steps[steps].iter_mut().map(|step| mem::take(&mut step.reply))).into()
                }
            };
            if matches!(reply, Reply::Error(_)) {
                self.server.counters.errors.add(1);
            }
            output.push(reply);
        }
        self.steps.clear();
    }

    async fn run_steps(&mut self, protocol: Protocol) {
        let (groups, budget, wall_ms) = (&self.groups[..], self.budget, self.server.wall_ms());
        for steps in self.steps[..self.steps.len().min(PREFETCHED_MAX)].chunk_by(|a, b| a.group == b.group) {
            groups[steps[0].group].prefetch(&steps.iter().map(|step| step.key).collect::<SmallVec<[_; 16]>>());
        }
        let mut reads = by_key(&mut self.steps);
        let writes: Vec<_> = reads.extract_if(.., |steps| steps.iter().any(|step| step.writes())).collect();
        if writes.is_empty() {
            read_all(groups, budget, reads, wall_ms).await;
        } else {
            let writer = Writer { groups, budget, protocol, wall_ms };
            // A script often releases a lock, so the keys that the lock protects come first.
            let (scripts, writes): (Vec<_>, _) =
                writes.into_iter().partition(|steps| steps.iter().any(|step| step.script.is_some()));
            join(read_all(groups, budget, reads, wall_ms), write_all(&writer, writes)).await;
            for steps in scripts {
                writer.write(steps).await;
            }
        }
    }

    /// Finds the group of the key `name`, and checks that the command may run there.
    #[inline]
    fn step(
        &mut self,
        command: &'static KeyCommand,
        name: &'a [u8],
        args: Args<'a>,
        db: usize,
        caller: &Caller,
    ) -> Result<Step<'a>> {
        let (group_name, key) = self.server.locate(db, name)?;
        let mut step = Step { group: self.groups.len(), key, command, args, script: None, reply: Reply::Null };
        if step.writes() {
            caller.require_in(Permission::Write, group_name.as_bytes())?;
        }
        if command.access != Access::Write || step.set_options()?.get {
            caller.require_in(Permission::Read, group_name.as_bytes())?;
        }
        Key::check(key)?;
        match self.groups.iter().position(|group| **group.name() == *group_name) {
            Some(index) => step.group = index,
            None => self.groups.push(self.server.node.group(group_name)?),
        }
        if command.with_origin == WithOrigin::Refuse && self.groups[step.group].has_origin() {
            return Err(origin_error(&command.name.to_uppercase(), group_name));
        }
        Ok(step)
    }
}

impl<'a> Step<'a> {
    fn writes(&self) -> bool {
        self.command.access != Access::Read
    }

    /// Returns the options of a `SET`, or those that another command implies.
    fn set_options(&self) -> Result<Options<'a>> {
        Options::parse(match self.command.name {
            "set" => &self.args[2..],
            "setnx" => &[b"nx"],
            _ => &[],
        })
    }
}

fn by_key<'s, 'a>(steps: &'s mut [Step<'a>]) -> Vec<KeySteps<'s, 'a>> {
    let mut keys: IndexMap<_, KeySteps<'_, '_>, _> =
        IndexMap::with_capacity_and_hasher(steps.len(), foldhash::fast::RandomState::default());
    for step in steps {
        keys.entry((step.group, step.key)).or_default().push(step);
    }
    keys.into_values().collect()
}

/// Gets the keys that no step changes, and runs their steps on this node.
async fn read_all(groups: &[Group], budget: &Budget, mut reads: Vec<KeySteps<'_, '_>>, wall_ms: i64) {
    while !reads.is_empty() {
        reads = read_once(groups, budget, reads, wall_ms).await;
    }
}

/// Gets each key once. A private value serves only one step, so this returns each further step as a read of its own.
async fn read_once<'s, 'a>(
    groups: &[Group],
    budget: &Budget,
    mut reads: Vec<KeySteps<'s, 'a>>,
    wall_ms: i64,
) -> Vec<KeySteps<'s, 'a>> {
    reads.sort_unstable_by_key(|steps| steps[0].group);
    let (mut rest, mut turned_away) = (&mut reads[..], Vec::new());
    while let Some(index) = rest.first().map(|steps| steps[0].group) {
        if let Err(error) = budget.check() {
            rest.iter_mut().for_each(|steps| fail(steps, &error));
            break;
        }
        let chunk;
        let len = rest.partition_point(|steps| steps[0].group == index).min(GET_MANY_MAX);
        (chunk, rest) = rest.split_at_mut(len);
        let keys: Vec<_> = chunk.iter().map(|steps| steps[0].key).collect();
        let answers = groups[index].get_many(&keys, groups[index].default_timeout()).await;
        for (steps, answer) in chunk.iter_mut().zip(answers.unwrap_or_else(|error| vec![Err(error); len])) {
            match answer {
                Ok(answer) => {
                    if steps.len() > 1 && larder_core::internal::is_private(&answer) {
                        turned_away.extend(steps.drain(1..).map(|step| KeySteps::from_iter([step])));
                    }
                    let mut draft = Draft::new(answer.value, answer.ttl_left);
                    let mut target = Target::new(&mut draft, wall_ms);
                    target.cost = budget.cost();
                    steps.iter_mut().for_each(|step| step.reply = target.apply(step.command, step.args).into());
                    budget.spend(target.cost - budget.cost());
                }
                Err(error) => fail(steps, &error.into()),
            }
        }
        if !rest.is_empty() {
            yield_now().await;
        }
    }
    turned_away
}

async fn write_all(writer: &Writer<'_>, writes: Vec<KeySteps<'_, '_>>) {
    let (mut running, mut steps_running) = (FuturesUnordered::new(), 0);
    for steps in writes {
        let count = steps.len();
        while steps_running + count > CONCURRENT_STEPS_MAX
            && let Some(done) = running.next().await
        {
            steps_running -= done;
        }
        // Most writes of this node's own keys are done at once, and their memory is reused while it is warm.
        let mut write = Box::pin(writer.write(steps));
        if write.as_mut().now_or_never().is_none() {
            running.push(write.map(move |()| count));
            steps_running += count;
        }
        tokio::task::coop::consume_budget().await;
    }
    while running.next().await.is_some() {}
}

fn fail(steps: &mut KeySteps<'_, '_>, error: &ReplyError) {
    steps.iter_mut().for_each(|step| step.reply = Reply::Error(error.clone()));
}

fn origin_error(command: &str, group: &str) -> ReplyError {
    format!("ERR {command} doesn't work in the group '{group}', which has an origin: use a key of another group").into()
}
