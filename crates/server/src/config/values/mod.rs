//! Parses and validates single values, whichever key they belong to.

pub(super) mod containers;
pub(super) mod formats;
pub(super) mod indirect;
pub(super) mod kind;
mod origin_flag;
pub(super) mod path;
pub(super) mod secret;
pub(super) mod ttl;
pub(super) mod units;
