//! Larder's core logic. It opens no sockets or files and never reads the system clock.
//!
//! Programs use it through the crate `larder`, and come here for two things:
//!
//! - [`Group`] and [`Node`] have the less common operations, such as conditional writes, statistics and tracing.
//! - Every external dependency is a trait that a program can implement: the origin ([`Loader`], [`Store`],
//!   [`changes::ChangeFeed`]), the member list ([`Membership`]), locks ([`LockService`]) and time ([`Clock`]). The
//!   `testing` feature provides fakes and contract test suites.
//!
//! [`store`] and [`placement`] do not depend on the rest and can be used alone.
//!
//! These pages leave out the parts that only Larder's own crates call. To read the code, start with `ARCHITECTURE.md`
//! in the repository, and then with [`group`].

// `println!` and `eprintln!` panic on a closed pipe or a full disk, which would kill the calling task. Log with
// `tracing`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod cluster;
mod facade;
#[doc(hidden)]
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

pub use cluster::{Ring, View};
pub use facade::*;
pub use group::{Answer, Group, GroupConfig, Outcome, registry::GROUPS_MAX};
pub use locks::{LockGuard, LockService, Locks};
pub use message::Change;
pub use node::Node;
pub use ports::{
    loader::{Found, LoadRequest, Loaded, Loader},
    membership::{Membership, Proof},
    origin_store::{Store, Update},
    transport::Transport,
};
pub use store::value::{Value, directives::Reuse};
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use support::simulation;
pub use types::{
    Clock, Error, ErrorKind, KEY_LEN_MAX, Key, LoadError, Member, MemberState, Members, Moment, UpdateError, Version,
};
#[doc(hidden)]
pub use {
    cluster::{MemberEvent, NodeConfig, Peer, PeerStats, health, view},
    group::registry::{check_group_name, late_groups::GroupsExpected},
    identity::NodeIdentity,
    node::{KeyPlace, QUESTION_LEN_MAX, REPORT_LEN_MAX, Reporter},
    ports::transport::{PeerClient, PeerService},
    support::{Excerpt, LogLimit},
    types::{HybridClock, clock},
};
