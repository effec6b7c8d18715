//! Fill tickets (F1, F2) and the invalidation of keys and tags, for clients that load values themselves.
//!
//! Replies come in order, so a command that waited for a ticket's holder would hold up everyone who shares its
//! connection. `LARDER.FETCH` therefore tells its client to ask again.

use std::{borrow::Cow, time::Duration};

use futures_util::future::join_all;
use indexmap::IndexMap;
use larder_core::{
    Error, ErrorKind, Group, Key, Value, Version,
    group::{Fill, check_fill_time},
    peer::Condition,
    store::TagList,
};
use larder_peer::security::Permission;

use super::{
    Session,
    keyspace::{Keyspace, check_value_len},
};
use crate::{
    batch::Batch,
    commands::FillCommand,
    database::storable,
    key::{check_string, expiry::Unit},
    server::Shared,
    transit::wait_for_room,
    wire::{Args, Reply, ReplyError, Result, integer, lower},
};

impl Session<'_> {
    pub(super) async fn add_fill<'a>(
        &mut self,
        command: FillCommand,
        args: Args<'a>,
        batch: &mut Batch<'a>,
    ) -> Result<()> {
        let (name, keyspace) = (args[0], self.keyspace()?);
        // Even a fetch needs this permission, because its ticket makes others wait for a write.
        let (group, key) = keyspace.locate_any(name)?;
        let target = FillTarget { server: batch.server(), group, key };
        if command == FillCommand::Fetch {
            keyspace.caller.require_in(Permission::Read, target.group.name().as_bytes())?;
        } else if target.group.has_origin() {
            return Err("ERR a group with an origin issues no tickets".into());
        }
        let tag_prefix = keyspace.tag_prefix(target.group.name())?;
        let stored = (command == FillCommand::Store).then(|| parse_value(&args[2..], tag_prefix, &target));
        if !batch.may_add_call(name) {
            batch.run(&mut self.output).await;
        }
        match command {
            FillCommand::Fetch => batch.add_call(name, Box::pin(target.fetch(parse_fill_time(args[1])?))),
            FillCommand::Store | FillCommand::NotFound => {
                batch.add_call(name, Box::pin(target.complete(parse_ticket(args[1])?, stored.transpose())));
            }
            FillCommand::Abandon => batch.add_call(name, Box::pin(target.abandon(parse_ticket(args[1])?))),
        }
        Ok(())
    }
}

struct FillTarget<'a> {
    server: &'a Shared,
    group: Group,
    key: Cow<'a, [u8]>,
}

/// A loaded value with its ttl.
type LoadedValue = (Value, Option<Duration>);

impl FillTarget<'_> {
    async fn fetch(self, fill_time: Duration) -> Result {
        let Self { server, group, key } = self;
        let fill = match group.has_origin() {
            true => Some(Fill::Found(Box::pin(group.get(&key, group.default_timeout())).await?)),
            false => group.fills()?.poll_fill(&key, fill_time, group.default_timeout()).await?,
        };
        let answer = match fill {
            Some(Fill::Found(answer)) => answer,
            Some(Fill::Ticket(ticket)) => {
                server.context.misses.add(1);
                return Ok(Reply::Array(vec![Reply::bulk("ticket"), Reply::bulk(ticket.into_id().to_string())]));
            }
            None => return Ok(Reply::Array(vec![Reply::bulk("wait")])),
        };
        check_string(answer.value.as_ref())?;
        if answer.value.is_some() { &server.context.hits } else { &server.context.misses }.add(1);
        Ok(Reply::bulk_or_null(answer.value))
    }

    /// Stores a value or "not found". After an error, the next caller gets a ticket at once.
    async fn complete(self, ticket: Version, loaded: Result<Option<LoadedValue>>) -> Result {
        match async { self.write(ticket, loaded?).await }.await {
            Ok(()) => Ok(Reply::Integer(1)),
            Err(error) if error.kind == Some(ErrorKind::VersionMismatch) => Ok(Reply::Integer(0)),
            // Another call to a silent owner would take as long again.
            Err(error) if matches!(error.kind, Some(ErrorKind::OwnerUnreachable | ErrorKind::Indeterminate)) => {
                Err(error)
            }
            Err(error) => self.abandon(ticket).await.and(Err(error)),
        }
    }

    async fn write(&self, ticket: Version, loaded: Option<LoadedValue>) -> Result<()> {
        let Self { server, group, key } = self;
        let (condition, timeout) = (Condition::IfVersion(ticket), group.default_timeout());
        match loaded {
            Some((value, ttl)) => {
                let _room = wait_for_room(server, (group, key), value.len()).await?;
                group.put(key, value, ttl, condition, timeout).await?
            }
            None => group.delete(key, condition, timeout).await?,
        };
        Ok(())
    }

    async fn abandon(self, ticket: Version) -> Result {
        self.group.abandon_ticket(&self.key, ticket, self.group.default_timeout()).await?;
        Ok(Reply::OK)
    }
}

