//! [`Session`] holds a client's state, and runs its requests in order.

mod client;
mod info;
mod keyspace;
mod login;
mod transaction;

use bytes::Bytes;
use larder_core::edit::Draft;
use larder_peer::security::{Caller, Permission};

pub(crate) use self::login::Login;
use self::{client::Client, keyspace::Keyspace, transaction::Transaction};
use crate::{
    batch::{Batch, Budget},
    commands::{self, COMMANDS, Kind, SCRIPT, SessionCommand},
    glob::ScanArgs,
    key::Target,
    script,
    server::Shared,
    wire::{Args, Output, Parser, Protocol, Reply, ReplyError, Requests, Result, lower},
};

pub(crate) struct Session<'s> {
    server: &'s Shared,
    pub(crate) login: Login,
    pub(crate) output: Output,
    pub(crate) has_quit: bool,
    client: Client,
    transaction: Option<Transaction>,
}

impl<'s> Session<'s> {
    pub(crate) fn new(server: &'s Shared, login: Login, id: u64) -> Self {
        Self { server, login, output: Output::default(), has_quit: false, client: Client::new(id), transaction: None }
    }

    /// Returns the size of the open transaction, if there is one.
    pub(crate) fn queued_len(&self) -> Option<usize> {
        self.transaction.as_ref().map(Transaction::len)
    }

    /// Runs `requests`, and appends their replies to the output.
    pub(crate) async fn run(&mut self, requests: &Requests<'_>) {
        let budget = Budget::new();
        let mut batch = Batch::new(self.server, &budget, requests.iter().len());
        self.login.expire();
        for request in requests.iter() {
            if let Err(error) = self.accept(request, &mut batch).await {
                self.has_quit |= is_failed_scan(request);
                batch.add_reply(Reply::Error(error));
            }
            if self.has_quit {
                break;
            }
        }
        batch.run(&mut self.output).await;
    }

