//! Membership from an explicit list of members.

use std::collections::HashMap;

use larder_core::{Error, ErrorKind, Member, Members, Membership};
use tokio::sync::watch;

/// Membership from an explicit list, which can be replaced at any time, like groupcache's `Set`.
///
/// Every node must be given the same members, in any order. While the lists differ, nodes disagree about ownership, and
/// each presumed owner may load the same key. Clones are cheap and share the list.
///
/// # Examples
///
/// ```
/// use larder_cluster::{Static, parse_member};
/// use larder_core::Membership;
///
/// let membership = Static::new([parse_member("a=10.0.0.1:5274")?, parse_member("b=10.0.0.2:5274")?])?;
/// let list = membership.members();
/// membership.set([parse_member("a=10.0.0.1:5274")?])?;
/// assert_eq!(list.borrow().len(), 1);
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Static(watch::Sender<Members>);

impl Static {
    /// Creates a membership with the given members.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] if [`Members::new`] rejects the list or two members have the same non-empty
    /// address.
    pub fn new(members: impl IntoIterator<Item = Member>) -> Result<Self, Error> {
        Ok(Self(watch::Sender::new(validate_members(members)?)))
    }

    /// Replaces the member list. Watchers are notified only if it changed.
    ///
    /// # Errors
    ///
    /// Same as [`Static::new`]. The current list is kept on error.
    pub fn set(&self, members: impl IntoIterator<Item = Member>) -> Result<(), Error> {
        let members = validate_members(members)?;
        self.0.send_if_modified(|current| {
            let has_changed = *current != members;
            *current = members;
            has_changed
        });
        Ok(())
    }
}

impl Membership for Static {
    fn members(&self) -> watch::Receiver<Members> {
        self.0.subscribe()
    }

    fn is_fixed(&self) -> bool {
        true
    }
}

/// Rejects duplicate addresses. A node listed under two names would own two shares and receive requests for keys that
/// it thinks belong to a peer.
fn validate_members(members: impl IntoIterator<Item = Member>) -> Result<Members, Error> {
    let members = Members::new(members)?;
    let mut names = HashMap::with_capacity(members.len());
    for member in members.iter().filter(|member| !member.address.is_empty()) {
        if let Some(first) = names.insert(&member.address, &member.name) {
            let (name, address) = (&member.name, &member.address);
            let message =
                format!("members {first:?} and {name:?} have the same address {address:?}: give each its own");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use larder_core::{membership_contract, testing::membership::configured::MemberListFixture};
    use proptest::{prelude::*, sample::subsequence};

    use super::*;

    impl MemberListFixture for Static {
        fn membership(&self) -> &dyn Membership {
            self
        }

        async fn set_members(&self, members: Vec<Member>) {
            self.set(members).expect("the list is valid");
        }
    }

    membership_contract!(contract, Static::new([]).expect("an empty list is valid"));

    fn member(number: usize) -> Member {
        Member::new(format!("node-{number}"), format!("10.0.0.{number}:5274"))
    }

    fn current_members(membership: &Static) -> Members {
        membership.members().borrow().clone()
    }

    #[test]
    fn clones_share_the_list() {
        let one = Static::new([member(1)]).unwrap();
        let other = one.clone();
        other.set([member(2)]).unwrap();
        assert_eq!(current_members(&one), Members::new([member(2)]).unwrap());
    }

    #[test]
    fn duplicate_address_error_names_both_members() {
        let error =
            Static::new([Member::new("b", "x:1"), Member::new("c", "y:1"), Member::new("a", "x:1")]).unwrap_err();
        assert!(error.is_invalid());
        assert_eq!(error.message(), r#"members "a" and "b" have the same address "x:1": give each its own"#);
        assert!(Static::new([Member::new("a", ""), Member::new("b", "")]).is_ok());
    }

    /// Generates a random subset of members in random order.
    fn arbitrary_members() -> impl Strategy<Value = Vec<Member>> {
        subsequence((0..40).map(member).collect::<Vec<_>>(), 0..=40).prop_shuffle()
    }

    proptest! {
        #[test]
        fn member_order_is_irrelevant(members in arbitrary_members(), seed: u64) {
            let mut shuffled = members.clone();
            fastrand::Rng::with_seed(seed).shuffle(&mut shuffled);
            let (one, other) = (Static::new(members).unwrap(), Static::new(shuffled.clone()).unwrap());
            prop_assert_eq!(current_members(&one), current_members(&other));
            let mut list = one.members();
            list.mark_unchanged();
            one.set(shuffled).unwrap();
            prop_assert!(!list.has_changed().unwrap());
        }

        #[test]
        fn duplicate_name_or_address_is_rejected_and_keeps_the_old_list(
            before in arbitrary_members(),
            mut members in arbitrary_members(),
            duplicate in 0..40_usize,
            positions: (prop::sample::Index, prop::sample::Index),
            same_name: bool,
        ) {
            members.retain(|other| *other != member(duplicate));
            let second = match same_name {
                true => Member { address: "elsewhere:1".into(), ..member(duplicate) },
                false => Member { name: "another".into(), ..member(duplicate) },
            };
            members.insert(positions.0.index(members.len() + 1), member(duplicate));
            members.insert(positions.1.index(members.len() + 1), second);
            let membership = Static::new(before.clone()).unwrap();
            prop_assert!(membership.set(members.clone()).unwrap_err().is_invalid());
            prop_assert_eq!(current_members(&membership), Members::new(before).unwrap());
            prop_assert!(Static::new(members).is_err());
        }

        #[test]
        fn last_list_set_wins(lists in prop::collection::vec(arbitrary_members(), 1..8)) {
            let membership = Static::new([]).unwrap();
            for members in &lists {
                membership.set(members.clone()).unwrap();
            }
            prop_assert_eq!(current_members(&membership), Members::new(lists.last().unwrap().clone()).unwrap());
        }
    }
}
