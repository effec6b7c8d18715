//! The coincidences that `docs/internals/races.md` lists. Each scenario shows the broken guarantee, so it fails once
//! the coincidence is mended, and its row can go.

mod behind;
mod splits;

use larder_core::{ErrorKind, claim::ControlCall};
use tokio::time::sleep;

use crate::{
    message_filter::MessageFilter,
    recovery::{FAILOVER_WAIT, disk_full_error, is_forget, serve_only},
    replicated::{disks, start_nodes},
    writing::behind::{WriteBehindCluster, some},
    *,
};
