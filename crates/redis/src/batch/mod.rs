//! [`Batch`] runs the commands of a pipeline or a transaction.
//!
//! A command has one step for each of its keys. All steps of a key become one get, put or edit, so they are ordered and
//! atomic. Different keys run concurrently, and the writes of one owner share a request and wait once for their copies.
//! The reads at the start of a pipeline run one by one for as long as they are cache hits, which is cheaper still.
//!
//! Outside a transaction, scripts keep their order, so they get batches of their own. In a group with one owner, writes
//! keep their order too, and only consecutive steps of a key share an edit.

mod budget;
mod calls;
mod origin;
mod owners;
mod write;

use std::{borrow::Cow, mem, ops::Range};

use bytes::Bytes;
use futures_util::future::{OptionFuture, join_all, join3};
use indexmap::IndexMap;
use larder_core::{
    ErrorKind, Group, Key,
    group::GET_MANY_MAX,
    internal::{EditOutcome, Refusal},
    peer::Condition,
};
use larder_peer::security::{Caller, Permission};
use smallvec::SmallVec;
use tokio::task::yield_now;

pub(crate) use self::budget::Budget;
use self::{
    calls::PendingCall,
    owners::{write_all, write_in_order},
    write::StepRunner,
};
use crate::{
    commands::{Access, KeyCommand, Keys, OPEN_SCRIPT, SCRIPT, WithOrigin},
    database::storable,
    key::strings::Options,
    pubsub,
    server::{FREE_LEN_MAX, Shared},
    wire::{Args, Output, Protocol, Reply, ReplyError, Result},
};

/// How many steps of a batch's writes are under way at once, unless one key has more. Each may return a value.
const CONCURRENT_STEPS_MAX: usize = 256;

/// How many keys of a batch are prefetched. Many more would push each other out of the CPU's cache.
const PREFETCHED_MAX: usize = 256;

/// About how much memory a step takes until its reply is encoded.
const STEP_COST: usize = 256;

pub(crate) struct Batch<'a> {
    server: &'a Shared,
    pub(crate) budget: &'a Budget<'a>,
    pub(crate) reads_at_owners: bool,
    /// Whether all steps of a key must see one state of it.
    pub(crate) is_transaction: bool,
    /// Whether the steps are scripts that run in their order.
    pub(crate) is_of_scripts: bool,
    /// How many of those have run.
    scripts_run: usize,
    groups: Vec<Group>,
    steps: Vec<Step<'a>>,
    /// They run before the steps.
    calls: Vec<PendingCall<'a>>,
    commands: Vec<PendingReply>,
}

/// What one command does to one key.
struct Step<'a> {
    /// An index into the batch's groups.
    group: usize,
    key: Cow<'a, [u8]>,
    command: &'static KeyCommand,
    args: Args<'a>,
    /// The source of a script, whose first argument may be only its digest.
    script: Option<Bytes>,
    /// Whether the owner should run this read. The keys of one command are faster to get together.
    is_for_owner: bool,
    /// The condition of the put that equals this step, if there is such a put.
    put: Option<Condition>,
    reply: Reply,
}

enum PendingReply {
    Ready(Reply),
    Steps(Keys, Range<usize>),
}

/// The steps of one key, in order.
type KeySteps<'s, 'a> = SmallVec<&'s mut Step<'a>, 1>;

