//! [`WriteVerdict`]: what a writer has said of a change, in a form that survives being wrapped.

use std::{error::Error as StdError, fmt};

/// The source of an [`UpdateError`](crate::UpdateError) that has no other. anyhow and transparent error types hide the
/// error that they wrap, but they pass on its source.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WriteVerdict {
    Refused,
    Premature,
    Unreached,
    Conflict,
    Unknown,
}

impl fmt::Display for WriteVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unknown => "the origin may have changed",
            _ => "the origin is unchanged",
        })
    }
}

impl StdError for WriteVerdict {}
