//! [`Group`]: a named set of keys that share one origin and one configuration, distributed over all nodes.
//!
//! Each key hashes to a *slot*, and the current member list (the *view*) gives each slot one *owner*. The owner loads,
//! caches and writes the key. It may lease a short-lived *hot copy* of a popular key to a peer. Callers that miss the
//! same key share one fetch, called a *flight*. A *detached* flight keeps running, but no caller can join it and its
//! value is not cached. A *sealed* flight takes no new callers either, but may cache its value. A *strong* group is
//! linearizable, and fails a request rather than risk a stale value. Codes such as (G6) name rules in
//! `docs/internals/protocol.md`.
//!
//! To follow the code, read `load` in `read/load.rs`, `write_queued` in `write/owner.rs`, and `admission/mod.rs`.
//!
//! # A get that misses
//!
//! 1. [`Group::get`] finds nothing in the local store, and joins or starts the key's flight (`read/mod.rs`).
//! 2. If a peer owns the key, the flight sends it a request (`read/remote_get.rs`, `read/serve.rs`). If that peer is
//!    unreachable, the next member in line loads the key as a *stand-in*. Strong groups and groups without an origin
//!    fail instead.
//! 3. On the owner, the flight waits for *admission*: may this node answer for the slot? It then tries the store again,
//!    unflushed write-behind records, the slot's previous owner, and finally the origin (`read/load.rs`).
//! 4. A final check caches the value if the flight is still attached, and all waiters get the result.
//!
//! # A put
//!
//! 1. [`Group::put`] sends the write to the owner (`write/mod.rs`). Deletes and invalidations take the same path.
//! 2. The owner waits for admission, detaches the key's flight and *guards* the key, so that no load starts until the
//!    write ends. Writes of one key run in order (`write/owner.rs`).
//! 3. It checks the write's condition. A write-through group then writes to the origin, and a write-behind group to
//!    its journal and to a *replica* in a peer's journal (`write/behind.rs`). Other groups write only to the cache.
//! 4. It revokes the key's hot copies, or waits until their leases expire (`hot/`).
//! 5. A final check confirms that it still owns the key. It updates the store and acknowledges the write.
//!
//! A write that has nothing to wait for does steps 2 to 5 under one lock (`try_commit_unqueued`).
//!
//! # When the owner changes
//!
//! Both nodes detach the slot's flights. The new owner *claims* the slot from the previous owner, which stops serving
//! it and *releases* it with its leases (`hot/`) and guards (`write_state/`). Cached entries follow (`moves/`).
//!
//! | Request | What happens |
//! |---|---|
//! | get that reaches the previous owner after the release | It is rerouted to the new owner. |
//! | get that is already loading there | Its waiters get the value, but it is not cached. |
//! | get that reaches the new owner before the release | It waits. If the release is late, it uses the origin, if any. |
//! | put that reaches the new owner before the release | It waits for the release, or until the claim times out. |
//! | put that has changed nothing yet | The previous owner rejects it, and the sender retries at the new owner. |
//! | put that was sent to the origin | It finishes, the new owner invalidates the key, and then it is acknowledged. |
//! | put that was sent to the journal | Its record is discarded, and the write is repeated on the new owner. |
//!
//! In the last two cases the new owner guards the key meanwhile. If it cannot be reached, the put fails with
//! [`ErrorKind::Indeterminate`](crate::ErrorKind::Indeterminate). Strong groups are stricter with gets: a node that
//! cannot prove that it owns the key fails them with [`ErrorKind::NoAuthority`](crate::ErrorKind::NoAuthority).
//!
//! # Parts and paths
//!
//! [`Group`] (`handle/`) only passes users' calls on. The work is done by *paths*, and the state is in *parts*
//! (`parts.rs`). Larder's own code calls those directly, as in `group.feed().failure()`.
//!
//! Each type holds just the parts that it needs, and only types that are listed before it. `cargo xtask tidy` checks
//! the order.
//!
//! | Part | Where | Responsibility |
//! |---|---|---|
//! | `LocalCache` | `cache/` | the settings, the store, the flights and the open fill tickets |
//! | `OriginCalls` | `origin_calls.rs` | permits for the origin, and loads from it |
//! | `GroupJournal` | `journal/` | unflushed write-behind records |
//! | `GroupMarks` | `marks/` | invalidation of tags and of the whole group |
//! | `RequestCounters`, `CurveCounters`, `GroupSpans` | `insight/` | reports for operators |
//! | `GroupMoves` | `moves/` | the entries that follow a slot to its new owner |
//! | `GroupCopies` | `copies/` | a second copy of each value, in a group without an origin |
//! | `SplitMerger`, `SplitHealer` | `merge.rs`, `healer.rs` | the values of slots that two nodes have served at once |
//! | `WriteState` | `write_state/` | inherited guards, idempotency results and uncacheable keys |
//! | `GroupAdmission`, `LoadCompleter` | `admission/` | whether this node may answer for a slot |
//! | `HotCopies` | `hot/` | leases on popular keys, and their revocation |
//! | `TicketIssuer` | `issuer.rs` | the owner's side of fill tickets |
//!
//! | Path | Where | Runs |
//! |---|---|---|
//! | `ReadPath`, `GetServer` | `read/` | the gets of callers and of peers |
//! | `WritePath` | `write/` | puts, deletes and invalidations |
//! | `InvalidationPath` | `invalidation/` | the repeats of invalidations, until they arrive |
//! | `KeyScanner` | `scan.rs` | scans of all keys |
//! | `EditPath` | `edit/` | edits, with the editors in `editor/` |
//! | `FlushPath` | `flush.rs` | the steps before and after a write-behind flush |
//! | `FeedState` | `feed/` | the origin's change feed, and whether a followed query is current |
//! | `TicketCalls`, `FillPath` | `ticket_calls.rs`, `fill/` | loads by callers, in a group without an origin |
//! | `Substitutes` | `unreadable.rs` | loads in place of values that this release can't decode |