impl<'a> Batch<'a> {
    pub(crate) fn new(server: &'a Shared, budget: &'a Budget<'a>, capacity: usize) -> Self {
        Self {
            server,
            budget,
            reads_at_owners: true,
            is_transaction: false,
            is_of_scripts: false,
            scripts_run: 0,
            groups: Vec::new(),
            steps: Vec::with_capacity(capacity),
            calls: Vec::new(),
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
        let (start, steps) = (self.steps.len(), command.split(args)?);
        self.budget.spend(steps.len() * STEP_COST);
        if steps.len() > CONCURRENT_STEPS_MAX {
            self.budget.check()?;
        }
        let is_for_owner = command.access == Access::Part && steps.len() == 1 && self.reads_at_owners;
        for args in steps {
            match self.add_step(command, args[0], args, db, caller) {
                Ok(step) => step.is_for_owner = is_for_owner,
                Err(error) => {
                    self.steps.truncate(start);
                    return Err(error);
                }
            }
        }
        self.commands.push(PendingReply::Steps(command.keys, start..self.steps.len()));
        Ok(())
    }

    /// Adds an `EVAL` or `EVALSHA` that has one key.
    pub(crate) fn add_script(&mut self, source: Bytes, args: Args<'a>, db: usize, caller: &Caller) -> Result<()> {
        let index = self.steps.len();
        self.add_step(&SCRIPT, args[2], args, db, caller)?.script = Some(source);
        if self.groups[self.steps[index].group].cache().has_one_owner() {
            self.steps[index].command = &OPEN_SCRIPT;
        }
        self.commands.push(PendingReply::Steps(Keys::One, index..index + 1));
        Ok(())
    }

    /// Runs the next scripts. Stops at one that has to run again in another way, and returns its source, its arguments
    /// and its reply.
    pub(crate) async fn run_scripts(&mut self, protocol: Protocol) -> Option<(Bytes, Args<'a>, &mut Reply)> {
        if self.scripts_run == 0 {
            self.prefetch();
        }
        let (groups, budget, server) = (&self.groups[..], self.budget, self.server);
        let mut runner = StepRunner { groups, budget, context: &server.context, protocol, wall_ms: 0 };
        let must_run_again = |step: &Step<'_>| match &step.reply {
            Reply::Error(error) => matches!(error.refusal, Some(Refusal::NeedsListing | Refusal::NeedsMoreKeys)),
            _ => false,
        };
        let rest = &mut self.steps[self.scripts_run..];
        let mut scripts = Vec::from_iter(rest.iter_mut().map(|step| KeySteps::from([step])));
        let count = write_in_order(&mut runner, &mut scripts, must_run_again).await;
        drop(scripts);
        self.scripts_run += count;
        let last = rest[..count].last_mut().filter(|step| must_run_again(step))?;
        Some((last.script.clone().unwrap_or_default(), last.args, &mut last.reply))
    }

    /// Runs the commands, appends their replies to `output`, and leaves the batch empty. A batch of scripts has to be
    /// through [`run_scripts`](Self::run_scripts).
    pub(crate) async fn run(&mut self, output: &mut Output) {
        if !self.calls.is_empty() {
            Box::pin(self.run_calls()).await;
        }
        if !self.is_of_scripts && !self.steps.is_empty() {
            self.run_steps(output.protocol).await;
        }
        if self.is_of_scripts || self.is_transaction {
            for step in self.steps.iter_mut().filter(|step| step.script.is_some()) {
                step.reply.publish_in(self.groups[step.group].name());
            }
        }
        self.scripts_run = 0;
        // The replies from the first one with messages on, which have to wait for those.
        let mut held = Vec::new();
        for command in self.commands.drain(..) {
            let reply = command.into_reply(&mut self.steps);
            if held.is_empty() && !matches!(reply, Reply::Publishing(_)) {
                send(self.server, reply, output);
            } else {
                held.push(reply);
            }
        }
        self.steps.clear();
        if !held.is_empty() {
            Box::pin(pubsub::publish(self.server, &mut held)).await;
            held.into_iter().for_each(|reply| send(self.server, reply, output));
        }
    }

    /// Runs a command that writes several keys in one step, without encoding it. The batch must be empty. Returns `None`
    /// if that has had no effect, and the command needs a queued edit.
    pub(crate) async fn try_atomically(
        &mut self,
        command: &'static KeyCommand,
        args: Args<'a>,
        (db, caller): (usize, &Caller),
        protocol: Protocol,
    ) -> Option<Reply> {
        if !command.access.writes() || command.split(args).ok()?.len() > CONCURRENT_STEPS_MAX {
            return None;
        }
        self.add(command, args, db, caller).ok()?;
        let pending = self.commands.pop()?;
        let outcome = if self.steps.iter().all(|step| step.group == self.steps[0].group) {
            self.prefetch();
            let (groups, budget, wall_ms) = (&self.groups[..], self.budget, self.server.wall_ms());
            let runner = StepRunner { groups, budget, context: &self.server.context, protocol, wall_ms };
            let mut writes = Vec::from_iter(self.steps.iter_mut().map(|step| KeySteps::from([step])));
            runner.write_all_here(&mut writes).await
        } else {
            EditOutcome::Skipped
        };
        let reply = match outcome {
            EditOutcome::Done(()) => Some(pending.into_reply(&mut self.steps)),
            EditOutcome::Failed(error) => Some(Reply::Error(error.into())),
            EditOutcome::Skipped => None,
        };
        self.steps.clear();
        reply
    }

