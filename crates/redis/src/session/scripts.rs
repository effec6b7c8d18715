//! Chooses how a script runs.
//!
//! A script with at most one key is tried in the cheapest way first. If it turns out to use other keys or to list keys,
//! that run has no effect, and the script runs again as an edit of several keys or as a sweep.

use bytes::Bytes;
use larder_core::internal::{Draft, Refusal};
use larder_peer::security::Permission;

use super::{
    Session,
    atomic::{AtomicCommands, NO_KEY},
    check_flush_mode,
    removals::Removals,
    sweep::sweep,
};
use crate::{
    batch::Batch,
    commands::{KeyCommand, OPEN_SCRIPT, SCRIPT},
    key::Target,
    script::{self, KeptScript},
    wire::{Args, Reply, ReplyError, Result, lower},
};

impl Session<'_> {
    pub(super) async fn eval<'a>(&mut self, request: Args<'a>, is_digest: bool, batch: &mut Batch<'a>) -> Result<()> {
        let args = &request[1..];
        let (keys, _) = script::split_args(args)?;
        let keyspace = self.keyspace()?;
        let KeptScript { source, may_only_remove, uses_other_keys } = keyspace.script(request, is_digest).await?;
        if may_only_remove && let Some(removals) = Removals::of_script(&keyspace, &source, args).await {
            Box::pin(self.run_pending(batch)).await;
            batch.add_reply(Box::pin(removals.run(&self.keyspace()?)).await.into());
            return Ok(());
        }
        let has_one_owner = || keyspace.group_with_one_owner(keys.first().unwrap_or(&NO_KEY)).is_some();
        // In a transaction, a second run would come too late.
        let opens_keys = (uses_other_keys || batch.is_transaction) && has_one_owner();
        let mut result = match keys {
            [] if !opens_keys => {
                self.run_without_keys(if has_one_owner() { &OPEN_SCRIPT } else { &SCRIPT }, &source, args).await
            }
            [_] if !opens_keys => return batch.add_script(source, args, keyspace.db, keyspace.caller),
            _ => {
                Box::pin(self.run_pending(batch)).await;
                Box::pin(self.run_on_several_keys(&source, args)).await
            }
        };
        if !batch.is_transaction {
            result = Box::pin(self.run_again_if_needed(result, source, args)).await;
        }
        batch.add_reply(result.into());
        Ok(())
    }

    /// Runs a batch of scripts that have one key each.
    pub(super) async fn run_scripts(&self, batch: &mut Batch<'_>) {
        while let Some((source, args, reply)) = batch.run_scripts(self.output.protocol).await {
            *reply = Box::pin(self.run_again_if_needed(std::mem::take(reply).into_result(), source, args)).await.into();
        }
    }

    async fn run_again_if_needed(&self, mut result: Result, source: Bytes, args: Args<'_>) -> Result {
        if result.as_ref().is_err_and(|error| error.refusal == Some(Refusal::NeedsMoreKeys)) {
            self.server.scripts.note_other_keys(&source);
            result = self.run_on_several_keys(&source, args).await;
        }
        if result.as_ref().is_err_and(|error| error.refusal == Some(Refusal::NeedsListing)) {
            result = sweep(&self.keyspace()?, source, args).await;
        }
        result
    }

    async fn run_without_keys(&self, command: &KeyCommand, source: &[u8], args: Args<'_>) -> Result {
        tokio::task::yield_now().await;
        let mut draft = Draft::new(None, None);
        let mut target = Target::new(&mut draft, &self.server.context, self.server.wall_ms());
        let result = target.apply(command, &[&[source], &args[1..]].concat());
        target.finish()?;
        self.keyspace()?.publish_in_database(result?)
    }

    async fn run_on_several_keys(&self, source: &[u8], args: Args<'_>) -> Result {
        let request = [&[b"eval".as_slice(), source], &args[1..]].concat();
        let keyspace = self.keyspace()?;
        let mut commands = AtomicCommands::new(&keyspace);
        let replies = async {
            commands.add(&request).await?;
            commands.run(self.output.protocol).await
        };
        // What fails within the script is counted where it runs.
        let replies = replies.await.inspect_err(|error| {
            if let Some(reason) = error.unsupported_reason() {
                self.server.context.unsupported.note_script(source, reason);
            }
        });
        replies?.into_iter().flatten().next().unwrap_or_default().into_result()
    }

    pub(super) async fn script(&self, args: Args<'_>) -> Result {
        self.login.caller()?.require(Permission::Write)?;
        let (scripts, group) = (&self.server.scripts, self.server.messaging_group());
        match (&*lower(args[0]), &args[1..]) {
            (b"load", [source]) => {
                scripts.load(source, group.as_ref()).await.map(|_| Reply::bulk(script::digest(source)))
            }
            (b"exists", digests @ [_, ..]) => {
                let mut found = Vec::new();
                for digest in digests {
                    found.push(Reply::count(scripts.find(digest, group.as_ref()).await.is_some()));
                }
                Ok(Reply::Array(found))
            }
            (b"flush", mode) => {
                check_flush_mode(mode)?;
                scripts.flush(group.as_ref()).await.map(|()| Reply::OK)
            }
            _ => Err(ReplyError::subcommand("script", args[0], &["load", "exists", "flush"])),
        }
    }
}
