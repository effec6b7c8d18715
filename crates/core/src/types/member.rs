//! [`Member`] describes one node of a cluster, and [`Members`] all of them.

use std::{fmt, sync::Arc, time::Duration};

use super::error::{Error, ErrorKind};

/// The maximum number of members in a view.
pub const MEMBERS_MAX: usize = 4096;

/// The time limit for [`Membership::look`](crate::Membership::look). It is short because a request is waiting and a
/// healthy registry responds in milliseconds.
pub const LOOK_TIME_MAX: Duration = Duration::from_millis(250);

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
    /// A location label. A group with two copies keeps them in different zones if it can.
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

    pub(crate) fn without(&self, is_left_out: impl Fn(&Member) -> bool) -> Self {
        Self { list: self.iter().filter(|member| !is_left_out(member)).cloned().collect(), rank: self.rank }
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

#[doc(hidden)]
impl Members {
    /// Returns whether the member `name` takes keys.
    #[must_use]
    pub fn lists_as_serving(&self, name: &str) -> bool {
        self.position(name).is_some_and(|index| self[index].takes_keys())
    }

    /// Returns whether another member may take the slots of `leaver`. A joining member counts: it holds replicas too, may
    /// start to serve at any moment, and may be the only one that can save the values.
    #[must_use]
    pub fn has_successor(&self, leaver: &str) -> bool {
        self.iter().any(|member| member.weight > 0 && member.state != MemberState::Draining && *member.name != *leaver)
    }
}
