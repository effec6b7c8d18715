//! The line protocol that controls a system's server and client processes.
//!
//! Once a *server* holds every key, it prints its address and PID. It then replies to each line with the number of gets
//! served so far.
//!
//! A *client* prints [`READY`] after its setup. It then reads one [`Trial`] per line and replies with a
//! [`ClientStats`]. Both exit when their stdin closes.

use std::{fmt, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

use crate::process::BenchResult;

pub(crate) const READY: &str = "ready";

/// The parameters of one trial, written as `CALLERS MILLISECONDS SEED`.
#[derive(Clone, Copy)]
pub(crate) struct Trial {
    pub(crate) callers: usize,
    pub(crate) duration: Duration,
    pub(crate) seed: u64,
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.callers, self.duration.as_millis(), self.seed)
    }
}

impl FromStr for Trial {
    type Err = Box<dyn std::error::Error>;

    fn from_str(line: &str) -> BenchResult<Self> {
        let numbers = line.split_whitespace().map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        let &[callers, millis, seed] = &numbers[..] else { return Err("expected CALLERS MILLISECONDS SEED".into()) };
        Ok(Self { callers: usize::try_from(callers)?, duration: Duration::from_millis(millis), seed })
    }
}

/// Counts of the gets that a client served without sending a request.
#[derive(Clone, Copy, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct LocalGets {
    /// Gets served from the client's hot copies.
    pub(crate) copied: u64,
    /// Gets that shared another caller's request for the same key.
    pub(crate) shared: u64,
}

impl LocalGets {
    pub(crate) fn since(self, before: Self) -> Self {
        Self { copied: self.copied - before.copied, shared: self.shared - before.shared }
    }
}

/// The client's measurements from one trial.
#[derive(Serialize, Deserialize)]
pub(crate) struct ClientStats {
    pub(crate) gets: u64,
    #[serde(flatten)]
    pub(crate) unsent: LocalGets,
    /// Gets that failed or returned a wrong value.
    pub(crate) wrong: u64,
    pub(crate) seconds: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p999_us: f64,
}
