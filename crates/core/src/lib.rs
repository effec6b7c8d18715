//! Larder's core logic. It opens no sockets or files and never reads the system clock.
//!
//! The main parts, in the order in which a request reaches them:
//!
//! - [`Group::get`] is the read path. Start reading in [`group`].
//! - [`store`] is the in-memory cache, bounded in bytes.
//! - [`flight`] merges concurrent misses of a key into one load.
//! - [`placement`] maps keys to slots and slots to owners; [`view`] holds the current members.
//! - [`Node`] connects the groups to the cluster.
//!
//! Every external dependency is a trait: the origin ([`Loader`], [`Store`]), peers ([`PeerClient`], [`Transport`],
//! [`PeerService`]), the member list ([`Membership`]), locks ([`LockService`]) and time ([`Clock`]). The `testing`
//! feature provides a fake and a contract test suite for each.
//!
//! [`store`], [`placement`] and [`flight`] do not depend on the rest and can be used alone.

// `println!` and `eprintln!` panic on a closed pipe or a full disk, which would kill the calling task. Log with
// `tracing`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod cluster;
mod compat;
mod facade;
pub mod flight;
pub mod group;
mod identity;
#[doc(hidden)]
pub mod internal;
mod locks;
mod message;
mod node;
mod origin;
mod ownership;
pub mod placement;
mod ports;
mod replication;
pub mod stats;
pub mod store;
mod support;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod trace;
mod transfer;
mod types;

pub use cluster::{NodeConfig, Peer, PeerStats, Ring, View, health, view};
pub use facade::*;
pub use group::{
    Answer, Group, GroupConfig, Outcome,
    registry::{GROUPS_MAX, check_group_name, late_groups::GroupsExpected},
};
pub use identity::{NodeIdentity, clock_reserve as reserve};
pub use locks::{LockGuard, LockService, Locks};
pub use message::Change;
pub use node::{KeyPlace, Node, QUESTION_LEN_MAX, REPORT_LEN_MAX, Reporter};
pub use ports::{
    loader::{Found, LoadRequest, Loaded, Loader},
    membership::{Membership, Proof},
    origin_store::{Store, Update, UpdateError},
    transport::{PeerClient, PeerService, Transport},
};
pub use store::value::{Value, directives::Reuse};
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use support::simulation;
pub use support::{Excerpt, bisection as halves};
pub use types::{
    Clock, Error, ErrorKind, HybridClock, KEY_LEN_MAX, Key, LoadError, Member, MemberState, Members, Moment, Version,
    clock,
};
#[doc(hidden)]
pub use {cluster::MemberEvent, identity::NodeIdentity as Standing, support::LogLimit};
