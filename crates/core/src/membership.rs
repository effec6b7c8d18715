//! The [`Membership`] trait, which supplies the cluster's member list.

use std::{fmt, future::ready, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::{Error, ErrorKind, Moment, roll_call::RollEntry};

/// The maximum number of members in a view.
pub const MEMBERS_MAX: usize = 4096;

/// How many members a background task asks at once.
pub(crate) const CONCURRENT_CALLS_MAX: usize = 32;

/// A member's lifecycle state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum MemberState {
    /// The member is starting and owns no slots yet.
    Joining,
    /// The member owns its share of the slots.
    #[default]
    Serving,
    /// The member is leaving and no longer owns slots.
    Draining,
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Joining => "joining",
            Self::Serving => "serving",
            Self::Draining => "draining",
        })
    }
}

/// A node's entry in the member list.
///
/// ```
/// use larder_core::{Member, MemberState};
///
/// let big = Member { weight: 4, zone: "west".into(), ..Member::new("a", "10.0.0.1:5274") };
/// assert_eq!((big.state, &*big.address), (MemberState::Serving, "10.0.0.1:5274"));
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Member {
    /// The node's name, which is unique in the cluster.
    pub name: Arc<str>,
    /// Distinguishes this run of the node from earlier ones. 0 if the list does not track incarnations.
    pub incarnation: u32,
    /// The address for node-to-node traffic: `host:port`, or a URL for the HTTP transport.
    pub address: Arc<str>,
    /// The `host:port` of the HTTP API for clients. Empty if unknown.
    pub http: Arc<str>,
    /// The member's relative share of the keys. With weight 0 it owns none.
    pub weight: u32,
    /// A location label, for display only.
    pub zone: Arc<str>,
    /// Whether the member is joining, serving or draining.
    pub state: MemberState,
}

impl Member {
    /// Creates a serving member with weight 1.
    pub fn new(name: impl Into<Arc<str>>, address: impl Into<Arc<str>>) -> Self {
        let empty: Arc<str> = Arc::from("");
        Self {
            name: name.into(),
            incarnation: 0,
            address: address.into(),
            http: empty.clone(),
            weight: 1,
            zone: empty,
            state: MemberState::Serving,
        }
    }

    /// Returns whether the member owns slots: it is serving and has a non-zero weight.
    #[must_use]
    pub fn takes_keys(&self) -> bool {
        self.state == MemberState::Serving && self.weight > 0
    }

    /// Returns whether this entry describes the given incarnation. An entry without an incarnation matches any.
    #[must_use]
    pub fn matches_incarnation(&self, incarnation: u32) -> bool {
        self.incarnation == 0 || self.incarnation == incarnation
    }
}

/// A member list, sorted by name and free of duplicate names. Equality ignores the rank.
///
/// # Examples
///
/// ```
/// use larder_core::{Member, Members};
///
/// let one = Members::new([Member::new("a", "10.0.0.1:5274"), Member::new("b", "10.0.0.2:5274")])?;
/// let other = Members::new([Member::new("b", "10.0.0.2:5274"), Member::new("a", "10.0.0.1:5274")])?;
/// assert_eq!(one, other);
/// assert!(Members::new([Member::new("a", "x:1"), Member::new("a", "y:1")]).is_err());
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Members {
    list: Arc<[Member]>,
    rank: u64,
}

impl PartialEq for Members {
    fn eq(&self, other: &Self) -> bool {
        self.list == other.list
    }
}

impl Eq for Members {}

impl Members {
    /// Sorts and checks the list.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a name is empty or duplicated, or there are more than [`MEMBERS_MAX`] members.
    pub fn new(members: impl IntoIterator<Item = Member>) -> Result<Self, Error> {
        let mut members: Vec<Member> = members.into_iter().collect();
        members.sort();
        if members.len() > MEMBERS_MAX {
            let len = members.len();
            return Err(Error::new(ErrorKind::Invalid, format!("{len} members: the limit is {MEMBERS_MAX}")));
        }
        if members.iter().any(|member| member.name.is_empty()) {
            return Err(Error::new(ErrorKind::Invalid, "a member has no name: give it one"));
        }
        if let Some(pair) = members.windows(2).find(|pair| pair[0].name == pair[1].name) {
            let name = &pair[0].name;
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("two members are named {name:?}: names must be unique"),
            ));
        }
        Ok(Self { list: members.into(), rank: 0 })
    }

    /// Returns the members for which `state_of` gives a state, each in that state.
    pub(crate) fn with_states(&self, state_of: impl Fn(&str) -> Option<MemberState>) -> Self {
        let list = self.iter().filter_map(|member| Some(Member { state: state_of(&member.name)?, ..member.clone() }));
        Self { list: list.collect(), rank: self.rank }
    }

    /// Sets the registry revision or index at which the list was read.
    #[must_use]
    pub fn ranked(self, rank: u64) -> Self {
        Self { rank, ..self }
    }

    /// Returns the registry revision or index of the list, or 0 if there is none. A higher rank means a newer list
    /// (W1).
    #[must_use]
    pub fn rank(&self) -> u64 {
        self.rank
    }

    /// Returns the index of the member with the given name.
    #[must_use]
    pub fn position(&self, name: &str) -> Option<usize> {
        self.list.binary_search_by(|member| (*member.name).cmp(name)).ok()
    }

    /// Returns the index of the member with the given name, provided that its incarnation matches.
    ///
    /// ```
    /// use larder_core::{Member, Members};
    ///
    /// let members = Members::new([Member { incarnation: 7, ..Member::new("a", "x:1") }, Member::new("b", "y:1")])?;
    /// assert_eq!((members.position_of_run("a", 7), members.position_of_run("a", 8)), (Some(0), None));
    /// assert_eq!(members.position_of_run("b", 8), Some(1), "b is listed without an incarnation");
    /// # Ok::<(), larder_core::Error>(())
    /// ```
    #[must_use]
    pub fn position_of_run(&self, name: &str, incarnation: u32) -> Option<usize> {
        self.position(name).filter(|index| self.list[*index].matches_incarnation(incarnation))
    }
}

