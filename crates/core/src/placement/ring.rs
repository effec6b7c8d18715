//! [`GroupcacheRing`]: an exact reimplementation of golang/groupcache's hash ring.
//!
//! It matches Go's `consistenthash.Map` as `HTTPPool` uses it, with 50 replicas and CRC-32 (IEEE). See Karger et al.,
//! "Consistent Hashing and Random Trees", STOC 1997.
//!
//! The ring spreads keys unevenly: the busiest node gets about 1.15 times its share with three nodes, and 1.7 times
//! with a hundred. Clusters without Go nodes should use [`SlotTable`](super::SlotTable).

use crate::support::crc_32;

/// Number of ring points per peer (groupcache's `defaultReplicas`).
pub const RING_POINTS: u16 = 50;

/// The hash ring of golang/groupcache.
///
/// Peers are identified by their base URL, exactly as the Go nodes pass it to `HTTPPool.Set`. If two peers' points
/// collide, the peer later in the list wins, as in Go.
///
/// # Examples
///
/// ```
/// use larder_core::placement::GroupcacheRing;
///
/// let ring = GroupcacheRing::new(&["http://10.0.0.1:8080", "http://10.0.0.2:8080", "http://10.0.0.3:8080"]);
/// assert_eq!(ring.owner(b"user:1"), Some(1));
/// assert_eq!(ring.owner(b"user:42"), Some(0));
/// ```
#[derive(Clone, Debug)]
pub struct GroupcacheRing {
    /// Sorted by hash. On a tie, the peer added last comes first.
    points: Box<[RingPoint]>,
}

#[derive(Clone, Copy, Debug)]
struct RingPoint {
    hash: u32,
    peer: usize,
}

impl GroupcacheRing {
    /// Builds the ring from a list of unique peer URLs.
    #[must_use]
    pub fn new(urls: &[&str]) -> Self {
        let peer_points = |(peer, url): (usize, &&str)| {
            let url = url.to_string();
            (0..RING_POINTS).map(move |i| RingPoint { hash: crc_32(format!("{i}{url}").as_bytes()), peer })
        };
        let mut points: Vec<RingPoint> = urls.iter().enumerate().flat_map(peer_points).collect();
        points.sort_by_key(|point| (point.hash, std::cmp::Reverse(point.peer)));
        Self { points: points.into() }
    }

    /// Returns the index of the key's owner in the URL list, or `None` if the list is empty.
    #[must_use]
    pub fn owner(&self, key: &[u8]) -> Option<usize> {
        self.peers_from(key).next()
    }

    /// Returns the index of the peer that would own the key if its owner left, or `None` if there is no other peer.
    #[must_use]
    pub fn stand_in(&self, key: &[u8]) -> Option<usize> {
        // Without the owner, the key would map to the next point of a different peer.
        let mut peers = self.peers_from(key);
        let owner = peers.next()?;
        peers.find(|&peer| peer != owner)
    }

    /// Walks once around the ring from the key's hash, yielding each point's peer.
    fn peers_from(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        let hash = crc_32(key);
        let first = self.points.partition_point(|point| point.hash < hash);
        let (before, after) = self.points.split_at(first);
        after.iter().chain(before).map(|point| point.peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const URLS: [&str; 3] = ["http://10.0.0.1:8080", "http://10.0.0.2:8080", "http://10.0.0.3:8080"];

    /// Owners computed by golang/groupcache's `consistenthash` for `URLS`.
    const GOLDEN: [(&str, usize); 9] = [
        ("user:1", 1),
        ("user:2", 0),
        ("user:42", 0),
        ("foo", 0),
        ("bar", 1),
        ("a b", 1),
        ("a+b", 0),
        ("", 0),
        ("/x/y", 1),
    ];

    #[test]
    fn owners_match_the_go_implementation() {
        assert_eq!(crc_32(b"0http://10.0.0.1:8080"), 0x7c95_9a77);
        let ring = GroupcacheRing::new(&URLS);
        for (key, owner) in GOLDEN {
            assert_eq!(ring.owner(key.as_bytes()), Some(owner), "{key:?}");
        }
    }

    #[test]
    fn each_peer_has_the_points_0_to_49() {
        let ring = GroupcacheRing::new(&URLS);
        // A key equal to a point's hash input maps to that point.
        let is_own = |i: u16| (0..3).all(|peer| ring.owner(format!("{i}{}", URLS[peer]).as_bytes()) == Some(peer));
        assert!((0..50).all(is_own));
        assert!(!is_own(50));
    }

    #[test]
    fn the_stand_in_is_the_owner_in_the_ring_without_the_owner() {
        let ring = GroupcacheRing::new(&URLS);
        for key in 0..2_000 {
            let key = format!("key:{key}");
            let owner = ring.owner(key.as_bytes()).unwrap();
            let others: Vec<usize> = (0..URLS.len()).filter(|&peer| peer != owner).collect();
            let urls: Vec<&str> = others.iter().map(|&peer| URLS[peer]).collect();
            let expected = GroupcacheRing::new(&urls).owner(key.as_bytes()).map(|index| others[index]);
            assert_eq!(ring.stand_in(key.as_bytes()), expected, "{key}");
        }
    }

    #[test]
    fn colliding_point_belongs_to_the_peer_added_last() {
        let colliding = ["http://10.0.32.9:8080", "http://10.0.60.20:8080"];
        let key = b"1http://10.0.32.9:8080";
        assert_eq!(crc_32(key), crc_32(b"38http://10.0.60.20:8080"));
        for urls in [colliding, [colliding[1], colliding[0]]] {
            let ring = GroupcacheRing::new(&urls);
            assert_eq!(ring.owner(key), Some(1));
            assert_eq!(ring.stand_in(key), Some(0));
        }
    }

    #[test]
    fn empty_ring_has_no_owner_and_single_peer_has_no_stand_in() {
        assert_eq!(GroupcacheRing::new(&[]).owner(b"key"), None);
        assert_eq!(GroupcacheRing::new(&[]).stand_in(b"key"), None);
        assert_eq!(GroupcacheRing::new(&URLS[..1]).owner(b"key"), Some(0));
        assert_eq!(GroupcacheRing::new(&URLS[..1]).stand_in(b"key"), None);
    }

    #[test]
    fn the_owner_does_not_depend_on_the_order_of_the_list() {
        let ring = GroupcacheRing::new(&URLS);
        let reordered = GroupcacheRing::new(&[URLS[2], URLS[0], URLS[1]]);
        for key in 0..2_000 {
            let key = format!("key:{key}");
            let owner = reordered.owner(key.as_bytes()).map(|index| (index + 2) % 3);
            assert_eq!(ring.owner(key.as_bytes()), owner, "{key}");
        }
    }
}
