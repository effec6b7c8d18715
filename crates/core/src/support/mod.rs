//! Small tools that know nothing about caches.

mod bisection;
mod checksum;
mod entropy;
mod escape;
mod excerpt;
mod log_limit;
mod rules;
mod runtime;
#[cfg(feature = "simulation")]
pub mod simulation;

#[cfg(test)]
pub(crate) use self::rules::without_rule;
pub use self::{
    bisection::Halves,
    checksum::{crc_32, crc_64},
    entropy::spawn_blocking,
    escape::{Escaped, disrupts_line, is_visible},
    excerpt::Excerpt,
    log_limit::LogLimit,
    runtime::NodeRuntime,
};
pub(crate) use self::{
    checksum::{CRC_16, CRC_64},
    entropy::{FastRandomState, RandomState},
    excerpt::QuotedKey,
    rules::{Rule, is_enabled},
};
