//! Runs a script that only removes keys and members, on keys that can't be edited together. Frameworks flush a cache
//! tag with such a script, which need not be atomic.
//!
//! The script is first *rehearsed* with made-up replies. If it makes the same removals each time, those run as ordinary
//! commands. A last run with their replies gives its result.

use std::collections::HashSet;

use larder_core::{group::TIMEOUT_MAX, internal::EDITED_KEYS_MAX};
use tokio::{task::yield_now, time::Instant};

use super::{atomic::have_one_owner, keyspace::Keyspace};
use crate::{
    batch::{Batch, Budget},
    commands::{self, COMMANDS, KeyCommand, Keys, Kind, is_removal},
    script,
    wire::{Args, Reply, ReplyError, Result},
};

/// The memory for a script's recorded calls, which is enough for 100,000 of them.
const CALLS_LEN_MAX: usize = 32 << 20;

/// How many calls run at once. The removals from one collection among them rewrite it only once.
const CONCURRENT_CALLS_MAX: usize = 256;

/// Makes up the reply to a call, given the number of earlier calls.
type MadeUpCount = fn(&RemovalCall, usize) -> usize;

const NOTHING_EXISTS: MadeUpCount = |_, _| 0;
const EVERYTHING_EXISTS: MadeUpCount = |call, _| call.request.len() - if call.deletes_keys() { 1 } else { 2 };
/// This shows whether a script compares a count with a threshold, or with another count.
const LARGE_AND_UNEQUAL: MadeUpCount = |_, earlier| 1_000_000_000 + earlier;

pub(super) struct Removals<'a> {
    /// The arguments of `EVAL`.
    script: Vec<&'a [u8]>,
    calls: Vec<RemovalCall>,
}

struct RemovalCall {
    command: &'static KeyCommand,
    request: Vec<Vec<u8>>,
}

impl RemovalCall {
    fn of(request: Args<'_>) -> Option<Self> {
        let Kind::Key(command) = &COMMANDS[commands::find(request).ok()?].kind else { return None };
        is_removal(request[0]).then(|| Self { command, request: request.iter().map(|word| word.to_vec()).collect() })
    }

    fn deletes_keys(&self) -> bool {
        matches!(self.command.keys, Keys::Sum)
    }

    fn keys(&self) -> &[Vec<u8>] {
        if self.deletes_keys() { &self.request[1..] } else { &self.request[1..2] }
    }
}

impl<'a> Removals<'a> {
    /// Returns `None` if the script can run atomically, or has to.
    pub(super) async fn of_script(keyspace: &Keyspace<'_>, source: &'a [u8], args: Args<'a>) -> Option<Self> {
        let script = [&[source], &args[1..]].concat();
        let (declared, _) = script::split_args(args).ok()?;
        let calls = rehearse(keyspace, &script, NOTHING_EXISTS).await?;
        let used = Vec::from_iter(calls.iter().flat_map(RemovalCall::keys));
        let declared = HashSet::from_iter(declared.iter().copied());
        let all = HashSet::from_iter(used.iter().map(|name| name.as_slice()).chain(declared.iter().copied()));
        let may_open = |name: &&[u8]| keyspace.group_with_one_owner(name).is_some();
        if can_edit_together(keyspace, &all).ok()? && all.difference(&declared).all(may_open) {
            return None;
        }
        for count in [EVERYTHING_EXISTS, LARGE_AND_UNEQUAL] {
            let again = rehearse(keyspace, &script, count).await?;
            if calls.iter().map(|call| &call.request).ne(again.iter().map(|call| &call.request)) {
                return None;
            }
        }
        used.iter().all(|name| keyspace.locate_for_edit(name).is_ok()).then_some(Self { script, calls })
    }

    /// Deletes the keys before it removes members from others. If a deletion fails, a tag's index then still lists the
    /// key, so that the next flush finds it.
    pub(super) async fn run(self, keyspace: &Keyspace<'_>) -> Result {
        let deleted =
            HashSet::<_>::from_iter(self.calls.iter().filter(|call| call.deletes_keys()).flat_map(RemovalCall::keys));
        let is_early = |call: &RemovalCall| deleted.contains(&call.request[1]);
        let (early, late): (Vec<_>, Vec<_>) = self.calls.iter().partition(|call| is_early(call));
        let deadline = Instant::now() + TIMEOUT_MAX;
        let mut early = run_calls(keyspace, &early, deadline).await?.into_iter();
        let mut late = run_calls(keyspace, &late, deadline).await?.into_iter();
        let replies = self.calls.iter().filter_map(|call| if is_early(call) { early.next() } else { late.next() });
        let mut answered = self.calls.iter().zip(replies);
        let deviation =
            || ReplyError::unsupported("a script's removals from unrelated keys must not depend on each other");
        let result = script::rehearse(&keyspace.server.context, &self.script, &mut |request| {
            answered.next().filter(|(call, _)| call.request == request).map(|(_, reply)| reply).ok_or_else(deviation)
        });
        if answered.next().is_some() { Err(deviation()) } else { result }
    }
}

fn can_edit_together(keyspace: &Keyspace<'_>, names: &HashSet<&[u8]>) -> Result<bool> {
    let keys = names.iter().map(|name| keyspace.locate_for_edit(name)).collect::<Result<Vec<_>>>()?;
    Ok(keys.len() < EDITED_KEYS_MAX && keys.iter().all(|it| have_one_owner((&keys[0].0, &keys[0].1), (&it.0, &it.1))))
}

/// Returns the script's calls if they are all removals and it succeeds. Each gets `count` as its reply.
async fn rehearse(keyspace: &Keyspace<'_>, script: Args<'_>, count: MadeUpCount) -> Option<Vec<RemovalCall>> {
    yield_now().await;
    let mut calls = Vec::new();
    let mut calls_len = 0;
    // The script may catch the error.
    let mut is_refused = false;
    let result = script::rehearse(&keyspace.server.context, script, &mut |request| {
        calls_len += request.iter().map(|word| size_of::<Vec<u8>>() + word.len()).sum::<usize>();
        let Some(call) = RemovalCall::of(request).filter(|_| calls_len <= CALLS_LEN_MAX) else {
            is_refused = true;
            return Err("ERR the rehearsal has ended".into());
        };
        let reply = Reply::count(count(&call, calls.len()));
        calls.push(call);
        Ok(reply)
    });
    (result.is_ok() && !is_refused).then_some(calls)
}

async fn run_calls(keyspace: &Keyspace<'_>, calls: &[&RemovalCall], deadline: Instant) -> Result<Vec<Reply>> {
    let mut replies = Vec::new();
    for calls in calls.chunks(CONCURRENT_CALLS_MAX) {
        if Instant::now() > deadline {
            return Err("ERR timed-out: the script has removed only some of its keys: send it again".into());
        }
        let args = Vec::from_iter(calls.iter().map(|call| Vec::from_iter(call.request[1..].iter().map(Vec::as_slice))));
        let budget = Budget::new(keyspace.server);
        let mut batch = Batch::new(keyspace.server, &budget, calls.len());
        for (call, args) in calls.iter().zip(&args) {
            batch.add(call.command, args, keyspace.db, keyspace.caller)?;
        }
        replies.extend(batch.run_for_script().await?);
        yield_now().await;
    }
    Ok(replies)
}
