//! [`Reply`] and [`ReplyError`]: what a command returns.

use std::{borrow::Cow, fmt};

use bytes::Bytes;
use larder_core::{Error, ErrorKind, Value};

/// How much of a client's text an error repeats, as in Redis.
const EXCERPT_LEN_MAX: usize = 128;

pub(crate) type Result<T = Reply> = std::result::Result<T, ReplyError>;

#[derive(Clone, Copy, PartialEq, Default)]
pub(crate) enum Protocol {
    #[default]
    Resp2 = 2,
    Resp3 = 3,
}

#[derive(Default)]
pub(crate) enum Reply {
    #[default]
    Null,
    Status(Cow<'static, str>),
    Error(ReplyError),
    Integer(i64),
    Bulk(Value),
    Array(Vec<Reply>),
    /// Names and values in turn.
    Map(Vec<Reply>),
    /// A reply that the key's owner has encoded in the client's protocol.
    Encoded(Bytes),
}

impl Reply {
    pub(crate) const OK: Self = Self::Status(Cow::Borrowed("OK"));

    pub(crate) fn bulk(value: impl Into<Value>) -> Self {
        Self::Bulk(value.into())
    }

    pub(crate) fn bulk_or_null(value: Option<impl Into<Value>>) -> Self {
        value.map_or(Self::Null, Self::bulk)
    }

    pub(crate) fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Decodes integers and errors, which a command with several keys combines, and leaves the rest as it is.
    pub(crate) fn from_encoded(encoded: Bytes) -> Self {
        match &*encoded {
            [b':', digits @ .., b'\r', b'\n'] => super::integer(digits).map(Self::Integer).into(),
            [b'-', text @ .., b'\r', b'\n'] => Self::Error(String::from_utf8_lossy(text).into_owned().into()),
            _ => Self::Encoded(encoded),
        }
    }

    /// Returns about how many bytes the reply takes.
    pub(crate) fn cost(&self) -> usize {
        let content = match self {
            Self::Null | Self::Integer(_) => 0,
            Self::Status(text) | Self::Error(ReplyError(text)) => text.len(),
            Self::Bulk(value) => value.len(),
            Self::Encoded(bytes) => bytes.len(),
            Self::Array(items) | Self::Map(items) => items.iter().map(Self::cost).sum(),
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
pub(crate) struct ReplyError(pub(crate) Cow<'static, str>);

impl ReplyError {
    pub(crate) const SYNTAX: Self = Self(Cow::Borrowed("ERR syntax error"));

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
        Self(text.into())
    }
}

impl From<String> for ReplyError {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

impl From<Error> for ReplyError {
    /// Avoids codes such as `TRYAGAIN` and `READONLY`, on which clients repeat a command. It may have changed some of
    /// its keys.
    fn from(error: Error) -> Self {
        match error.kind() {
            ErrorKind::Unauthenticated => "NOAUTH Authentication required.".into(),
            ErrorKind::Forbidden => format!("NOPERM {}", error.message()).into(),
            kind => format!("ERR {}: {}", kind.slug(), error.message()).into(),
        }
    }
}

impl fmt::Display for ReplyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ReplyError {}

/// Returns the start of a client's word, for an error.
pub(crate) fn excerpt(word: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&word[..word.len().min(EXCERPT_LEN_MAX)])
}
