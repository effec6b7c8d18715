//! The coincidences that `docs/internals/races.md` lists. Each test asserts that a guarantee is broken. When a race is
//! fixed, its test fails, and its row on that page can be removed.

mod behind;
mod splits;

use larder_core::{ErrorKind, claim::ControlCall};
use tokio::time::sleep;

use crate::{
    recovery::{FAILOVER_WAIT, disk_full_error, is_forget, serve_only},
    replicated::{disks, start_nodes},
    *,
};
