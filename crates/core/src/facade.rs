//! The public modules, each of which re-exports the items of one subject from several layers. Rustdoc shows only what
//! users need.

pub mod behind {
    //! Write-behind: a write is acknowledged once it is in a journal, and is flushed to the origin later.

    pub use crate::{
        group::journal::RecordStats,
        message::{Appended, Holder, Mark, Record, RecordId, RecordKey},
        replication::{Records, Takeover},
    };
    #[doc(hidden)]
    pub use crate::{
        group::journal::UNFLUSHED_PART,
        message::{
            FetchCursor, JournalIds, RECORDS_LEN, RECORDS_MAX, RecordsCall, RecordsOp, RecordsReply, Settled,
            Settlement,
        },
        replication::TOO_OLD_TO_FLUSH_REASON,
    };
}

pub mod changes {
    //! Change feeds, through which an origin reports changes that bypass the cache.

    #[doc(hidden)]
    pub use crate::message::FeedStatus;
    pub use crate::ports::change_feed::{ChangeFeed, Changed, Changes, SILENCE_MAX};
}

#[doc(hidden)]
pub mod claim {
    //! The control messages between nodes, for implementations of a transport.

    pub use crate::message::{
        CARRIED_LEN_MAX, ClaimResponse, ClaimWaiver, Consent, ControlCall, ControlMessage, ControlReply, EditCall,
        GUARDS_MAX, MARKS_MAX, PastWrite, REMEMBERED_MAX, ReleasedState, ScanReply, ScanRequest, SlotsClaim,
    };
}

pub mod lock {
    //! Distributed locks. Backends implement [`LockService`]; applications use [`Locks`] and [`LockGuard`].
    //!
    //! A lock is a lease on a name, granted with a fencing token, its *fence*. The lease expires, so a dead holder
    //! cannot block others forever. But it can also expire while a paused or partitioned holder still believes that it
    //! has the lock. Two mechanisms guard against that, and both are needed:
    //!
    //! - The holder counts the lease on its own clock from when it *sent* the request, so it gives up the lock before
    //!   the service frees it ([`Hold::until`]). This helps only if the holder checks.
    //! - Fences increase with each grant of a name. The protected resource rejects a fence lower than one it has seen,
    //!   and with it a previous holder's late writes. Without this check a lock avoids duplicate work but does not
    //!   guarantee safety.
    //!
    //! See Martin Kleppmann, "How to do distributed locking" (2016), and Gray and Cheriton, "Leases: an efficient
    //! fault-tolerant mechanism for distributed file cache consistency" (1989).

    #[doc(hidden)]
    pub use crate::{
        locks::is_reserved_name,
        message::{CARRIED_LOCKS_MAX, CarriedLock, CarriedLocks, Granted, LockCall, LockReply},
    };
    pub use crate::{
        locks::{
            Acquire, Acquired, DEFAULT_TTL, DEFAULT_WAIT, Delivery, FENCE_MAX, Grant, HeldLock, Hold, LOCK_TTL_MIN,
            LOCK_WAIT_MAX, LockGuard, LockRequest, LockService, LockStats, Locks,
        },
        node::ClusterLocks,
        types::{LOCK_NAME_LEN_MAX, LOCK_TOKEN_LEN_MAX, LOCK_TTL_MAX, LockName, LockToken},
    };
}

pub mod membership {
    //! The cluster's member list, and its sources.

    pub use crate::{
        ports::membership::{Membership, Proof},
        types::{LOOK_TIME_MAX, MEMBERS_MAX, Member, MemberState, Members},
    };
}

pub mod peer {
    //! The writes that a node sends to a key's owner, and their conditions.

    pub use crate::message::{Condition, IDEMPOTENCY_KEY_LEN_MAX, WriteOp};
    #[doc(hidden)]
    pub use crate::{
        message::{PeerError, PeerGet, PeerMeta, PeerResponse, PeerWrite, ReceivedGet, ReceiverRole},
        ports::transport::{PeerClient, PeerService, Requester, SILENCE_MAX, SendDecision, ServeResult, Transport},
    };
}

#[doc(hidden)]
pub mod roll_call {
    pub use crate::{cluster::RollCall, message::RollEntry};
}

pub mod version {
    //! Versions, and the hybrid timestamps in them.

    pub use crate::types::{HybridTime, ParseVersionError, Version};
}
