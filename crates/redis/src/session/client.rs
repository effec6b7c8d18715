//! [`Client`]: what a connection sets in its handshake.

use std::{collections::BTreeSet, sync::Arc};

use larder_peer::security::{Caller, Permission};
use parking_lot::Mutex;

use super::Login;
use crate::{
    clients::{ClientList, ClientRow},
    cluster::PortMode,
    database::NO_DATABASE,
    server::{REDIS_VERSION, Shared},
    wire::{Args, Protocol, Reply, ReplyError, Result, excerpt, integer, lower},
};

/// The size limit of a connection's name, which is usually that of a host.
const NAME_LEN_MAX: usize = 1_024;

/// How much of a library's name or version is kept.
const LIBRARY_LEN_MAX: usize = 128;

pub(super) struct Client {
    pub(super) id: u64,
    pub(super) db: usize,
    pub(super) mode: PortMode,
    pub(super) row: Arc<Mutex<ClientRow>>,
}

impl Client {
    pub(super) fn reset(&mut self) {
        self.db = 0;
        let mut row = self.row.lock();
        row.db = 0;
        row.subscriptions = [0; 3];
        row.name.clear();
    }

    pub(super) async fn hello(&mut self, mut args: Args<'_>, login: &mut Login, protocol: &mut Protocol) -> Result {
        let wanted = match args.split_off_first().map(|version| integer(version)) {
            None => *protocol,
            Some(Ok(2)) => Protocol::Resp2,
            Some(Ok(3)) => Protocol::Resp3,
            Some(Ok(_)) => return Err("NOPROTO unsupported protocol version".into()),
            Some(Err(_)) => return Err("ERR Protocol version is not an integer or out of range".into()),
        };
        let (mut credentials, mut name) = (None, None);
        while let Some(option) = args.split_off_first() {
            match &*lower(option) {
                b"auth" if args.len() >= 2 => credentials = args.split_off(..2),
                b"setname" if !args.is_empty() => name = args.split_off_first(),
                _ => return Err(format!("ERR Syntax error in HELLO option '{}'", excerpt(option)).into()),
            }
        }
        if let Some(credentials) = credentials {
            login.auth(credentials).await?;
        }
        login.check().await?;
        if let Some(name) = name {
            self.row.lock().name = checked_name(name)?;
        }
        *protocol = wanted;
        Ok(Reply::fields([
            ("server", Reply::bulk("redis")),
            ("version", Reply::bulk(REDIS_VERSION)),
            ("proto", Reply::Integer(wanted as i64)),
            ("id", Reply::count(self.id)),
            ("mode", Reply::bulk(self.mode.name())),
            ("role", Reply::bulk("master")),
            ("modules", Reply::Array(Vec::new())),
        ]))
    }

    pub(super) fn select(&mut self, db: &[u8], server: &Shared) -> Result {
        // Some clients ignore the error, and must not go on in another database.
        self.db = NO_DATABASE;
        let db = integer(db)?.try_into().unwrap_or(NO_DATABASE - 1);
        if db != 0 && self.mode == PortMode::Cluster {
            return Err("ERR SELECT is not allowed in cluster mode".into());
        }
        let database = server.databases.get(db)?;
        if !database.prefix.is_empty() && server.node.group(&database.group)?.has_origin() {
            return Err(ReplyError::unsupported("this database would share a group that has an origin"));
        }
        self.db = db;
        self.row.lock().db = db;
        Ok(Reply::OK)
    }

    /// Runs `CLIENT`.
    pub(super) fn command(&self, args: Args<'_>, server: &Shared, caller: &Caller) -> Result {
        match (&*lower(args[0]), &args[1..]) {
            (b"id", []) => return Ok(Reply::count(self.id)),
            (b"getname", []) => {
                return Ok(Reply::bulk_or_null(Some(self.row.lock().name.clone()).filter(|it| !it.is_empty())));
            }
            (b"info", []) => return Ok(Reply::bulk(self.row.lock().to_string())),
            (b"list", filter) => {
                caller.require_everywhere(Permission::Read)?;
                return list(&server.clients, filter).map(Reply::bulk);
            }
            (b"setname", [name]) => self.row.lock().name = checked_name(name)?,
            (b"setinfo", [attribute, text]) => {
                let printable = text.iter().map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { '_' });
                let text = printable.take(LIBRARY_LEN_MAX).collect();
                match &*lower(attribute) {
                    b"lib-name" => self.row.lock().library = text,
                    b"lib-ver" => self.row.lock().library_version = text,
                    _ => return Err(format!("ERR Unrecognized option '{}'", excerpt(attribute)).into()),
                }
            }
            _ => {
                return Err(ReplyError::subcommand(
                    "client",
                    args[0],
                    &["id", "getname", "setname", "setinfo", "info", "list"],
                ));
            }
        }
        Ok(Reply::OK)
    }
}

fn list(clients: &ClientList, filter: Args<'_>) -> Result<String> {
    let [option, words @ ..] = filter else { return Ok(clients.lines(|_| true)) };
    match (&*lower(option), words) {
        (b"type", [kind]) => {
            Ok(clients.lines(|row| kind.eq_ignore_ascii_case(if row.is_subscriber() { b"pubsub" } else { b"normal" })))
        }
        (b"id", [_, ..]) => {
            let ids = words.iter().map(|id| integer(id)).collect::<Result<BTreeSet<_>>>()?;
            Ok(clients.lines(|row| ids.contains(&row.id.cast_signed())))
        }
        _ => Err(ReplyError::SYNTAX),
    }
}

fn checked_name(name: &[u8]) -> Result<String> {
    if name.len() > NAME_LEN_MAX {
        return Err(format!("ERR the name is too long: the limit is {NAME_LEN_MAX} bytes").into());
    }
    if !name.iter().all(u8::is_ascii_graphic) {
        return Err("ERR Client names cannot contain spaces, newlines or special characters.".into());
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}
