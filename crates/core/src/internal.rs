//! Items that only Larder's own crates need. They are not offered to users, and may change in any release.

pub use crate::{
    cluster::{CONSENT_LOG_LEN_MAX, DepartureCause, FAILOVER_WAIT_DEFAULT},
    group::{
        answer::is_private,
        cache::sharding::ENCLOSED_NAME_LEN_MAX,
        config::GroupSettings,
        copies::{CopySlots, CopyStats},
        edit::{BatchOwner, EDITED_KEYS_MAX, EditOrder, EditOutcome, EditOutcomes, LocalEdit},
        editor::{Draft, EditScope, Editor, KeyOpener, KeyScope, KeyUses},
        extras::{
            RequestSpan, check_sharding, client_writes, clock_reading, count_keys_with_prefix, count_read,
            finish_invalidations, has_one_owner, holds_pages, in_current_trace, invalidate_selection,
            invalidation_backlog, is_forwarded, is_invalidated_since, is_link_congested, is_remote, is_unsharded,
            mark_reproducible, owned_values, probe_owner, rejects_when_full, sample_keys, scan_within, slot_in,
            tree_like, tree_of, value_like,
        },
        gather::{Gathered, gather_answers},
        invalidation::{BacklogStats, INVALIDATION_BACKLOG_MAX},
        largest::LargestEntries,
        scan::ScanReach,
        snapshot::{FrozenGroup, SavedEntry, ThawingGroup, origin_identity},
        unreadable_values::{check_flushed, load_uncached},
    },
    identity::{
        WALL_APART_MS_MAX,
        clock_checks::{check_peer_clock, clock_problem},
    },
    message::{
        AnnouncedLabel, BackupOp, BackupReply, BackupStatus, ChangePage, CopyLabel, CopyReceipt, CopyStart, CopyUpdate,
        Coverage, EntryPage, FoundCopies, HandedCopy, HeldSlots, KnownCopy, LabelStage, LinkReport, LockPromise,
        LockReport, LogPosition, MarksPage, MoveOp, MoveReply, PAGE_ENTRIES_MAX, PAGE_LEN, PageRequest, PeerEntry,
        RecordsPage, RunEnd, RunReport, SMALL_VALUE_LEN_MAX, SaltedSource, ServedSlots, SourceId, SplitPoint,
        StopStatus, Testimony, WatchCall,
    },
    node::{
        consent_log_failure,
        groups::{
            OriginWrites, copy_slots, copy_stats, keeps_copies, open_group, open_prepared_group, sweep_expired,
            take_lost_slots, update_group_settings,
        },
        locks::refused_locks,
        log_consents,
        members::{departure_cause, excluded_members, membership_clock_problem, set_failover_wait},
        runtime_of,
        slots::{is_awaiting_marks, is_receiving_first_entries},
        stopping::{PeerPlan, StoppingNode},
    },
    ports::{loader::KeySpelling, origin_store::Applied, transport::LinkStatus},
    store::{
        handoff::EvictionRank,
        items::{ItemTree, item_at, put_item},
        value::shape::{shape_of, shaped_content_type, with_shape},
    },
    support::{Halves, NodeRuntime, crc_32, crc_64},
    transfer::copy_watch::CopyDemand,
    types::{
        Refusal, causes_of, has_successor, http_status_and_title, is_listed_as_serving, to_update_error, unrevised,
        with_origin_refusal, with_remote_causes,
    },
};
