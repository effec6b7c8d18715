//! [`Reply`] and [`ReplyError`]: what a command returns.

use std::{borrow::Cow, fmt};

use bytes::Bytes;
use indexmap::IndexSet;
use larder_core::{Error, ErrorKind, Value, internal::Refusal};

use crate::pubsub::Publication;

/// How much of a client's text an error repeats, as in Redis.
const EXCERPT_LEN_MAX: usize = 128;

pub(crate) type Result<T = Reply> = std::result::Result<T, ReplyError>;

#[derive(Clone, Copy, PartialEq, Default)]
pub(crate) enum Protocol {
    #[default]
    Resp2 = 2,
    Resp3 = 3,
}

// With a tag of one byte, each move copies unaligned words, and the CPU waits for the stores that they straddle.
#[repr(u64)]
#[derive(Default)]
pub(crate) enum Reply {
    #[default]
    Null,
    /// Differs from `Null` only in RESP2.
    NullArray,
    Boolean(bool),
    Double(f64),
    Status(Cow<'static, str>),
    Error(ReplyError),
    Integer(i64),
    Bulk(Value),
    Array(Vec<Reply>),
    /// Names and values in turn.
    Map(Vec<Reply>),
    Set(Vec<Reply>),
    /// A set whose members are listed only when it is sent. An intersection needs only a few of them.
    Members(Box<dyn MemberSet>),
    /// Members and values in turn. In RESP3, each pair is an array.
    Pairs(Vec<Reply>),
    /// A reply that the key's owner has encoded in the client's protocol.
    Encoded(Bytes),
    /// A message or a confirmation for a subscriber.
    Push(Vec<Reply>),
    /// A reply whose messages have to be [published](crate::pubsub::publish) before it is sent.
    Publishing(Box<Publication>),
}

pub(crate) trait MemberSet: Send + Sync {
    fn count(&self) -> usize;

    /// Returns about how many bytes the members have.
    fn bytes_len(&self) -> usize;

    fn has(&self, member: &[u8]) -> bool;

    fn members(&self) -> Vec<Bytes>;
}

impl MemberSet for IndexSet<Bytes> {
    fn count(&self) -> usize {
        self.len()
    }

    fn bytes_len(&self) -> usize {
        self.iter().map(Bytes::len).sum()
    }

    fn has(&self, member: &[u8]) -> bool {
        self.contains(member)
    }

    fn members(&self) -> Vec<Bytes> {
        self.iter().cloned().collect()
    }
}

impl Reply {
    pub(crate) const OK: Self = Self::Status(Cow::Borrowed("OK"));

    pub(crate) fn bulk(value: impl Into<Value>) -> Self {
        Self::Bulk(value.into())
    }

    pub(crate) fn bulk_or_null(value: Option<impl Into<Value>>) -> Self {
        value.map_or(Self::Null, Self::bulk)
    }

    pub(crate) fn set(members: Vec<Bytes>) -> Self {
        Self::Set(members.into_iter().map(Self::bulk).collect())
    }