mod admission;
mod alias;
pub(crate) mod answer;
pub(crate) mod cache;
mod changes;
pub(crate) mod config;
pub(crate) mod copies;
pub(crate) mod edit;
pub(crate) mod editor;
mod errors;
mod events;
pub(crate) mod feed;
mod fetch;
pub(crate) mod fill;
mod fingerprint;
pub(crate) mod flush;
mod handle;
mod healer;
mod host;
mod hot;
pub(crate) mod insight;
pub(crate) mod invalidation;
mod issuer;
pub(crate) mod journal;
mod limits;
mod marks;
mod merge;
pub(crate) mod moves;
pub(crate) mod origin_calls;
pub(crate) mod parts;
pub(crate) mod read;
pub(crate) mod registry;
pub(crate) mod saved;
pub(crate) mod scan;
#[cfg(test)]
mod tests;
mod ticket_calls;
pub(crate) mod unreadable;
pub(crate) mod write;
mod write_state;

#[doc(hidden)]
pub use self::{answer::IsReadable, insight::FailedRequests, issuer::check_fill_time, scan::ScanPage};
pub use self::{
    answer::{Answer, Outcome},
    config::{Consistency, GroupConfig, HOT_LEASE_MAX, LoadLock},
    events::{EVENTS_MAX, Event, GroupEvents},
    fill::{Fill, FillTicket},
    handle::Group,
    insight::{CurvePoint, HOT_KEYS_MAX, HotKey, MissRatioCurve},
    invalidation::INVALIDATE_MANY_MAX,
    issuer::FILL_TIME_MAX,
    limits::{GET_MANY_MAX, GET_MANY_VALUES_LEN_MAX, TIMEOUT_DEFAULT},
    marks::MARKS_AT_ONCE_MAX,
    write::WriteOptions,
};
pub(crate) use self::{
    editor::Editors,
    errors::unknown_group_error,
    handle::{largest, snapshot, spans, sweep},
    host::{GroupHost, Inheritance},
    journal::{CoverageLease, RecordDurability, RecordStats, Replicas, unconfirmed_replica_error},
    parts::GroupWriteMode,
    registry::GroupRegistry,
};
pub use crate::message::TIMEOUT_MAX;
#[doc(hidden)]
pub use crate::message::{TicketCall, TicketOp};
