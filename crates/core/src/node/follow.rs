//! Connects a node to its membership.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::{sleep, timeout};

use super::Node;
use crate::{Error, ErrorKind, Membership, membership::LOOK_TIME_MAX, roll_call::RollEntry};

/// The minimum interval between membership refreshes, because peers could report thousands of unknown views.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(50);

impl Node {
    /// Applies each member list from `membership` until it closes. Invalid lists are logged and skipped.
    ///
    /// Also refreshes the membership whenever a peer reports a view that this node does not know (W1).
    pub async fn follow(self, membership: Arc<dyn Membership>) {
        let (proofs, proof_source) = (membership.authority(), membership.clone());
        let proving = async {
            match proofs {
                Some(proofs) => self.clone().follow_authority(proofs, proof_source).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = proving => {}
            () = self.clone().follow_members(membership) => {}
        }
    }

    async fn follow_members(self, membership: Arc<dyn Membership>) {
        let (mut members, views) = (membership.members(), self.0.identity.peer_views());
        let mut wanted = Vec::new();
        loop {
            let list = members.borrow_and_update().clone();
            let node = self.clone();
            let changed = tokio::task::spawn_blocking(move || node.change_view(list)).await;
            if let Ok(Err(error)) = changed {
                tracing::error!(%error, "the new member list is not used");
            }
            if !wanted.is_empty() {
                views.mark_refreshed(&wanted);
                sleep(REFRESH_INTERVAL_MIN).await;
            }
            wanted = tokio::select! {
                changed = members.changed() => match changed {
                    Ok(()) => Vec::new(),
                    Err(_) => return,
                },
                wanted = views.next_views_to_refresh() => {
                    // Treat a timeout like a refresh that found no change.
                    let _in_time = timeout(LOOK_TIME_MAX, membership.look()).await;
                    wanted
                }
            };
        }
    }

    /// Passes the announcements of peers to `membership`. Call this before the node answers its peers.
    #[doc(hidden)]
    pub fn pass_rolls_to(&self, membership: &Arc<dyn Membership>) {
        self.0.membership.get_or_init(|| Arc::downgrade(membership));
    }

    pub(crate) fn handle_roll(&self, entries: Vec<RollEntry>) -> Result<Vec<RollEntry>, Error> {
        let membership = self.0.membership.get().and_then(Weak::upgrade);
        membership
            .and_then(|membership| membership.exchange_roll(entries))
            .ok_or_else(|| Error::new(ErrorKind::Invalid, "this node takes no announcements over the link"))
    }
}
