//! [`is_enabled`]: rules of the protocol that a test can take out, to see that they are needed.
//!
//! Each is asked for where the code follows it. Outside this crate's own unit tests all are kept, and asking costs nothing.

/// A rule of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rule {
    /// At a node that asks the owner, callers join a flight only until its question has left.
    G2,
    /// A load is installed only if nothing has overtaken its flight.
    G6,
    /// While a key is written no load of it begins, and nothing of it is lent or installed.
    P2,
    /// Copies elsewhere are gone before a write is acknowledged.
    P4,
    /// Whose lease is ended also detaches the question that is under way.
    P5,
    /// Who is lent a copy counts from when it asked.
    L1,
    /// Who lost a slot while it wrote has the present owner told before it acknowledges.
    W3,
    /// Who gains a slot first drops what it holds of it.
    W4,
    /// Who is claimed from stops acting.
    C2,
    /// After a start a write waits until what an earlier run may have lent has run out.
    C4,
    /// A node whose claim is refused by a member that does not list it does not act.
    C4Refused,
    /// A node asks all members before it acts for a slot that nobody has handed to it.
    W5Search,
    /// A slot does not move on while entries are arriving that no origin has.
    H1Pin,
    /// A node keeps the entries that it is pushing, though their slot is about to come back.
    H1Back,
    /// A write is on two disks before it is acknowledged, and under a later view before others are.
    B1,
    /// Until it is flushed a record is what is answered.
    B3,
    /// Who gains a slot asks all members for its records before it answers.
    B4,
    /// What is flushed is marked on two disks before its key is flushed again.
    B5,
    /// A gathered record that is no newer than the horizon becomes a dead letter.
    B5Bury,
    /// Records that a node holds from an earlier time as owner count no more than copies.
    B5Doubt,
    /// An owner that releases a slot vouches for its pending records, however old they are.
    B5Vouch,
    /// An owner that acted at the same time as the claimer vouches for nothing.
    B5Split,
    /// After a restart with the same fixed list, members' copies do not replace the node's own records.
    B5Own,
    /// After such a restart, horizons from before the node stopped do not count against its own records.
    B5Floor,
    /// After a start nothing is flushed and nobody answered before all members of the last view were heard.
    B6,
}

/// Whether a rule is kept.
#[cfg(not(test))]
#[inline(always)]
pub(crate) const fn is_enabled(_rule: Rule) -> bool {
    true
}

#[cfg(test)]
pub(crate) use switch::{is_enabled, without_rule};

#[cfg(test)]
mod switch {
    use std::cell::Cell;

    use super::Rule;

    thread_local! {
        static TAKEN_OUT: Cell<Option<Rule>> = const { Cell::new(None) };
    }

    /// Whether a rule is kept in what this thread runs.
    pub(crate) fn is_enabled(rule: Rule) -> bool {
        TAKEN_OUT.get() != Some(rule)
    }

    /// Does `work` on this thread without a rule.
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
}
