//! Switches that let tests disable one protocol rule to show that it is needed.
//!
//! The code that implements a rule checks [`is_enabled`]. Outside this crate's unit tests and the simulator, that is a
//! constant `true` and costs nothing.

/// Defines [`Rule`] and the list of its names, so that the simulator misses none.
macro_rules! rules {
    ($($(#[$doc:meta])* $rule:ident,)*) => {
        /// A rule of the protocol.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum Rule {
            $($(#[$doc])* $rule,)*
        }

        #[cfg(feature = "simulation")]
        pub(super) const RULES: &[(&str, Rule)] = &[$((stringify!($rule), Rule::$rule),)*];
    };
}

rules! {
    /// On a node that does not own the key, callers may share a request to the owner only until it is sent.
    G2,
    /// A loaded value is not cached if a write or a change of owner has overtaken its load.
    G6,
    /// While a key is being written, no load starts, no lease is granted and no value is cached for it.
    P2,
    /// All hot copies are revoked or expired before a write is acknowledged.
    P4,
    /// A node that is told to drop its copy of a key also does not cache the response to a request already in flight.
    P4Transit,
    /// A write of a key closes its fill ticket.
    F2,
    /// A change of owner closes a key's fill ticket.
    F2Moved,
    /// A lessee counts the lease from when it sent the request.
    L1,
    /// Before a dead owner's slots are taken over early, every member drops its hot copies.
    L3,
    /// A node that regains its quorum first fetches the invalidation marks that it has missed.
    T2Lapse,
    /// A node that is cut off from the listeners of a feed drops only its own entries.
    T3Alone,
    /// A `sync` waits until the members have the decoder's reports.
    T8Sync,
    /// A member that has missed reports drops its entries.
    T9Gap,
    /// Marks are raised again if a member has entries with later timestamps.
    T9Repeat,
    /// A new decoder invalidates the group unless another has reported all commits before its subscription.
    T9Vouch,
    /// A node with a quorum acknowledges no timestamp that is far beyond those that its peers have seen.
    V2Limit,
    /// A node that lost a slot during a write notifies the new owner before it acknowledges.
    W3,
    /// A node that gains a slot first drops its entries for that slot.
    W4,
    /// A node stops serving a slot when a peer claims it.
    C2,
    /// After a restart, writes wait until the previous incarnation's leases have expired.
    C4,
    /// A node does not serve a slot that a peer refuses to give up, if that peer does not list the node as a member.
    C4Refused,
    /// A grant or renewal beyond a promise is returned only after the watcher has confirmed higher limits.
    X1,
    /// A node that breaks a promise of a silent watcher first tells other members, if it needs a quorum or a proof.
    X1Retract,
    /// A promise shortens the wait for locks only if the process is gone, or has lost its quorum or proof.
    X2Silent,
    /// A promise shortens the wait for locks only if it still bound the owner when that stopped.
    X2Late,
    /// A node that has just started shortens the wait for locks only if a member knows all recent runs.
    X2Start,
    /// The shortened wait also covers the locks that running members have handed over or discarded.
    X2Moved,
    /// After a shortened wait, fences continue above any that the stopped owner can have issued.
    X2Fence,
    /// A node asks all members before it serves a slot that was not released to it.
    W5Search,
    /// A member whose port refuses connections is reported to the membership.
    W7,
    /// A request that has not reached its owner waits for the failover.
    W8,
    /// A node offers the entries of a slot only once they have arrived from its own previous owner.
    H1Wait,
    /// A node keeps the entries that it is offering, even if their slot is about to return.
    H1Back,
    /// A write is on two disks before it is acknowledged. After a view change, replicas are restored before new writes
    /// are accepted.
    B1,
    /// Reads of a key are served from its record until that is flushed.
    B3,
    /// A node that gains a slot recovers its records from all members before serving it.
    B4,
    /// The fact that a write reached the origin is on two disks before the key's next write is sent there.
    B5,
    /// A recovered write is set aside for an operator if it is too old to tell whether it already reached the origin.
    B5Bury,
    /// A node that regains a slot assumes that a peer may have flushed the records left from its earlier time as owner.
    B5Doubt,
    /// An owner that releases a slot confirms that its records are pending, however old they are.
    B5Vouch,
    /// A previous owner that served a slot at the same time as the new one cannot confirm that its records are
    /// unflushed.
    B5Split,
    /// After a restart with the same static list, replicas from peers do not replace the node's own records.
    B5Own,
    /// After a restart with the same static member list, a node still flushes its own old records if peers have only
    /// forgotten flushes from before it stopped.
    B5Floor,
    /// After a restart, nothing is flushed or served until all members of the last view have responded.
    B6,
    /// A write is acknowledged only once its backup has it.
    K1,
    /// A copy is used only if no member knows a later one.
    K2,
    /// A write is acknowledged only once a quorum has recorded the label of its copy.
    K2Quorum,
    /// A copy is used only if no later one can have been lost together with its owner.
    K3,
    /// A member that was asked for copies accepts no more updates from an earlier owner.
    K4,
    /// A copy stays current until the one on a better backup has filled.
    K5,
    /// A quorum waits for absent nodes before it gives their values up.
    K10,
    /// After a split, the keys that neither side has changed keep their values.
    M1,
    /// When a node returns that has served on its own, the owners keep the entries that it has not changed.
    M2,
    /// A group whose entries are being saved acknowledges no invalidation of a tag or of the whole group.
    N1,
    /// A node that restores saved entries advances its clock past them.
    N3,
    /// Saved values are used only once enough members of their saved view have a record of the time since.
    N4Witnesses,
    /// Saved values are not used if a member has served their slot since.
    N4Served,
    /// Saved values are not used if a node that may have taken their slot does not say that it has not served it.
    N4Takers,
    /// A saved second copy is not used if a member knows a later label.
    N4Labels,
}

/// Returns whether a rule is enabled, which outside tests it always is.
#[cfg(not(any(test, feature = "simulation")))]
#[inline(always)]
pub(crate) const fn is_enabled(_rule: Rule) -> bool {
    true
}

#[cfg(any(test, feature = "simulation"))]
thread_local! {
    pub(super) static TAKEN_OUT: std::cell::Cell<Option<Rule>> = const { std::cell::Cell::new(None) };
}

/// Returns whether `rule` is enabled on this thread.
#[cfg(any(test, feature = "simulation"))]
pub(crate) fn is_enabled(rule: Rule) -> bool {
    TAKEN_OUT.get() != Some(rule)
}

/// Runs `work` with `rule` disabled on this thread.
#[cfg(test)]
pub(crate) fn without_rule<R>(rule: Option<Rule>, work: impl FnOnce() -> R) -> R {
    struct RestoreRule(Option<Rule>);
    impl Drop for RestoreRule {
        fn drop(&mut self) {
            TAKEN_OUT.set(self.0);
        }
    }
    let _restores = RestoreRule(TAKEN_OUT.replace(rule));
    work()
}
