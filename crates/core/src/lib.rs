//! The heart of Larder, without sockets, files or a clock of its own.
//!
//! A tour, in the order in which a key meets things:
//!
//! - [`Group::get`] is the read path, and [`group`] the place to start reading.
//! - [`store`] keeps what was loaded, bounded in bytes.
//! - [`flight`] makes one piece of work of however many callers miss a key at once.
//! - [`placement`] says which slot a key falls into and who owns that; [`view`] which members there are, as of now.
//! - [`Node`] holds what groups share.
//!
//! Everything outside is behind a seam: the origin ([`Loader`], [`Store`]), other nodes ([`PeerClient`], [`Transport`],
//! [`PeerService`]), who is in the cluster ([`Membership`]), who keeps locks ([`LockService`]), time ([`Clock`]). The feature
//! `testing` has a fake and a contract suite for each.
//!
//! [`store`], [`placement`] and [`flight`] know nothing of the rest and can be used alone.

// Both panic when their reader has gone or their disk is full, and take a part of the node along: log with `tracing`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod authority;
pub mod behind;
pub mod changes;
pub mod claim;
pub mod clock;
mod error;
mod expiring_set;
pub mod flight;
pub mod group;
pub mod halves;
pub mod health;
mod key;
mod link;
pub mod loader;
pub mod lock;
pub mod membership;
mod node;
pub mod peer;
mod peer_service;
mod peer_views;
pub mod placement;
pub mod reserve;
mod reuse;
mod rules;
pub mod standing;
pub mod stats;
pub mod store;
#[cfg(feature = "testing")]
pub mod testing;
pub mod update;
mod value;
pub mod version;
pub mod view;

pub use clock::{Clock, Moment};
pub use error::{Error, ErrorKind};
pub use group::{Answer, Group, GroupConfig, Outcome};
pub use key::{KEY_LEN_MAX, Key};
pub use link::{Peer, PeerStats};
pub use loader::{Found, LoadError, LoadRequest, Loaded, Loader};
pub use lock::{LockGuard, LockService, Locks};
pub use membership::{Member, MemberState, Members, Membership, Proof};
pub use node::{GROUPS_MAX, KeyPlace, Node, NodeConfig, check_group_name};
pub use peer::{PeerClient, PeerService, Transport};
pub use reuse::Reuse;
pub use standing::NodeIdentity;
pub use update::{Change, Store, Update, UpdateError};
pub use value::Value;
pub use version::{HybridClock, Version};
pub use view::{Ring, View};
