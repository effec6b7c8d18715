//! Runs a *sweep*: a script that lists keys with `KEYS` or `SCAN`, and deletes them.
//!
//! No node has all those keys, so the script runs on the node that has received it, and each of its calls is an ordinary
//! command. Only reads and deletions are allowed, because other writes may rely on being atomic.

use bytes::Bytes;
use larder_core::group::TIMEOUT_MAX;
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_blocking,
    time::timeout,
};

use super::keyspace::Keyspace;
use crate::{
    batch::{Batch, Budget},
    commands::{self, COMMANDS, Kind, SessionCommand},
    script,
    wire::{Args, ReplyError, Result},
};

/// `args` are those of `EVAL`.
pub(super) async fn sweep(keyspace: &Keyspace<'_>, source: Bytes, args: Args<'_>) -> Result {
    let ended = || ReplyError::from("ERR indeterminate: the script was interrupted");
    let turn = timeout(TIMEOUT_MAX, keyspace.server.sweeps.clone().acquire_owned())
        .await
        .ok()
        .and_then(std::result::Result::ok);
    let turn = turn.ok_or("ERR overloaded: too many scripts are listing keys: nothing was deleted, try again")?;
    let (context, words) =
        (keyspace.server.context.clone(), Vec::from_iter(args[1..].iter().map(|word| word.to_vec())));
    let (sender, mut calls) = mpsc::channel::<(Vec<Vec<u8>>, oneshot::Sender<Result>)>(1);
    // Lua 5.1 can't suspend a script within `pcall`, so it waits for its calls on a thread of its own.
    let script = spawn_blocking(move || {
        let _turn = turn;
        let args = Vec::from_iter([&source[..]].into_iter().chain(words.iter().map(Vec::as_slice)));
        script::sweep(&context, &args, &mut |request| {
            let (sender_of_reply, reply) = oneshot::channel();
            let call = (request.iter().map(|word| word.to_vec()).collect(), sender_of_reply);
            sender.blocking_send(call).map_err(|_| ended())?;
            reply.blocking_recv().map_err(|_| ended())?
        })
    });
    while let Some((words, sender)) = calls.recv().await {
        let request = Vec::from_iter(words.iter().map(Vec::as_slice));
        sender.send(call(keyspace, &request).await).map_err(|_| ended())?;
    }
    script.await.map_err(|_| ended())?
}

async fn call(keyspace: &Keyspace<'_>, request: Args<'_>) -> Result {
    let (command, args) = (&COMMANDS[commands::find(request)?], &request[1..]);
    match &command.kind {
        Kind::Key(command) if !command.access.writes() || matches!(command.name, "del" | "unlink") => {
            let budget = Budget::new(keyspace.server);
            let mut batch = Batch::new(keyspace.server, &budget, 1);
            // An owner would encode its replies for a client.
            batch.reads_at_owners = false;
            batch.add(command, args, keyspace.db, keyspace.caller)?;
            Ok(batch.run_for_script().await?.pop().unwrap_or_default())
        }
        Kind::Session(SessionCommand::Scan) => keyspace.scan(args).await,
        Kind::Session(SessionCommand::Keys) => keyspace.keys(args[0]).await,
        Kind::Session(SessionCommand::Time) => Ok(keyspace.server.context.clock.time()),
        _ => Err(ReplyError::unsupported(format!(
            "a script that lists keys may read and delete, but not call {}",
            command.name
        ))),
    }
}