    /// Checks a request, and adds it to the open transaction or to `batch`.
    async fn accept<'a>(&mut self, request: Args<'a>, batch: &mut Batch<'a>) -> Result<()> {
        use SessionCommand::{Auth, Discard, Exec, Hello, Multi, Quit, Reset};
        let abort = |transaction: &mut Option<Transaction>| transaction.iter_mut().for_each(Transaction::abort);
        let index = commands::find(request).inspect_err(|_| abort(&mut self.transaction))?;
        self.server.counters.commands[index].add(1);
        let kind = &COMMANDS[index].kind;
        if !matches!(kind, Kind::Session(Auth | Hello | Reset | Quit)) && self.login.caller().is_err() {
            self.login.check().await.inspect_err(|_| abort(&mut self.transaction))?;
        }
        match (kind, &mut self.transaction) {
            (Kind::Key(command), None) => batch.add(command, &request[1..], self.client.db, self.login.caller()?),
            (Kind::Session(Exec), transaction) if request.len() > 1 => {
                *transaction = None;
                Err("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command".into())
            }
            (Kind::Session(Exec), Some(_)) => Box::pin(self.exec(batch)).await,
            (Kind::Session(command @ (Multi | Discard | Reset | Quit)), _) | (Kind::Session(command), None) => {
                Box::pin(self.run_alone(*command, &request[1..], batch)).await
            }
            (_, Some(transaction)) => {
                transaction.push(request).map(|()| batch.add_reply(Reply::Status("QUEUED".into())))
            }
        }
    }

    /// Runs a command after all earlier ones, and before all later ones.
    async fn run_alone<'a>(&mut self, command: SessionCommand, args: Args<'a>, batch: &mut Batch<'a>) -> Result<()> {
        batch.run(&mut self.output).await;
        self.execute(command, args, batch).await?;
        batch.run(&mut self.output).await;
        Ok(())
    }

    /// Runs the open transaction as one batch.
    async fn exec(&mut self, earlier: &mut Batch<'_>) -> Result<()> {
        use SessionCommand::{DbSize, FlushAll, FlushDb, Hello, Keys, Scan};
        earlier.run(&mut self.output).await;
        let (mut parser, mut queued) =
            (Parser::default(), self.transaction.take().unwrap_or_default().into_requests()?);
        let requests = parser.parse_all(&mut queued)?;
        let mut batch = Batch::new(self.server, earlier.budget, requests.iter().len());
        self.output.begin_array(requests.iter().len());
        for request in requests.iter() {
            let added = async {
                match &COMMANDS[commands::find(request)?].kind {
                    Kind::Key(command) => batch.add(command, &request[1..], self.client.db, self.login.caller()?),
                    Kind::Session(command @ (Scan | Keys | DbSize | FlushDb | FlushAll | Hello)) => {
                        self.run_alone(*command, &request[1..], &mut batch).await
                    }
                    Kind::Session(command) => self.execute(*command, &request[1..], &mut batch).await,
                }
            };
            if let Err(error) = added.await {
                batch.add_reply(Reply::Error(error));
            }
        }
        batch.run(&mut self.output).await;
        Ok(())
    }

    async fn execute<'a>(&mut self, command: SessionCommand, args: Args<'a>, batch: &mut Batch<'a>) -> Result<()> {
        use SessionCommand as Is;
        // Refusing `MULTI` or `SELECT` would change the meaning of the commands that follow.
        if !matches!(command, Is::Multi | Is::Discard | Is::Select | Is::Hello | Is::Auth | Is::Reset | Is::Quit) {
            batch.budget.check()?;
        }
        let reply = match command {
            Is::Eval | Is::EvalSha => return self.eval(args, command == Is::EvalSha, batch).await,
            Is::Script => self.script(args).await?,
            Is::Scan => self.keyspace()?.scan(args).await?,
            Is::Keys => self.keyspace()?.keys(args[0]).await?,
            Is::DbSize => self.keyspace()?.size().await?,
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
            Is::Discard => self.transaction.take().map(|_| Reply::OK).ok_or("ERR DISCARD without MULTI")?,
            Is::Ping | Is::Echo => match args {
                [] => Reply::Status("PONG".into()),
                [text] => Reply::bulk(text.to_vec()),
                _ => return Err(ReplyError::arity("ping")),
            },
            Is::Time => script::time(self.server.wall_ms()),
            Is::Auth => self.login.auth(args).await?,
            Is::Hello => self.client.hello(args, &mut self.login, &mut self.output.protocol).await?,
            Is::Select => self.client.select(args[0], self.server)?,
            Is::Client => self.client.command(args)?,
            Is::Info => info::info(self.server, self.login.caller()?, args),
            Is::Config => info::config(self.server, self.login.caller()?, args)?,
            Is::Cluster => return Err("ERR This instance has cluster support disabled".into()),
            Is::Reset => {
                (self.client, self.transaction) = (Client::new(self.client.id), None);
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

    async fn eval<'a>(&self, args: Args<'a>, is_digest: bool, batch: &mut Batch<'a>) -> Result<()> {
        let (caller, (keys, _)) = (self.script_caller()?, script::split_args(args)?);
        let (scripts, group) = (&self.server.scripts, self.server.script_group());
        let source = if is_digest {
            scripts.find(args[0], group.as_ref()).await.ok_or("NOSCRIPT No matching script. Please use EVAL.")?
        } else {
            scripts.load(args[0], false, group.as_ref()).await?;
            Bytes::copy_from_slice(args[0])
        };
        if !keys.is_empty() {
            return batch.add_script(source, args, self.client.db, caller);
        }
        tokio::task::yield_now().await;
        let args = [&[&source[..]], &args[1..]].concat();
        batch.add_reply(Target::new(&mut Draft::new(None, None), self.server.wall_ms()).apply(&SCRIPT, &args)?);
        Ok(())
    }

    async fn script(&self, args: Args<'_>) -> Result {
        self.script_caller()?;
        let (scripts, group) = (&self.server.scripts, self.server.script_group());
        match (&*lower(args[0]), &args[1..]) {
            (b"load", [source]) => scripts.load(source, true, group.as_ref()).await.map(Reply::bulk),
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

    /// Only writers may run code on a node, even without a key.
    fn script_caller(&self) -> Result<&Caller> {
        let caller = self.login.caller()?;
        caller.require(Permission::Write)?;
        Ok(caller)
    }

    fn keyspace(&self) -> Result<Keyspace<'_>> {
        Ok(Keyspace { server: self.server, db: self.client.db, caller: self.login.caller()? })
    }
}

/// Returns whether a request that failed is a well-formed scan. phpredis 5 doesn't read the error of a scan, and would
/// take each later reply for that of the next command. So the connection has to close.
fn is_failed_scan(request: Args<'_>) -> bool {
    match &*lower(request[0]) {
        b"scan" => request.len() > 1 && ScanArgs::parse(&request[1..]).is_ok(),
        name => matches!(name, b"sscan" | b"zscan"),
    }
}

fn check_flush_mode(args: Args<'_>) -> Result<()> {
    match args {
        [] => Ok(()),
        [mode] if matches!(&*lower(mode), b"sync" | b"async") => Ok(()),
        _ => Err(ReplyError::SYNTAX),
    }
}
