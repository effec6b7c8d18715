//! [`Session`] holds a client's state, and runs its requests in order.

mod atomic;
mod client;
mod command_list;
mod fills;
mod info;
mod keyspace;
mod login;
mod removals;
mod scripts;
mod splits;
mod subscriptions;
mod sweep;
mod transaction;

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Buf;
use tokio::time::Instant;

use self::{
    atomic::{AtomicCommands, Watches},
    client::Client,
    keyspace::{HUGE_WORD_LEN, Keyspace},
    transaction::Transaction,
};
pub(crate) use self::{login::Login, splits::SplitTransactions};
use crate::{
    batch::{Batch, Budget},
    cluster::{self, Misrouted, PortMode, Redirects},
    commands::{self, COMMANDS, Command, KeyCommand, Keys, Kind, MEMORY_USAGE, SessionCommand},
    glob::ScanArgs,
    pubsub::{self, Publication, Subscriber},
    script,
    server::Shared,
    timing::{SLOW_TIME_MIN, describe_slowest},
    unsupported::is_probe,
    wire::{Args, Output, Parser, Protocol, Reply, ReplyError, Requests, Result, lower},
};

pub(crate) struct Session<'s> {
    server: &'s Shared,
    pub(crate) login: Login,
    pub(crate) output: Output,
    pub(crate) has_quit: bool,
    pub(crate) subscriber: Subscriber<'s>,
    client: Client,
    transaction: Option<Transaction>,
    watches: Watches,
    /// `None` unless the client has connected to the cluster port.
    redirects: Option<Box<Redirects>>,
    /// The commands that are running, as indexes into [`COMMANDS`].
    running: Vec<usize>,
}

#[derive(Clone, Copy)]
struct RequestForm {
    /// Whether the request is outside a pipeline.
    is_alone: bool,
    may_be_huge: bool,
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        use SessionCommand::{Eval, EvalSha, Exec, Publish};
        // A connection that is aborted within a batch may have committed it.
        if self
            .running
            .iter()
            .any(|index| matches!(COMMANDS[*index].kind, Kind::Session(Eval | EvalSha | Exec | Publish(_))))
        {
            self.server.relay.note_lost_reply();
        }
        self.server.clients.remove(self.client.id);
        if self.client.mode == PortMode::Cluster {
            self.server.counters.cluster_connections.fetch_sub(1, Relaxed);
        }
    }
}

impl<'s> Session<'s> {
    pub(crate) fn new(server: &'s Shared, mode: PortMode, login: Login, id: u64) -> Self {
        if mode == PortMode::Cluster {
            server.counters.cluster_connections.fetch_add(1, Relaxed);
        }
        let client = Client { id, db: 0, mode, row: server.clients.add(id, login.address()) };
        Self {
            server,
            login,
            output: Output::default(),
            has_quit: false,
            subscriber: Subscriber::new(server, id),
            client,
            transaction: None,
            watches: Watches::default(),
            redirects: (mode == PortMode::Cluster).then(Box::default),
            running: Vec::new(),
        }
    }

    /// Returns the size of the open transaction, if there is one.
    pub(crate) fn queued_len(&self) -> Option<usize> {
        self.transaction.as_ref().map(Transaction::len)
    }

    /// Runs `requests`, and appends their replies to the output. `is_alone` is set for a request outside a pipeline.
    pub(crate) async fn run(&mut self, requests: &Requests<'_>, is_alone: bool) {
        let started_at = Instant::now();
        let budget = Budget::new(self.server);
        let mut batch = Batch::new(self.server, &budget, requests.iter().len());
        self.login.expire();
        if let Some(redirects) = &mut self.redirects {
            redirects.begin_batch(self.server);
        }
        let form = RequestForm { is_alone, may_be_huge: requests.len > HUGE_WORD_LEN };
        for request in requests.iter() {
            if let Err(error) = self.accept(request, form, &mut batch).await {
                self.has_quit |= is_failed_scan(request);
                self.fail(request, error, &mut batch);
            }
            if self.has_quit {
                break;
            }
        }
        self.run_pending(&mut batch).await;
        self.record_time(requests, started_at);
    }

    fn record_time(&mut self, requests: &Requests<'_>, started_at: Instant) {
        let Some(&last) = self.running.last() else { return };
        let duration = started_at.elapsed();
        self.server.times.observe(&self.running, duration);
        self.running.clear();
        if duration >= SLOW_TIME_MIN && self.login.caller().is_ok() {
            self.note_slow(requests, duration);
        }
        let mut row = self.client.row.lock();
        row.active_at = started_at;
        row.last_command = COMMANDS[last].name;
        row.protocol = self.output.protocol as u8;
    }

