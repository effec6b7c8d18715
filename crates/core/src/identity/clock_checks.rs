//! Judges the clock in a peer's handshake, and tells operators about wrong clocks (V2).

use std::time::Duration;

use super::{NodeIdentity, WALL_APART_MS_MAX};
use crate::{Error, ErrorKind, types::HybridTime};

/// How far the timestamp in a handshake may be ahead of this node's clock, in milliseconds (V2). A week covers a wrong
/// time zone or day. A wrong year would keep the whole cluster ahead for good.
const HELLO_AHEAD_MS_MAX: u64 = 7 * 86_400_000;

/// How long a handshake that was refused because of a clock counts as a problem. Peers try again sooner.
const REFUSAL_NOTICE_TIME: Duration = Duration::from_secs(15);

/// How long a clock that was set back counts as a problem. Catching up takes much longer, but needs no operator.
const LEAD_NOTICE_TIME: Duration = Duration::from_secs(600);

#[doc(hidden)]
impl NodeIdentity {
    /// Judges a peer by the wall clock in its handshake, and then follows its timestamp even if that is far ahead (V2).
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`], with the cause and the cure, if the handshake must be refused.
    pub fn check_peer_clock(&self, peer: &str, wall_ms: u64, timestamp: HybridTime) -> Result<(), Error> {
        let Some(reason) = reason_to_refuse(self, &format!("{peer:.256}"), wall_ms, timestamp) else {
            self.clock.trust_wall();
            self.clock.jump_to(timestamp);
            return Ok(());
        };
        if recent_refusal(self).is_none() {
            tracing::warn!("refusing a peer: {reason}");
        }
        let error = Error::new(ErrorKind::Invalid, reason);
        *self.clock_refusal.lock() = Some((self.moment(), error.clone()));
        Err(error)
    }

    /// Describes a clock that is wrong or was lately set back, for the list of problems.
    #[must_use]
    pub fn clock_problem(&self) -> Option<String> {
        if let Some(error) = recent_refusal(self) {
            return Some(error.message().to_owned());
        }
        let (ahead, began_at) = self.clock.lead()?;
        (self.moment().since(began_at) < LEAD_NOTICE_TIME).then(|| {
            let seconds = ahead.as_secs();
            format!("a clock was set back, so versions are {seconds} s ahead of the wall clock of {:?}", self.name)
        })
    }
}

fn reason_to_refuse(identity: &NodeIdentity, peer: &str, wall_ms: u64, timestamp: HybridTime) -> Option<String> {
    if identity.check_wall(wall_ms).is_err() {
        let own_ms = identity.wall_ms();
        let seconds = own_ms.abs_diff(wall_ms).saturating_add(500) / 1_000;
        let direction = if wall_ms > own_ms { "ahead of" } else { "behind" };
        return Some(format!(
            "the wall clock of {peer:?} is {seconds} s {direction} that of {:?}, and the limit is {} s: \
             synchronize the clocks with NTP",
            identity.name,
            WALL_APART_MS_MAX / 1_000
        ));
    }
    let ahead_ms = timestamp.wall_ms().saturating_sub(identity.clock.unlimited_ms());
    let cure = "let it flush its writes, and restart it with an empty data_dir";
    (ahead_ms > HELLO_AHEAD_MS_MAX).then(|| {
        format!("the versions of {peer:?} are {} s ahead, because a clock was wrong: {cure}", ahead_ms / 1_000)
    })
}

fn recent_refusal(identity: &NodeIdentity) -> Option<Error> {
    let (refused_at, error) = identity.clock_refusal.lock().clone()?;
    (identity.moment().since(refused_at) < REFUSAL_NOTICE_TIME).then_some(error)
}
