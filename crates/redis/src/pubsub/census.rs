//! `PUBSUB`, which lists and counts the subscriptions of all nodes.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use larder_core::{Error, ErrorKind, Group};
use larder_peer::security::{Caller, Permission};

use super::{
    ChannelKind::{self, Pattern, Plain, Sharded},
    Channels,
    bulletin::parse_word,
    relay::{call_relay, malformed},
};
use crate::{
    cluster::PortMode,
    glob::Glob,
    server::Shared,
    wire::{Args, Parser, Reply, ReplyError, Result, encode_request, lower},
};

/// The first byte of a call to a peer, before the command's arguments. The reply has each name with its count.
pub(super) const QUESTION: u8 = b'?';

const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// The size limit of a peer's reply, which is enough for about 50,000 names.
const ANSWER_LEN_MAX: usize = 3 << 20;

/// The numbers of subscribers by channel or pattern.
type SubscriberCounts = BTreeMap<Bytes, usize>;

enum CensusQuestion<'a> {
    Names(ChannelKind, Option<Glob<'a>>),
    Subscribers(ChannelKind, Args<'a>),
}

impl<'a> CensusQuestion<'a> {
    fn parse(args: Args<'a>) -> Result<Self> {
        let glob = || args.get(1).map(|pattern| Glob::new(pattern)).transpose();
        Ok(match (&*lower(args[0]), &args[1..]) {
            (b"channels", [] | [_]) => Self::Names(Plain, glob()?),
            (b"shardchannels", [] | [_]) => Self::Names(Sharded, glob()?),
            (b"numpat", []) => Self::Names(Pattern, None),
            (b"numsub", names) => Self::Subscribers(Plain, names),
            (b"shardnumsub", names) => Self::Subscribers(Sharded, names),
            _ => {
                let known = ["channels", "shardchannels", "numpat", "numsub", "shardnumsub"];
                return Err(ReplyError::subcommand("pubsub", args[0], &known));
            }
        })
    }

    fn count(&self, channels: &Channels) -> SubscriberCounts {
        let (kind, names) = match *self {
            Self::Names(kind, glob) => {
                let mut names = channels.names(kind);
                names.retain(|name| glob.is_none_or(|glob| glob.matches(name)));
                (kind, names)
            }
            Self::Subscribers(kind, names) => (kind, names.iter().map(|name| Bytes::copy_from_slice(name)).collect()),
        };
        names.into_iter().map(|name| (name.clone(), channels.subscribers_of(kind, &name))).collect()
    }
}

/// Runs `PUBSUB`. Cluster clients ask every node and add the replies up, so their port describes only this one.
pub(crate) async fn pubsub(server: &Shared, mode: PortMode, caller: &Caller, args: Args<'_>) -> Result {
    let question = CensusQuestion::parse(args)?;
    match question {
        CensusQuestion::Names(Plain | Sharded, _) => caller.require_everywhere(Permission::Read)?,
        CensusQuestion::Names(Pattern, _) | CensusQuestion::Subscribers(..) => caller.require(Permission::Read)?,
    }
    let mut counts = question.count(&server.context.channels);
    if mode == PortMode::Standalone
        && let Some(group) = server.messaging_group()
    {
        add_counts_of_peers(&group, args, &mut counts).await?;
    }
    Ok(match question {
        CensusQuestion::Names(Pattern, _) => Reply::count(counts.len()),
        CensusQuestion::Names(..) => Reply::Array(counts.into_keys().map(Reply::bulk).collect()),
        CensusQuestion::Subscribers(_, names) => Reply::Array(
            names.iter().flat_map(|name| [Reply::bulk(name.to_vec()), Reply::count(counts[*name])]).collect(),
        ),
    })
}

async fn add_counts_of_peers(group: &Group, args: Args<'_>, counts: &mut SubscriberCounts) -> Result<()> {
    let mut question = vec![QUESTION];
    encode_request(&mut question, args, &[]);
    let view = group.node().view();
    let peers = Vec::from_iter(view.members().iter().filter_map(|member| Some((member, view.peer(&member.name)?))));
    let calls = Vec::from_iter(peers.iter().map(|(_, peer)| call_relay(group, peer, question.clone(), PEER_TIMEOUT)));
    for (answer, (member, _)) in join_all(calls).await.into_iter().zip(peers) {
        let mut answer = match answer {
            // A node refuses calls while it starts or stops, and has no lasting subscribers then.
            Err(_) if !member.takes_keys() => continue,
            answer => Vec::from(answer?),
        };
        for row in Parser::default().parse_all(&mut answer)?.iter() {
            let count: usize = row.get(1).and_then(|count| parse_word(count)).ok_or_else(malformed)?;
            let sum = counts.entry(Bytes::copy_from_slice(row[0])).or_default();
            *sum = sum.saturating_add(count);
        }
    }
    Ok(())
}

pub(super) fn answer_peer(channels: &Channels, mut question: Vec<u8>) -> std::result::Result<Bytes, Error> {
    let mut parser = Parser::default();
    let rows = parser.parse_all(&mut question).map_err(|_| malformed())?;
    let question = rows.iter().next().and_then(|args| CensusQuestion::parse(args).ok()).ok_or_else(malformed)?;
    let mut answer = Vec::new();
    for (name, count) in question.count(channels) {
        encode_request(&mut answer, &[&name, count.to_string().as_bytes()], &[]);
        if answer.len() > ANSWER_LEN_MAX {
            return Err(Error::new(ErrorKind::TooLarge, "a node has too many channels to list: give a pattern"));
        }
    }
    Ok(answer.into())
}