    /// Runs the commands that a script has called, and returns their replies. Fails if any of them does.
    pub(crate) async fn run_for_script(mut self) -> Result<Vec<Reply>> {
        self.run_steps(Protocol::Resp2).await;
        self.commands.into_iter().map(|command| command.into_reply(&mut self.steps).into_result()).collect()
    }

    #[inline]
    fn prefetch(&self) {
        for steps in self.steps[..self.steps.len().min(PREFETCHED_MAX)].chunk_by(|a, b| a.group == b.group) {
            self.groups[steps[0].group]
                .cache()
                .prefetch(&steps.iter().map(|step| &*step.key).collect::<SmallVec<_, 16>>());
        }
    }

    async fn run_steps(&mut self, protocol: Protocol) {
        self.prefetch();
        let (groups, budget, wall_ms) = (&self.groups[..], self.budget, self.server.wall_ms());
        let mut runner = StepRunner { groups, budget, context: &self.server.context, protocol, wall_ms };
        let hits = if self.is_transaction { 0 } else { read_hits(&runner, self.steps.iter_mut()) };
        if hits == self.steps.len() {
            return;
        }
        let steps = &mut self.steps[hits..];
        // Where one node has all keys, clients rely on the order between keys, as they do with one Redis.
        let is_ordered: SmallVec<_, 4> =
            groups.iter().map(|it| !self.is_transaction && it.cache().has_one_owner()).collect();
        if !steps.iter().any(|step| is_ordered[step.group] && step.writes()) {
            return run_by_key(&runner, steps.iter_mut().collect()).await;
        }
        let mut unordered = Vec::new();
        let mut ordered = Vec::with_capacity(steps.len());
        for step in steps {
            if is_ordered[step.group] { add_in_order(&mut ordered, step) } else { unordered.push(step) }
        }
        let mut rest = &mut ordered[..];
        while let Some(writes) = rest.first().map(|steps| steps[0].writes()) {
            let run;
            (run, rest) = rest.split_at_mut(rest.iter().take_while(|steps| steps[0].writes() == writes).count());
            if writes {
                let count = write_in_order(&mut runner, run, has_found_no_owner).await;
                if has_found_no_owner(run[count - 1][0]) {
                    // Each further write would wait as long again.
                    let error =
                        "ERR owner-unreachable: an earlier write of the pipeline has failed: the rest didn't run"
                            .into();
                    run[count..].iter_mut().chain(rest).for_each(|steps| fail(steps, &error));
                    break;
                }
            } else {
                let mut reads = Vec::from_iter(run.iter_mut().flat_map(mem::take));
                let hits = read_hits(&runner, reads.iter_mut().map(|step| &mut **step));
                reads.drain(..hits);
                run_by_key(&runner, reads).await;
            }
        }
        if !unordered.is_empty() {
            run_by_key(&runner, unordered).await;
        }
    }

