//! Items that only Larder's own crates need. They are not offered to users, and may change in any release.

pub use crate::{
    cluster::{CONSENT_LOG_LEN_MAX, DepartureCause, FAILOVER_WAIT_DEFAULT, HeardRun, Tenure, TenureLog},
    group::{
        cache::sharding::ENCLOSED_NAME_LEN_MAX,
        config::RedisDel,
        copies::{CopySlots, CopyStats},
        edit::{BatchOwner, EDITED_KEYS_MAX, EditOrder, EditOutcome, EditOutcomes, LocalEdit},
        editor::{Draft, EditScope, Editor, KeyOpener, KeyScope, KeyUses},
        feed::{FeedCounters, FollowingReport},
        gather::Gathered,
        invalidation::{BacklogStats, INVALIDATION_BACKLOG_MAX},
        largest::LargestEntries,
        saved_values::SavedValues,
        scan::ScanReach,
        snapshot::{FrozenGroup, SavedEntry, ThawingGroup},
        spans::{RequestSpan, in_current_trace},
    },
    identity::WALL_APART_MS_MAX,
    message::{
        AbsenceReport, AnnouncedLabel, BackupOp, BackupReply, BackupStatus, ChangePage, CopyLabel, CopyReceipt,
        CopyStart, CopyUpdate, Coverage, EntryPage, FoundCopies, HandedCopy, HeldSlots, InvalidationTarget, KnownCopy,
        LabelStage, LastRun, LinkReport, LockPromise, LockReport, LogPosition, MarksPage, MoveOp, MoveReply,
        PAGE_ENTRIES_MAX, PAGE_LEN, PageRequest, PeerEntry, PendingInvalidation, RecordsPage, RunEnd, RunReport,
        SMALL_VALUE_LEN_MAX, SaltedSource, ServedSlots, SourceId, SplitPoint, StopStatus, Testimony, WatchCall,
    },
    node::{
        groups::{OriginWrites, sweep_expired},
        stopping::{PeerPlan, StoppingNode},
    },
    ports::{
        change_feed::{FeedServer, MOVE_TIME_MAX},
        loader::KeySpelling,
        origin_scope::OriginScope,
        origin_store::Applied,
        query_feed::{CONFIRMATION_INTERVAL, FeedEvent, QueryFeed, QueryHazard, QuerySubscription},
        transport::LinkStatus,
    },
    store::{
        KeyTags,
        handoff::EvictionRank,
        items::{ItemTree, item_at, put_item},
        section::Section,
    },
    support::{Escaped, Halves, NodeRuntime, crc_32, crc_64, disrupts_line, is_visible},
    transfer::copy_watch::CopyDemand,
    types::{Refusal, to_update_error},
};