    pub(crate) fn fields<const N: usize>(fields: [(&'static str, Self); N]) -> Self {
        Self::Map(fields.into_iter().flat_map(|(name, value)| [Self::bulk(name), value]).collect())
    }

    pub(crate) fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Returns the reply to `PING` or `ECHO`.
    pub(crate) fn echo(args: super::Args<'_>) -> Result {
        match args {
            [] => Ok(Self::Status("PONG".into())),
            [text] => Ok(Self::bulk(text.to_vec())),
            _ => Err(ReplyError::arity("ping")),
        }
    }

    /// Decodes integers and errors, which a command with several keys combines, and leaves the rest as it is.
    pub(crate) fn from_encoded(encoded: Bytes) -> Self {
        match &*encoded {
            [b':', digits @ .., b'\r', b'\n'] => super::integer(digits).map(Self::Integer).into(),
            [b'-', text @ .., b'\r', b'\n'] => Self::Error(String::from_utf8_lossy(text).into_owned().into()),
            _ => Self::Encoded(encoded),
        }
    }

    /// Returns the set in a reply to `SMEMBERS`, even if an owner has encoded it.
    pub(crate) fn into_member_set(self) -> Result<Box<dyn MemberSet>> {
        match self {
            Self::Members(set) => Ok(set),
            Self::Encoded(encoded) => {
                // Apart from its mark, that is a request.
                let (mut parser, mut request) =
                    (super::Parser::default(), [b"*", encoded.get(1..).unwrap_or_default()].concat());
                let words = parser.parse_all(&mut request)?;
                let set: IndexSet<_> = words.iter().flatten().map(|word| Bytes::copy_from_slice(word)).collect();
                Ok(Box::new(set))
            }
            _ => Err("ERR the key's owner sent a malformed reply".into()),
        }
    }

    pub(crate) fn into_result(self) -> Result {
        if let Self::Error(error) = self { Err(error) } else { Ok(self) }
    }

    /// Returns about how many bytes the reply takes.
    pub(crate) fn cost(&self) -> usize {
        let content = match self {
            Self::Null | Self::NullArray | Self::Boolean(_) | Self::Double(_) | Self::Integer(_) => 0,
            Self::Status(text) | Self::Error(ReplyError { text, .. }) => text.len(),
            Self::Bulk(value) => value.len(),
            Self::Encoded(bytes) => bytes.len(),
            Self::Members(set) => set.count() * size_of::<Self>() + set.bytes_len(),
            Self::Publishing(publication) => publication.cost(),
            Self::Array(items) | Self::Push(items) | Self::Map(items) | Self::Set(items) | Self::Pairs(items) => {
                items.iter().map(Self::cost).sum()
            }
        };
        size_of::<Self>() + content
    }
}

impl From<Result> for Reply {
    #[inline]
    fn from(result: Result) -> Self {
        result.unwrap_or_else(Self::Error)
    }
}

/// An error for a client. Its first word is the code, such as `ERR`.
#[derive(Clone, Debug)]
pub(crate) struct ReplyError {
    pub(crate) text: Cow<'static, str>,
    /// These two are set if this was made from an [`Error`].
    pub(crate) kind: Option<ErrorKind>,
    pub(crate) refusal: Option<Refusal>,
}

impl ReplyError {
    pub(crate) const SYNTAX: Self = Self::new(Cow::Borrowed("ERR syntax error"));

    pub(crate) const NO_SUCH_KEY: Self = Self::new(Cow::Borrowed("ERR no such key"));

    const fn new(text: Cow<'static, str>) -> Self {
        Self { text, kind: None, refusal: None }
    }

    /// Returns the error for something that Redis would do. The reason is logged, so it must not quote the client.
    pub(crate) fn unsupported(reason: impl fmt::Display) -> Self {
        format!("ERR unsupported: {reason}").into()
    }

    pub(crate) fn unsupported_reason(&self) -> Option<&str> {
        self.text.strip_prefix("ERR unsupported: ")
    }

    pub(crate) fn arity(command: &str) -> Self {
        format!("ERR wrong number of arguments for '{command}' command").into()
    }

    /// Returns the error for a subcommand that is not among `known`, or has the wrong number of arguments.
    pub(crate) fn subcommand(command: &str, name: &[u8], known: &[&str]) -> Self {
        match known.iter().find(|known| known.as_bytes().eq_ignore_ascii_case(name)) {
            Some(known) => Self::arity(&format!("{command}|{known}")),
            None => {
                let known = format!("{command} {}", known.join(", ")).to_uppercase();
                format!("ERR unknown subcommand '{}'. Try {known}.", excerpt(name)).into()
            }
        }
    }
}

impl From<&'static str> for ReplyError {
    fn from(text: &'static str) -> Self {
        Self::new(text.into())
    }
}

impl From<String> for ReplyError {
    fn from(text: String) -> Self {
        Self::new(text.into())
    }
}

impl From<Error> for ReplyError {
    /// Avoids codes such as `TRYAGAIN` and `READONLY`, on which clients repeat a command. It may have changed some of
    /// its keys.
    fn from(error: Error) -> Self {
        let refusal = Refusal::of(&error);
        let text = match error.kind() {
            ErrorKind::Unauthenticated => "NOAUTH Authentication required.".into(),
            ErrorKind::Forbidden => format!("NOPERM {}", error.message()).into(),
            _ if refusal == Some(Refusal::GroupFull) => format!("OOM {}", error.message()).into(),
            kind => format!("ERR {}: {}", kind.slug(), error.message()).into(),
        };
        Self { text, kind: Some(error.kind()), refusal }
    }
}

impl fmt::Display for ReplyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for ReplyError {}

/// Returns the start of a client's word, for an error.
pub(crate) fn excerpt(word: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&word[..word.len().min(EXCERPT_LEN_MAX)])
}