    /// Finds the group of the key `name`, and adds a step if the command may run there.
    #[inline]
    fn add_step(
        &mut self,
        command: &'static KeyCommand,
        name: &'a [u8],
        args: Args<'a>,
        db: usize,
        caller: &Caller,
    ) -> Result<&mut Step<'a>> {
        let (group_name, mut key) = self.server.databases.locate(db, name)?;
        if command.access.writes() {
            caller.require_in(Permission::Write, group_name.as_bytes())?;
        }
        let options = set_options(command, args)?;
        let is_put = command.with_origin == WithOrigin::Put && !(options.xx || options.get || options.keep_ttl);
        let put = is_put.then_some(if options.nx { Condition::IfAbsent } else { Condition::Always });
        if command.access != Access::Write || options.get {
            caller.require_in(Permission::Read, group_name.as_bytes())?;
        }
        let group = self.groups.iter().position(|group| **group.name() == *group_name).unwrap_or(self.groups.len());
        if group == self.groups.len() {
            self.groups.push(self.server.node.group(group_name)?);
        }
        if let Err(error) = Key::check(&key) {
            // An origin would be asked for another key.
            if self.groups[group].has_origin() {
                return Err(error.into());
            }
            key = storable(key);
        }
        if command.with_origin == WithOrigin::Refuse && self.groups[group].has_origin() {
            return Err(origin_error(&command.name.to_uppercase(), group_name));
        }
        let index = self.steps.len();
        self.steps.push(Step { group, key, command, args, script: None, is_for_owner: false, put, reply: Reply::Null });
        Ok(&mut self.steps[index])
    }
}

impl PendingReply {
    #[inline]
    fn into_reply(self, steps: &mut [Step<'_>]) -> Reply {
        match self {
            Self::Ready(reply) => reply,
            Self::Steps(Keys::One, range) => mem::take(&mut steps[range.start].reply),
            Self::Steps(keys, range) => {
                keys.combine(steps[range].iter_mut().map(|step| mem::take(&mut step.reply))).into()
            }
        }
    }
}

impl<'a> Step<'a> {
    fn writes(&self) -> bool {
        self.command.access.writes()
    }

    /// Returns the words that the owner needs before the rest of the arguments. A script's source replaces its digest.
    fn head(&self) -> [&[u8]; 2] {
        [self.command.name.as_bytes(), self.script.as_deref().unwrap_or(self.args[0])]
    }
}

/// Returns the options of a `SET`, or those that another command implies.
fn set_options<'a>(command: &KeyCommand, args: Args<'a>) -> Result<Options<'a>> {
    match command.name {
        "set" => Options::parse(&args[2..]),
        "setnx" => Options::parse(&[b"nx"]),
        _ => Ok(Options::default()),
    }
}

#[inline]
fn send(server: &Shared, reply: Reply, output: &mut Output) {
    if let Reply::Error(error) = &reply {
        server.counters.errors.add(1);
        if error.refusal == Some(Refusal::NeedsListing) {
            server.context.unsupported.note("eval", "a script can list keys only outside a transaction");
        }
    }
    output.push(reply);
}

fn has_found_no_owner(step: &Step<'_>) -> bool {
    let kinds = [ErrorKind::OwnerUnreachable, ErrorKind::NoAuthority, ErrorKind::TimedOut];
    matches!(&step.reply, Reply::Error(error) if error.kind.is_some_and(|kind| kinds.contains(&kind)))
}

/// A write shares its edit with the next steps of its key. The keys of an `MGET` stay together instead.
fn add_in_order<'s, 'a>(ordered: &mut Vec<KeySteps<'s, 'a>>, step: &'s mut Step<'a>) {
    let may_share = step.writes() || matches!(step.command.keys, Keys::One);
    match ordered.last_mut() {
        Some(last) if may_share && last[0].writes() && (last[0].group, &last[0].key) == (step.group, &step.key) => {
            last.push(step);
        }
        _ => ordered.push(KeySteps::from([step])),
    }
}

