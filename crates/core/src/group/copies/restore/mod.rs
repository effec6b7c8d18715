//! Decides from which copy a slot is restored when its previous owner has not handed it over (K2, K3, K10).
//!
//! The new owner asks all members (`search.rs`), and takes the copy with the highest label if their replies prove that
//! there is no later one (`replies.rs`). A quorum of nodes that cover the copy proves that (`coverage.rs`). Without
//! one, the proof rests on the failures that the backup has seen (`trust.rs`). While it is in doubt, the new owner
//! waits (`wait.rs`) for the nodes that are absent (`absences.rs`).

mod absences;
mod coverage;
#[cfg(test)]
mod explore;
mod late_reply;
mod replies;
mod search;
mod trust;
mod wait;

pub(super) use self::{
    absences::MemberAbsences,
    coverage::{LabelCoverage, nodes_max},
    late_reply::{collect_late_reply, inherit_questions},
    replies::UsableCopy,
    search::{find_copies, find_substitutes, is_served_elsewhere},
    trust::{CopyTrust, MEMBERS_OUTSIDE_ZONE_MIN, is_cut_off, known_incarnation},
    wait::{CopyWait, RETURN_WAIT},
};