impl std::ops::Deref for Members {
    type Target = [Member];

    fn deref(&self) -> &[Member] {
        &self.list
    }
}

/// Time-limited proof of the member list, obtained by a linearizable read from the registry. A node needs one to serve
/// strong groups (A2).
///
/// If one proof expires before the next arrives, peers may have replaced the node in between, even if the list looks
/// unchanged. The node must then establish ownership of its slots again.
///
/// ```
/// use std::time::Duration;
/// use larder_core::{Members, Moment, Proof};
///
/// let sent = Moment::from_nanos(0);
/// let proof = Proof { members: Members::default(), sent, until: sent + Duration::from_millis(4_500) };
/// assert!(proof.holds_at(sent + Duration::from_secs(4)) && !proof.holds_at(sent + Duration::from_secs(5)));
/// ```
#[derive(Clone, Debug)]
pub struct Proof {
    /// The member list that the read returned.
    pub members: Members,
    /// When the read was sent.
    pub sent: Moment,
    /// When the proof expires: `sent` plus 90% of the registry's lease.
    pub until: Moment,
}

impl Proof {
    /// Returns whether the proof is still valid at `now`.
    #[must_use]
    pub fn holds_at(&self, now: Moment) -> bool {
        now < self.until
    }
}

/// A source of the cluster's member list.
///
/// If nodes register themselves, the implementation also announces this node to its peers. With an externally managed
/// list, `announce` and `leave` do nothing.
pub trait Membership: Send + Sync + 'static {
    /// Returns a receiver for the current member list and its updates.
    fn members(&self) -> watch::Receiver<Members>;

    /// Announces this node's new state to the cluster. May wait for as long as the registry is unavailable. The most
    /// recently announced state persists across failures.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the registry rejects this node permanently, for example because a live node has the
    /// same name.
    fn announce(&self, _state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(ready(Ok(())))
    }

    /// Removes this node from the list, on a best-effort basis and within a few seconds. If that fails, the node is
    /// removed when its lease expires or its peers time it out.
    fn leave(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Checks for a newer list immediately, because a peer seems to have one (W1). Completes within [`LOOK_TIME_MAX`]
    /// and publishes the result through [`members`](Self::members).
    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Returns a receiver for proofs of authority, or `None` if this membership has none and so cannot support strong
    /// consistency.
    fn authority(&self) -> Option<watch::Receiver<Option<Proof>>> {
        None
    }

    /// Returns whether the list changes only when an operator edits it, so that a node keeps its slots while it is down
    /// (B6).
    fn is_fixed(&self) -> bool {
        false
    }

    /// Merges a peer's roll and returns this node's, if the members announce themselves over the link (W6).
    #[doc(hidden)]
    fn exchange_roll(&self, _entries: Vec<RollEntry>) -> Option<Vec<RollEntry>> {
        None
    }
}

impl<M: Membership + ?Sized> Membership for Arc<M> {
    fn members(&self) -> watch::Receiver<Members> {
        (**self).members()
    }

    fn announce(&self, state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        (**self).announce(state)
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        (**self).leave()
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        (**self).look()
    }

    fn authority(&self) -> Option<watch::Receiver<Option<Proof>>> {
        (**self).authority()
    }

    fn is_fixed(&self) -> bool {
        (**self).is_fixed()
    }

    fn exchange_roll(&self, entries: Vec<RollEntry>) -> Option<Vec<RollEntry>> {
        (**self).exchange_roll(entries)
    }
}

/// The time limit for [`Membership::look`]. It is short because a request is waiting and a healthy registry responds in
/// milliseconds.
pub const LOOK_TIME_MAX: Duration = Duration::from_millis(250);