/// Runs the steps of each key in their order, and different keys concurrently.
async fn run_by_key(runner: &StepRunner<'_>, steps: Vec<&mut Step<'_>>) {
    let mut reads = by_key(steps);
    let writes: Vec<_> = reads.extract_if(.., |steps| steps.iter().any(|step| step.writes())).collect();
    let is_remote_part = |steps: &mut KeySteps<'_, '_>| {
        let group = &runner.groups[steps[0].group];
        steps.iter().all(|step| step.is_for_owner) && !group.has_origin() && group.edits().is_remote(&steps[0].key)
    };
    let parts: Vec<_> = reads.extract_if(.., is_remote_part).collect();
    if writes.is_empty() && parts.is_empty() {
        read_all(runner, reads).await;
    } else {
        // A script often releases a lock, so the keys that the lock protects come first.
        let (scripts, writes): (Vec<_>, _) =
            writes.into_iter().partition(|steps| steps.iter().any(|step| step.script.is_some()));
        let parts = OptionFuture::from((!parts.is_empty()).then(|| Box::pin(read_parts(runner, parts))));
        join3(read_all(runner, reads), parts, write_all(runner, writes)).await;
        for steps in scripts {
            write_all(runner, vec![steps]).await;
        }
    }
}

fn by_key<'s, 'a>(steps: Vec<&'s mut Step<'a>>) -> Vec<KeySteps<'s, 'a>> {
    let mut keys: IndexMap<_, KeySteps<'_, '_>, _> =
        IndexMap::with_capacity_and_hasher(steps.len(), foldhash::fast::RandomState::default());
    for step in steps {
        keys.entry((step.group, step.key.clone())).or_default().push(step);
    }
    keys.into_values().collect()
}

/// Runs the first steps for as long as they are reads of one key that hit on this node, and returns their number.
fn read_hits<'s, 'a: 's>(runner: &StepRunner<'_>, steps: impl Iterator<Item = &'s mut Step<'a>>) -> usize {
    let is_hit = |step: &mut Step<'_>| {
        let is_read = matches!(step.command.keys, Keys::One) && !step.writes() && runner.budget.cost() <= FREE_LEN_MAX;
        let Some(answer) = is_read.then(|| runner.groups[step.group].get_now(&step.key)).flatten() else {
            return false;
        };
        runner.read(answer, &mut [step]);
        true
    };
    steps.map(is_hit).take_while(|is_hit| *is_hit).count()
}

/// Gets the keys that no step changes, and runs their steps on this node.
async fn read_all(runner: &StepRunner<'_>, mut reads: Vec<KeySteps<'_, '_>>) {
    while !reads.is_empty() {
        reads = read_once(runner, reads).await;
    }
}

async fn read_parts(runner: &StepRunner<'_>, mut parts: Vec<KeySteps<'_, '_>>) {
    while !parts.is_empty() {
        let mut reads = Vec::new();
        for steps in parts.split_off(parts.len().saturating_sub(CONCURRENT_STEPS_MAX)) {
            reads.push(runner.read_at_owner(steps));
        }
        let left: Vec<_> = join_all(reads).await.into_iter().flatten().collect();
        // An owner has failed, and asking it for each further key would take as long again.
        if !left.is_empty() {
            parts.extend(left);
            return read_all(runner, parts).await;
        }
    }
}

/// Gets each key once. A private value serves only one step, so this returns each further step as a read of its own.
async fn read_once<'s, 'a>(runner: &StepRunner<'_>, mut reads: Vec<KeySteps<'s, 'a>>) -> Vec<KeySteps<'s, 'a>> {
    let StepRunner { groups, budget, .. } = *runner;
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
        let keys: Vec<_> = chunk.iter().map(|steps| &*steps[0].key).collect();
        let answers = groups[index].get_many(&keys, groups[index].default_timeout()).await;
        for (steps, answer) in chunk.iter_mut().zip(answers.unwrap_or_else(|error| vec![Err(error); len])) {
            match answer {
                Ok(answer) => {
                    if steps.len() > 1 && answer.is_private() {
                        turned_away.extend(steps.drain(1..).map(|step| KeySteps::from_iter([step])));
                    }
                    for step in &steps[1..] {
                        groups[index].counters().count_read(&step.key, answer.is_cluster_hit());
                    }
                    runner.read(answer, steps);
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

fn fail(steps: &mut KeySteps<'_, '_>, error: &ReplyError) {
    steps.iter_mut().for_each(|step| step.reply = Reply::Error(error.clone()));
}

fn origin_error(command: &str, group: &str) -> ReplyError {
    format!("ERR {command} doesn't work in the group '{group}', which has an origin: use a key of another group").into()
}
