//! [`Client`]: what a connection sets in its handshake.

use super::Login;
use crate::{
    database::NO_DATABASE,
    server::{REDIS_VERSION, Shared},
    wire::{Args, Protocol, Reply, ReplyError, Result, excerpt, integer, lower},
};

/// The size limit of a connection's name, which is usually that of a host.
const NAME_LEN_MAX: usize = 1_024;

pub(super) struct Client {
    pub(super) id: u64,
    pub(super) db: usize,
    name: Option<Vec<u8>>,
}

impl Client {
    pub(super) fn new(id: u64) -> Self {
        Self { id, db: 0, name: None }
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
            self.set_name(name)?;
        }
        *protocol = wanted;
        let fields = [
            ("server", Reply::bulk("redis")),
            ("version", Reply::bulk(REDIS_VERSION)),
            ("proto", Reply::Integer(wanted as i64)),
            ("id", Reply::count(self.id)),
            ("mode", Reply::bulk("standalone")),
            ("role", Reply::bulk("master")),
            ("modules", Reply::Array(Vec::new())),
        ];
        Ok(Reply::Map(fields.into_iter().flat_map(|(name, value)| [Reply::bulk(name), value]).collect()))
    }

    pub(super) fn select(&mut self, db: &[u8], server: &Shared) -> Result {
        // Some clients ignore the error, and must not go on in another database.
        self.db = NO_DATABASE;
        let db = integer(db)?.try_into().unwrap_or(NO_DATABASE - 1);
        let database = server.databases.get(db)?;
        if !database.prefix.is_empty() && server.node.group(&database.group)?.has_origin() {
            return Err(ReplyError::unsupported("this database would share a group that has an origin"));
        }
        self.db = db;
        Ok(Reply::OK)
    }

    /// Runs `CLIENT`.
    pub(super) fn command(&mut self, args: Args<'_>) -> Result {
        match (&*lower(args[0]), &args[1..]) {
            (b"id", []) => Ok(Reply::count(self.id)),
            (b"getname", []) => Ok(Reply::bulk_or_null(self.name.clone())),
            (b"setname", [name]) => self.set_name(name),
            // Only `CLIENT LIST` would show these. Refusing them would count two errors for each connection.
            (b"setinfo", [attribute, _]) => match &*lower(attribute) {
                b"lib-name" | b"lib-ver" => Ok(Reply::OK),
                _ => Err(format!("ERR Unrecognized option '{}'", excerpt(attribute)).into()),
            },
            _ => Err(ReplyError::subcommand("client", args[0], &["id", "getname", "setname", "setinfo"])),
        }
    }

    fn set_name(&mut self, name: &[u8]) -> Result {
        if name.len() > NAME_LEN_MAX {
            return Err(format!("ERR the name is too long: the limit is {NAME_LEN_MAX} bytes").into());
        }
        if !name.iter().all(u8::is_ascii_graphic) {
            return Err("ERR Client names cannot contain spaces, newlines or special characters.".into());
        }
        self.name = (!name.is_empty()).then(|| name.to_vec());
        Ok(Reply::OK)
    }
}