impl Keyspace<'_> {
    /// Runs `LARDER.INVALIDATE`. Tags apply to the database and to the prefixed groups, as far as the token does.
    pub(super) async fn invalidate(&self, args: Args<'_>) -> Result {
        let (mut keys, mut tags) = (IndexMap::<_, Vec<_>>::new(), Vec::new());
        for pair in args.chunks(2) {
            match (&*lower(pair[0]), pair.get(1)) {
                (b"key", Some(name)) => {
                    let (group, key) = self.locate_any(name)?;
                    keys.entry(group.name().to_string()).or_default().push(key);
                }
                (b"tag", Some(tag)) => tags.push(*tag),
                _ => return Err(ReplyError::SYNTAX),
            }
        }
        let tagged = if tags.is_empty() { Vec::new() } else { self.groups_with_tags()? };
        for name in &tagged {
            keys.entry((*name).clone()).or_default();
        }
        let mut parts = Vec::new();
        for (name, keys) in keys {
            let (group, prefix) = (self.group(&name, Permission::Write)?, self.tag_prefix(&name)?);
            let tags = if tagged.contains(&&name) { &tags[..] } else { &[] };
            let tags = tags.iter().map(|tag| tag_name(prefix, tag)).collect::<Result<Vec<_>>>()?;
            parts.push(async move {
                group.invalidations().invalidate_selection(&keys, &tags, false, group.default_timeout()).await
            });
        }
        // The groups run together, so that one that fails does not keep the others' values.
        join_all(parts).await.into_iter().collect::<std::result::Result<(), Error>>()?;
        Ok(Reply::OK)
    }

    /// If the token applies to none, this returns the database's group, which then refuses it.
    fn groups_with_tags(&self) -> Result<Vec<&String>> {
        let own = &self.server.databases.get(self.db)?.group;
        let all = [own].into_iter().chain(self.server.databases.prefixed_groups.names());
        let covered = Vec::from_iter(all.filter(|name| self.caller.covers(name.as_bytes())));
        Ok(if covered.is_empty() { vec![own] } else { covered })
    }

    /// Databases that share a group have separate tags, as they have separate keys.
    fn tag_prefix(&self, group: &str) -> Result<&[u8]> {
        let database = self.server.databases.get(self.db)?;
        Ok(if database.group == group { &database.prefix } else { &[] })
    }

    /// Returns the group and the key of a name that the caller may write, with or without an origin.
    fn locate_any<'a>(&self, name: &'a [u8]) -> Result<(Group, Cow<'a, [u8]>)> {
        let (group, key) = self.server.databases.locate(self.db, name)?;
        let group = self.group(group, Permission::Write)?;
        let key = if group.has_origin() { key } else { storable(key) };
        Key::check(&key)?;
        Ok((group, key))
    }
}

/// Trims a tag as the HTTP API does, so that both name the same one.
fn tag_name(prefix: &[u8], tag: &[u8]) -> Result<Vec<u8>> {
    match tag.trim_ascii() {
        [] => Err("ERR a tag can't be empty".into()),
        tag => Ok([prefix, tag].concat()),
    }
}

/// Parses `value [EX seconds | PX milliseconds] [TAG tag ...]`.
fn parse_value(
    args: Args<'_>,
    tag_prefix: &[u8],
    FillTarget { server, group, .. }: &FillTarget<'_>,
) -> Result<LoadedValue> {
    check_value_len(args[0].len(), group.config().value_len_max)?;
    let (mut ttl, mut tags) = (None, Vec::new());
    for pair in args[1..].chunks(2) {
        let (option, word) = (lower(pair[0]), *pair.get(1).ok_or(ReplyError::SYNTAX)?);
        match Unit::of_option(&option) {
            Some(unit @ (Unit::Ex | Unit::Px)) if ttl.is_none() => {
                ttl = Some(unit.parse_ttl(word, server.wall_ms(), "larder.fill")?);
            }
            _ if *option == *b"tag" => tags.push(tag_name(tag_prefix, word)?),
            _ => return Err(ReplyError::SYNTAX),
        }
    }
    let tags = TagList::from_names(tags).ok_or_else(|| format!("ERR a value has at most {} tags", TagList::LEN_MAX))?;
    Ok((Value::from(args[0].to_vec()).with_tag_list(tags), ttl))
}

fn parse_fill_time(word: &[u8]) -> Result<Duration> {
    let fill_time = Duration::from_millis(integer(word)?.try_into().unwrap_or(0));
    check_fill_time(fill_time)?;
    Ok(fill_time)
}

fn parse_ticket(word: &[u8]) -> Result<Version> {
    let ticket = str::from_utf8(word).ok().and_then(|text| text.parse().ok());
    Ok(ticket.ok_or("ERR invalid ticket: use the one from LARDER.FETCH")?)
}
