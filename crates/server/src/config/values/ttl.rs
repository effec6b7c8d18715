//! [`Ttl`]: a group's `ttl`, which is a duration or `"never"`.

use std::time::Duration;

use super::kind::{Describe, DurationRange, ScalarKind, ValueError};
use crate::config::document::RawValue;

/// How long a group's values are fresh.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ttl {
    /// For this long.
    After(Duration),
    /// Until they are evicted or invalidated.
    Never,
}

impl Ttl {
    pub(crate) fn duration(self) -> Option<Duration> {
        match self {
            Self::After(duration) => Some(duration),
            Self::Never => None,
        }
    }
}

pub(crate) struct TtlRange(pub(crate) DurationRange);

impl Describe for TtlRange {
    fn expected(&self) -> String {
        format!(r#""never" or {}"#, self.0.expected())
    }

    fn type_and_range(&self) -> String {
        format!(r#"{}, or "never""#, self.0.type_and_range())
    }
}

impl ScalarKind for TtlRange {
    type Value = Ttl;

    fn parse(&self, value: &RawValue) -> Result<Ttl, ValueError> {
        match value {
            RawValue::Text(text) if text == "never" => Ok(Ttl::Never),
            value => self.0.parse(value).map(Ttl::After),
        }
    }
}