    #[cold]
    fn note_slow(&self, requests: &Requests<'_>, duration: Duration) {
        let Some(mut slow) = describe_slowest(requests) else { return };
        let row = self.client.row.lock();
        slow.duration = duration;
        slow.wall_ms = self.server.node.clock().wall_ms();
        slow.client_address.clone_from(&row.address);
        slow.client_name.clone_from(&row.name);
        self.server.times.note_slow(slow);
    }

    /// Runs what `batch` has collected, and appends the replies to the output.
    async fn run_pending(&mut self, batch: &mut Batch<'_>) {
        if batch.is_of_scripts {
            Box::pin(self.run_scripts(batch)).await;
        }
        batch.run(&mut self.output).await;
    }

    #[cold]
    fn fail(&mut self, request: Args<'_>, error: ReplyError, batch: &mut Batch<'_>) {
        if request[0].eq_ignore_ascii_case(b"watch") && self.transaction.is_none() {
            self.watches.fail(&error);
        }
        if error.text == login::WRONG_PASSWORD {
            self.server.counters.wrong_passwords.fetch_add(1, Relaxed);
        }
        if self.login.caller().is_ok() {
            self.server.context.unsupported.note_request(request, &error);
            if is_probe(request) {
                // In this form, it is not counted among the errors.
                let mut encoded = Output::default();
                encoded.push(Reply::Error(error));
                return batch.add_reply(Reply::Encoded(encoded.copy_to_bytes(encoded.remaining())));
            }
        }
        batch.add_reply(Reply::Error(error));
    }

