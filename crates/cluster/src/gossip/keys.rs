//! The cluster keys of a gossiping node, which can be replaced while it runs.

use std::{fmt, sync::Arc};

use aws_lc_rs::{
    aead::{CHACHA20_POLY1305, LessSafeKey, UnboundKey},
    digest::{Context, SHA256, SHA256_OUTPUT_LEN},
    hkdf::{HKDF_SHA256, Prk, Salt},
};
use larder_core::{Error, ErrorKind};
use parking_lot::Mutex;

use super::cluster_name::ClusterHash;

/// The length of the cluster key in bytes.
pub const KEY_LEN: usize = 32;

/// The maximum number of keys that a node accepts at once. A rotation needs two. A forged datagram costs the receiver
/// one decryption for each key.
pub const KEYS_MAX: usize = 4;

/// The HKDF salt, which separates these keys from other uses of the same secret.
const HKDF_SALT: &[u8] = b"larder gossip 1";

/// The well-known key used when none is configured.
const NO_KEY: &[u8] = b"no key: everybody may gossip";

/// Identifies a cluster key within this process. It is never sent.
pub(super) type KeyId = [u8; SHA256_OUTPUT_LEN];

/// A random ID that each incarnation picks at startup.
pub(super) type SenderId = [u8; 16];

/// A shared handle to a node's gossip keys. The first key encrypts, and every key decrypts.
///
/// `None` stands for the well-known key of a cluster without a key. While it is in the list, any host that can reach
/// the socket can forge gossip.
///
/// To change the key without losing a member, finish each of these steps on all nodes before the next:
///
/// ```
/// use larder_cluster::gossip::GossipKeys;
///
/// let (old, new) = (Some([1; 32]), Some([2; 32]));
/// let keys = GossipKeys::new([old])?;
/// keys.replace([old, new])?; // Accept the new key.
/// keys.replace([new, old])?; // Encrypt with it.
/// keys.replace([new])?; // Reject the old key.
/// # Ok::<(), larder_core::Error>(())
/// ```
#[derive(Clone)]
pub struct GossipKeys {
    keys: Arc<Mutex<Arc<[ClusterKey]>>>,
    pub(super) cluster: ClusterHash,
}

impl GossipKeys {
    /// Creates a list of keys. A repeated key counts once.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] if there are no keys or more than [`KEYS_MAX`].
    pub fn new(keys: impl IntoIterator<Item = Option<[u8; KEY_LEN]>>) -> Result<Self, Error> {
        Ok(Self { keys: Arc::new(Mutex::new(checked(keys)?)), cluster: ClusterHash::default() })
    }

    /// Names the cluster. A node that starts with the returned handle ignores nodes with another cluster name, even if
    /// they have its key. It still joins nodes without a name. An empty `name` is no name.
    #[must_use]
    pub fn for_cluster(self, name: &str) -> Self {
        Self { cluster: ClusterHash::of(name), ..self }
    }

    /// Replaces the keys of every node that was started with this handle or a clone, from its next datagram on.
    ///
    /// # Errors
    ///
    /// Same as [`new`](Self::new). The previous keys then stay in use.
    pub fn replace(&self, keys: impl IntoIterator<Item = Option<[u8; KEY_LEN]>>) -> Result<(), Error> {
        let keys = checked(keys)?;
        *self.keys.lock() = keys;
        Ok(())
    }

    pub(super) fn single(key: Option<[u8; KEY_LEN]>) -> Self {
        Self { keys: Arc::new(Mutex::new(Arc::new([ClusterKey::new(key.as_ref())]))), cluster: ClusterHash::default() }
    }

    /// Returns the keys in use. There is at least one.
    pub(super) fn current(&self) -> Arc<[ClusterKey]> {
        self.keys.lock().clone()
    }
}

/// Shows only the number of keys.
impl fmt::Debug for GossipKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GossipKeys").field("len", &self.current().len()).finish_non_exhaustive()
    }
}

fn checked(keys: impl IntoIterator<Item = Option<[u8; KEY_LEN]>>) -> Result<Arc<[ClusterKey]>, Error> {
    let mut distinct = Vec::<ClusterKey>::new();
    for key in keys {
        let key = ClusterKey::new(key.as_ref());
        if distinct.iter().any(|known| known.id == key.id) {
            continue;
        }
        if distinct.len() == KEYS_MAX {
            let message = format!("gossip takes at most {KEYS_MAX} keys: remove those that no node encrypts with");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        distinct.push(key);
    }
    if distinct.is_empty() {
        return Err(Error::new(ErrorKind::Invalid, "the list of gossip keys is empty: give at least one"));
    }
    Ok(distinct.into())
}

/// A cluster key, from which the keys of all senders derive.
pub(super) struct ClusterKey {
    pub(super) id: KeyId,
    secret: Prk,
}

impl ClusterKey {
    fn new(key: Option<&[u8; KEY_LEN]>) -> Self {
        let key = key.map_or(NO_KEY, |key| key);
        let mut hash = Context::new(&SHA256);
        hash.update(HKDF_SALT);
        hash.update(key);
        let digest = hash.finish();
        let id = std::array::from_fn(|index| digest.as_ref()[index]);
        Self { id, secret: Salt::new(HKDF_SHA256, HKDF_SALT).extract(key) }
    }

    /// Derives the key with which `sender` encrypts.
    pub(super) fn sender_key(&self, sender: &SenderId) -> LessSafeKey {
        let info = [&sender[..]];
        let key = self.secret.expand(&info, &CHACHA20_POLY1305);
        // Expansion fails only for outputs of several kilobytes.
        LessSafeKey::new(UnboundKey::from(key.unwrap_or_else(|_| unreachable!("the key is short"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(count: usize) -> impl Iterator<Item = Option<[u8; KEY_LEN]>> {
        (0..).map(|number| Some([number; KEY_LEN])).take(count)
    }

    #[test]
    fn empty_or_long_list_is_rejected_and_changes_nothing() {
        let keys = GossipKeys::new(numbered(KEYS_MAX).chain(numbered(2))).unwrap();
        for count in [0, KEYS_MAX + 1] {
            assert!(GossipKeys::new(numbered(count)).unwrap_err().is_invalid());
            assert!(keys.replace(numbered(count)).unwrap_err().is_invalid());
        }
        assert_eq!(format!("{keys:?}"), format!("GossipKeys {{ len: {KEYS_MAX}, .. }}"));
    }
}
