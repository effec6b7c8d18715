//! Larder's core logic. It opens no sockets or files and never reads the system clock.
//!
//! The main parts, in the order in which a request reaches them:
//!
//! - [`Group::get`] is the read path. Start reading in [`group`].
//! - [`store`] is the in-memory cache, bounded in bytes.
//! - [`flight`] merges concurrent misses of a key into one load.
//! - [`placement`] maps keys to slots and slots to owners; [`view`] holds the current members.
//! - [`Node`] holds the state that groups share.
//!
//! Every external dependency is a trait: the origin ([`Loader`], [`Store`]), peers ([`PeerClient`], [`Transport`],
//! [`PeerService`]), the member list ([`Membership`]), locks ([`LockService`]) and time ([`Clock`]). The `testing`
//! feature provides a fake and a contract test suite for each.
//!
//! [`store`], [`placement`] and [`flight`] do not depend on the rest and can be used alone.

// `println!` and `eprintln!` panic on a closed pipe or a full disk, which would kill the calling task. Log with
// `tracing`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod authority;
pub mod behind;
pub mod changes;
mod checksum;
pub mod claim;
pub mod clock;
mod compat;
mod error;
mod excerpt;
mod expiring_set;
pub mod flight;
pub mod group;
pub mod halves;
pub mod health;
mod key;
mod link;
pub mod loader;
pub mod lock;
mod log_limit;
pub mod membership;
mod node;
pub mod peer;
mod peer_service;
mod peer_views;
pub mod placement;
pub mod reserve;
mod reuse;
#[doc(hidden)]
pub mod roll_call;
mod rules;
pub mod standing;
pub mod stats;
pub mod store;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod trace;
pub mod update;
mod value;
pub mod version;
pub mod view;

pub use clock::{Clock, Moment};
pub use compat::standing::*;
pub use error::{Error, ErrorKind};
pub use excerpt::Excerpt;
pub use group::{Answer, Group, GroupConfig, Outcome};
pub use key::{KEY_LEN_MAX, Key};
pub use link::{Peer, PeerStats};
pub use loader::{Found, LoadError, LoadRequest, Loaded, Loader};
pub use lock::{LockGuard, LockService, Locks};
#[doc(hidden)]
pub use log_limit::LogLimit;
pub use membership::{Member, MemberState, Members, Membership, Proof};
pub use node::{
    GROUPS_MAX, GroupsExpected, KeyPlace, Node, NodeConfig, QUESTION_LEN_MAX, REPORT_LEN_MAX, Reporter,
    check_group_name,
};
pub use peer::{PeerClient, PeerService, Transport};
pub use reuse::Reuse;
pub use standing::NodeIdentity;
pub use update::{Change, Store, Update, UpdateError};
pub use value::Value;
pub use version::{HybridClock, Version};
pub use view::{Ring, View};