    /// Checks a request, and adds it to the open transaction or to `batch`.
    async fn accept<'a>(&mut self, request: Args<'a>, form: RequestForm, batch: &mut Batch<'a>) -> Result<()> {
        use SessionCommand::{
            Auth, Discard, Exec, Fill, Hello, Invalidate, Multi, Publish, Quit, Reset, Subscribe, Unsubscribe, Watch,
        };
        let abort = |transaction: &mut Option<Transaction>| transaction.iter_mut().for_each(Transaction::abort);
        let found = commands::find(request);
        let is_open = matches!(
            found.as_ref().map(|index| &COMMANDS[*index].kind),
            Ok(Kind::Session(Auth | Hello | Reset | Quit))
        );
        let login = if is_open || self.login.caller().is_ok() { Ok(()) } else { self.login.check().await };
        let index = found.inspect(|index| {
            self.server.counters.commands[*index].add(1);
            self.running.push(*index);
        });
        let index = index.and_then(|index| login.map(|()| index)).inspect_err(|_| abort(&mut self.transaction))?;
        if self.only_listens() {
            subscriptions::check_allowed_while_listening(&COMMANDS[index])?;
        }
        if let Some(misrouted) = self.check_route(&COMMANDS[index], request, form.is_alone)
            && let Some(redirects) = &mut self.redirects
            && let Some(moved) = Box::pin(redirects.redirect(self.server, misrouted)).await
        {
            abort(&mut self.transaction);
            batch.add_reply(moved);
            return Ok(());
        }
        if form.may_be_huge {
            let checked = self.keyspace().and_then(|keyspace| keyspace.check_value_lens(&COMMANDS[index], request));
            checked.inspect_err(|_| abort(&mut self.transaction))?;
        }
        let kind = &COMMANDS[index].kind;
        let is_script = self.transaction.is_none() && is_script_of_one_key(kind, request);
        if is_script != batch.is_of_scripts {
            Box::pin(self.run_pending(batch)).await;
            batch.is_of_scripts = is_script;
        }
        if let (Kind::Key(command), None) = (kind, &self.transaction)
            && self.is_atomic_over_keys(command, request)
        {
            return Box::pin(self.run_over_keys(command, request, batch)).await;
        }
        match (kind, &mut self.transaction) {
            (Kind::Session(command), None) if is_script => Box::pin(self.execute(*command, request, batch)).await,
            (Kind::Key(command), None) => batch.add(command, &request[1..], self.client.db, self.login.caller()?),
            (Kind::Session(command @ (Publish(_) | Fill(_))), None) => {
                Box::pin(self.execute(*command, request, batch)).await
            }
            (Kind::Session(Fill(_) | Invalidate), Some(transaction)) => {
                transaction.abort();
                Err(ReplyError::unsupported("a transaction can't have fills or invalidations"))
            }
            (Kind::Session(Subscribe(_) | Unsubscribe(_)), Some(transaction)) => {
                transaction.abort();
                Err(ReplyError::unsupported("a transaction can't change subscriptions"))
            }
            (Kind::Session(Exec), transaction) if request.len() > 1 => {
                (*transaction, self.watches) = (None, Watches::default());
                Err("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command".into())
            }
            (Kind::Session(Exec), Some(_)) => Box::pin(self.exec(batch)).await,
            (Kind::Session(command @ (Multi | Discard | Reset | Quit | Watch)), _) | (Kind::Session(command), None) => {
                Box::pin(self.run_alone(*command, request, batch)).await
            }
            (_, Some(transaction)) => {
                transaction.push(request).map(|()| batch.add_reply(Reply::Status("QUEUED".into())))
            }
        }
    }

    #[inline]
    fn check_route(&mut self, command: &Command, request: Args<'_>, is_alone: bool) -> Option<Misrouted> {
        // `WATCH` begins a transaction, which must not run without it. ioredis sends the commands that it doesn't know
        // to any node, and would reload its table for each redirection.
        let is_forwarded = || matches!(command.kind, Kind::Session(SessionCommand::Watch | SessionCommand::Fill(_)));
        let redirects = self.redirects.as_mut().filter(|_| !is_forwarded())?;
        let is_alone = is_alone && self.transaction.is_none() && self.watches.is_empty();
        redirects.check(self.server, is_alone, || command.keys(&request[1..]).ok()?.first().copied())
    }

    /// Returns whether a command has several keys that have to be in one edit. A single node reads them at one moment
    /// without that.
    #[inline]
    fn is_atomic_over_keys(&self, command: &KeyCommand, request: Args<'_>) -> bool {
        if matches!(command.keys, Keys::One) || !command.split(&request[1..]).is_ok_and(|steps| steps.len() > 1) {
            return false;
        }
        let group = self.keyspace().ok().and_then(|keyspace| keyspace.group_with_one_owner(request[1]));
        group.is_some_and(|group| command.access.writes() || group.cache().is_unsharded())
    }

    async fn run_over_keys<'a>(
        &mut self,
        command: &'static KeyCommand,
        request: Args<'a>,
        batch: &mut Batch<'a>,
    ) -> Result<()> {
        batch.run(&mut self.output).await;
        batch.budget.check()?;
        let client = (self.client.db, self.login.caller()?);
        if let Some(reply) = batch.try_atomically(command, &request[1..], client, self.output.protocol).await {
            batch.add_reply(reply);
            return Ok(());
        }
        match AtomicCommands::run_if_possible(&self.keyspace()?, &[request], self.output.protocol).await {
            Some(replies) => batch.add_reply(replies?.pop().unwrap_or_default()),
            None => batch.add(command, &request[1..], self.client.db, self.login.caller()?)?,
        }
        Ok(())
    }

    /// Runs a command after all earlier ones, and before all later ones.
    async fn run_alone<'a>(&mut self, command: SessionCommand, request: Args<'a>, batch: &mut Batch<'a>) -> Result<()> {
        batch.run(&mut self.output).await;
        if self.subscriber.is_subscribed() && !batch.is_transaction {
            // Clients send `PING` to be sure that they have all earlier messages.
            self.take_messages().await;
            if self.has_quit {
                return Ok(());
            }
        }
        self.execute(command, request, batch).await?;
        batch.run(&mut self.output).await;
        Ok(())
    }

    /// Runs the open transaction as one edit, or else as one batch.
    async fn exec(&mut self, earlier: &mut Batch<'_>) -> Result<()> {
        use SessionCommand::{DbSize, FlushAll, FlushDb, Hello, Joint, Keys, Rename, RenameNx, Scan, Sync};
        earlier.run(&mut self.output).await;
        let (watches, mut parser) = (std::mem::take(&mut self.watches), Parser::default());
        let mut queued = self.transaction.take().unwrap_or_default().into_requests()?;
        let requests = parser.parse_all(&mut queued)?;
        if !watches.is_empty() || self.needs_one_edit(&requests).await? {
            earlier.budget.check()?;
            earlier.add_reply(self.exec_atomically(&requests, watches).await?);
            return Ok(());
        }
        let all = Vec::from_iter(requests.iter());
        if earlier.budget.check().is_ok()
            && let Some(replies) = AtomicCommands::run_if_possible(&self.keyspace()?, &all, self.output.protocol).await
        {
            earlier.add_reply(self.reply_to_exec(replies?).await);
            return Ok(());
        }
        self.server.counters.splits.note(&all, || self.login.address());
        let mut batch = Batch::new(self.server, earlier.budget, requests.iter().len());
        batch.is_transaction = true;
        self.output.begin_array(requests.iter().len());
        for request in requests.iter() {
            let added = async {
                match &COMMANDS[commands::find(request)?].kind {
                    Kind::Key(command) => batch.add(command, &request[1..], self.client.db, self.login.caller()?),
                    Kind::Session(
                        command @ (Scan | Keys | DbSize | FlushDb | FlushAll | Sync | Hello | Rename | RenameNx
                        | Joint(_)),
                    ) => self.run_alone(*command, request, &mut batch).await,
                    Kind::Session(command) => self.execute(*command, request, &mut batch).await,
                }
            };
            if let Err(error) = added.await {
                self.fail(request, error, &mut batch);
            }
        }
        batch.run(&mut self.output).await;
        Ok(())
    }

    /// Returns whether a transaction has a joint command and fits into one edit. Fails if that command alone does not,
    /// because the following ones may delete its sources.
    async fn needs_one_edit(&self, requests: &Requests<'_>) -> Result<bool> {
        let is_joint = |request: &Args<'_>| {
            commands::find(request)
                .is_ok_and(|index| matches!(COMMANDS[index].kind, Kind::Session(SessionCommand::Joint(_))))
        };
        let joint = Vec::from_iter(requests.iter().filter(is_joint));
        if joint.is_empty() {
            return Ok(false);
        }
        let keyspace = self.keyspace()?;
        for request in joint {
            if let Err(error) = AtomicCommands::new(&keyspace).add(request).await
                && error.unsupported_reason().is_some()
            {
                return Err(error);
            }
        }
        let mut together = AtomicCommands::new(&keyspace);
        for request in requests.iter() {
            if together.add(request).await.is_err() {
                return Ok(false);
            }
        }
        Ok(!together.removes_other_keys)
    }

    /// Runs a transaction as one edit. A null would make clients try again, so what can't be checked is an error.
    async fn exec_atomically(&self, requests: &Requests<'_>, watches: Watches) -> Result {
        let keyspace = self.keyspace()?;
        let mut commands = AtomicCommands::new(&keyspace);
        commands.watch(watches)?;
        for request in requests.iter() {
            commands.add(request).await?;
        }
        let Some(replies) = commands.run(self.output.protocol).await? else { return Ok(Reply::NullArray) };
        Ok(self.reply_to_exec(replies).await)
    }

    async fn reply_to_exec(&self, mut replies: Vec<Reply>) -> Reply {
        pubsub::publish(self.server, &mut replies).await;
        self.server.counters.errors.add(replies.iter().filter(|it| matches!(it, Reply::Error(_))).count() as u64);
        Reply::Array(replies)
    }

    /// Runs a command, or adds it to `batch`. That is empty unless the command is in a transaction, is behind
    /// other scripts, publishes or belongs to a fill.
    async fn execute<'a>(&mut self, command: SessionCommand, request: Args<'a>, batch: &mut Batch<'a>) -> Result<()> {
        use SessionCommand as Is;
        let args = &request[1..];
        // Refusing `MULTI` or `SELECT` would change the meaning of the commands that follow.
        if !matches!(command, Is::Multi | Is::Discard | Is::Select | Is::Hello | Is::Auth | Is::Reset | Is::Quit) {
            batch.budget.check()?;
        }
        let reply = match command {
            Is::Eval | Is::EvalSha => return self.eval(request, command == Is::EvalSha, batch).await,
            Is::Memory if args.len() > 1 && args[0].eq_ignore_ascii_case(b"usage") => {
                return batch.add(&MEMORY_USAGE, &args[1..], self.client.db, self.login.caller()?);
            }
            Is::Memory if args.len() == 1 && args[0].eq_ignore_ascii_case(b"purge") => Reply::OK,
            Is::Memory => return Err(ReplyError::subcommand("memory", args[0], &["usage", "purge"])),
            Is::Rename | Is::RenameNx => {
                self.keyspace()?.rename(request, command == Is::Rename, self.output.protocol).await?
            }
            Is::Joint(_) => AtomicCommands::run_one(&self.keyspace()?, request, self.output.protocol).await?,
            Is::Command => command_list::command(args)?,
            Is::Watch if self.transaction.is_some() => return Err("ERR WATCH inside MULTI is not allowed".into()),
            Is::Watch => {
                let keyspace = Keyspace {
                    server: self.server,
                    db: self.client.db,
                    mode: self.client.mode,
                    caller: self.login.caller()?,
                };
                self.watches.add(&keyspace, args).await?
            }
            Is::Unwatch => {
                self.watches = Watches::default();
                Reply::OK
            }
            Is::Script => self.script(args).await?,
            Is::Scan => self.keyspace()?.scan(args).await?,
            Is::Keys => self.keyspace()?.keys(args[0]).await?,
            Is::DbSize => self.keyspace()?.size().await?,
            Is::Sync => self.keyspace()?.sync(args).await?,
            Is::Fill(command) => return self.add_fill(command, args, batch).await,
            Is::Invalidate => self.keyspace()?.invalidate(args).await?,
            Is::FlushDb | Is::FlushAll => {
                check_flush_mode(args)?;
                self.keyspace()?.flush(command == Is::FlushAll).await?
            }
            Is::Multi if self.transaction.is_some() => return Err("ERR MULTI calls can not be nested".into()),
            Is::Multi => {
                self.transaction = Some(Transaction::default());
                Reply::OK
            }
            Is::Exec => return Err("ERR EXEC without MULTI".into()),
            Is::Discard => {
                self.transaction.take().ok_or("ERR DISCARD without MULTI")?;
                self.watches = Watches::default();
                Reply::OK
            }
            Is::Publish(kind) => self.keyspace()?.publish_in_database(Publication::of_command(kind, args)?)?,
            Is::Subscribe(kind) => return self.subscribe(kind, args),
            Is::Unsubscribe(kind) => return self.unsubscribe(kind, args),
            Is::PubSub => Box::pin(pubsub::pubsub(self.server, self.client.mode, self.login.caller()?, args)).await?,
            Is::Ping if self.only_listens() => subscriptions::pong(args)?,
            Is::Ping | Is::Echo => Reply::echo(args)?,
            Is::Time => self.server.context.clock.time(),
            Is::Auth => self.login.auth(args).await?,
            Is::Hello => self.client.hello(args, &mut self.login, &mut self.output.protocol).await?,
            Is::Select => self.client.select(args[0], self.server)?,
            Is::Client => self.client.command(args, self.server, self.login.caller()?)?,
            Is::SlowLog => self.server.times.slowlog(self.login.caller()?, args)?,
            Is::Info => info::info(&self.keyspace()?, args),
            Is::Config => info::config(&self.keyspace()?, args)?,
            Is::Cluster | Is::ClusterHint if self.client.mode == PortMode::Standalone => {
                return Err("ERR This instance has cluster support disabled".into());
            }
            Is::Cluster => cluster::cluster(self.server, args).await?,
            Is::ClusterHint => Reply::OK,
            Is::Reset => {
                self.client.reset();
                self.subscriber.clear();
                self.transaction = None;
                self.watches = Watches::default();
                self.output.protocol = Protocol::Resp2;
                self.login.log_out();
                Reply::Status("RESET".into())
            }
            Is::Quit => {
                self.has_quit = true;
                Reply::OK
            }
        };
        batch.add_reply(reply);
        Ok(())
    }

    fn keyspace(&self) -> Result<Keyspace<'_>> {
        Ok(Keyspace { server: self.server, db: self.client.db, mode: self.client.mode, caller: self.login.caller()? })
    }
}

fn is_script_of_one_key(kind: &Kind, request: Args<'_>) -> bool {
    matches!(kind, Kind::Session(SessionCommand::Eval | SessionCommand::EvalSha))
        && matches!(script::split_args(&request[1..]), Ok(([_], _)))
}

/// Returns whether a request that failed is a well-formed scan. phpredis 5 doesn't read the error of a scan, and would
/// take each later reply for that of the next command. So the connection has to close.
fn is_failed_scan(request: Args<'_>) -> bool {
    request[0].eq_ignore_ascii_case(b"scan") && request.len() > 1 && ScanArgs::parse(&request[1..]).is_ok()
}

fn check_flush_mode(args: Args<'_>) -> Result<()> {
    match args {
        [] => Ok(()),
        [mode] if matches!(&*lower(mode), b"sync" | b"async") => Ok(()),
        _ => Err(ReplyError::SYNTAX),
    }
}
