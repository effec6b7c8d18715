//! Authenticated encryption and replay protection for gossip datagrams.
//!
//! At startup, each node picks a random sender ID. It derives its own key from that ID and the cluster key (HKDF, RFC
//! 5869). Because the key is new, the node's datagram counter never repeats under it and can serve as the
//! ChaCha20-Poly1305 nonce (RFC 8439). The counter keeps running when the cluster key changes, so it does not repeat
//! under a key that comes back either.
//!
//! A receiver accepts each counter value once per sender ([`ReplayFilter`]). It also rejects timestamps far from its
//! own clock, which stops old datagrams from being replayed to a node that has restarted or forgotten the sender.
//!
//! ```text
//! version, 1 byte | sender, 16 | counter, 8 | Unix milliseconds, 8 | ciphertext | tag, 16
//! ```
//!
//! The counter's highest bits identify the cluster's name (`cluster_name.rs`).
//!
//! A datagram does not name its cluster key, so a receiver tries each of its [keys](GossipKeys). It keeps a separate
//! replay window for each key and sender. Otherwise the holder of a retired key could move a member's window far ahead,
//! and so silence the member under the new key too.
//!
//! The header is authenticated along with the payload. A cluster without a key uses a well-known one, which provides no
//! security but still filters out unrelated and corrupt datagrams.

use std::sync::Arc;

use aws_lc_rs::aead::{Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce};
use tokio::time::Instant;

use super::{
    keys::{GossipKeys, KeyId, SenderId},
    replay_window::ReplayFilter,
};

/// The format version, sent as the first byte of each datagram.
const VERSION: u8 = 1;

const SENDER_OFFSET: usize = 1;
const COUNTER_OFFSET: usize = SENDER_OFFSET + 16;
const TIMESTAMP_OFFSET: usize = COUNTER_OFFSET + 8;
const HEADER_LEN: usize = TIMESTAMP_OFFSET + 8;

/// The number of bytes that the header and tag add to a payload.
pub(super) const OVERHEAD: usize = HEADER_LEN + MAX_TAG_LEN;

/// The maximum difference between a datagram's timestamp and the receiver's wall clock, in milliseconds. It is the
/// allowed clock skew ([`WALL_APART_MS_MAX`](larder_core::internal::WALL_APART_MS_MAX), V2) plus a few seconds for
/// transit.
pub(super) const TIMESTAMP_SKEW_MS_MAX: u64 = larder_core::internal::WALL_APART_MS_MAX + 5_000;

/// The reason a datagram was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DatagramError {
    /// The datagram is malformed or was not encrypted with a cluster key.
    Unauthenticated,
    /// The datagram is authentic, but its sender has another cluster name.
    OtherCluster,
    /// The datagram is authentic, but its timestamp is too far from this node's clock.
    ClockSkew,
    /// The datagram is a duplicate, is behind the replay window, or came from this node. Also returned if the sender
    /// table is full.
    Replay,
}

/// Encrypts and decrypts the gossip datagrams of one incarnation.
pub(super) struct DatagramCipher {
    keys: GossipKeys,
    sender: SenderId,
    /// This node's key, and the cluster key from which it derives.
    send_key: (KeyId, LessSafeKey),
    next_counter: u64,
    /// The windows of a removed key stay, because the key may come back.
    windows: ReplayFilter<(KeyId, SenderId), Arc<LessSafeKey>>,
    /// Where datagrams are decrypted. A failed attempt destroys its input, which the next key still needs.
    scratch: Vec<u8>,
}

impl DatagramCipher {
    /// Creates a cipher that follows `keys`. Returns `None` if the system's random number generator fails.
    pub(super) fn new(keys: GossipKeys) -> Option<Self> {
        let mut sender = SenderId::default();
        // Use the system's secure generator, never the seeded one that tests can reproduce.
        getrandom::fill(&mut sender).ok()?;
        let first = &keys.current()[0];
        let send_key = (first.id, first.sender_key(&sender));
        let next_counter = keys.cluster.first_counter();
        Some(Self { keys, sender, send_key, next_counter, windows: ReplayFilter::default(), scratch: Vec::new() })
    }

    /// Encrypts the payload into `datagram`, replacing its contents.
    pub(super) fn seal(&mut self, plaintext: &[u8], wall_ms: u64, datagram: &mut Vec<u8>) {
        let first = &self.keys.current()[0];
        if self.send_key.0 != first.id {
            self.send_key = (first.id, first.sender_key(&self.sender));
        }
        let counter = self.next_counter;
        self.next_counter += 1;
        datagram.clear();
        datagram.reserve(plaintext.len() + OVERHEAD);
        datagram.push(VERSION);
        datagram.extend(self.sender);
        datagram.extend(counter.to_le_bytes());
        datagram.extend(wall_ms.to_le_bytes());
        let header: [u8; HEADER_LEN] =
            datagram[..].try_into().unwrap_or_else(|_| unreachable!("the header has this length"));
        datagram.extend(plaintext);
        let (_, sealed) = datagram.split_at_mut(HEADER_LEN);
        let tag = self.send_key.1.seal_in_place_separate_tag(nonce(counter), Aad::from(header), sealed);
        // Encryption fails only for inputs of many gigabytes.
        let tag = tag.unwrap_or_else(|_| unreachable!("the text is short"));
        datagram.extend(tag.as_ref());
    }

    /// Authenticates and decrypts a datagram. Returns its payload.
    pub(super) fn open(&mut self, datagram: &[u8], wall_ms: u64, now: Instant) -> Result<&[u8], DatagramError> {
        if datagram.len() < OVERHEAD || datagram[0] != VERSION {
            return Err(DatagramError::Unauthenticated);
        }
        let (header, sealed) = datagram.split_at(HEADER_LEN);
        let sender: SenderId = header_field(header, SENDER_OFFSET);
        let counter = u64::from_le_bytes(header_field(header, COUNTER_OFFSET));
        let timestamp_ms = u64::from_le_bytes(header_field(header, TIMESTAMP_OFFSET));
        if sender == self.sender {
            return Err(DatagramError::Replay);
        }
        let mut error = DatagramError::Unauthenticated;
        for cluster_key in &*self.keys.current() {
            let source = (cluster_key.id, sender);
            // Check for replays first, which saves the decryption.
            if !self.windows.is_new(&source, counter) {
                error = DatagramError::Replay;
                continue;
            }
            let key = self.windows.get(&source).cloned().unwrap_or_else(|| Arc::new(cluster_key.sender_key(&sender)));
            sealed.clone_into(&mut self.scratch);
            let Ok(plaintext) = key.open_in_place(nonce(counter), Aad::from(header), &mut self.scratch) else {
                continue;
            };
            let len = plaintext.len();
            if !self.keys.cluster.admits_counter(counter) {
                return Err(DatagramError::OtherCluster);
            }
            if timestamp_ms.abs_diff(wall_ms) > TIMESTAMP_SKEW_MS_MAX {
                return Err(DatagramError::ClockSkew);
            }
            let is_recorded = self.windows.record(source, counter, now, || key);
            return if is_recorded { Ok(&self.scratch[..len]) } else { Err(DatagramError::Replay) };
        }
        Err(error)
    }
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[..8].copy_from_slice(&counter.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Reads a fixed-size field from the header, which must be complete.
fn header_field<const LEN: usize>(header: &[u8], offset: usize) -> [u8; LEN] {
    std::array::from_fn(|index| header[offset + index])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::gossip::KEY_LEN;

    const NOW_MS: u64 = 1_750_000_000_000;

    fn cipher_with_key(key: u8) -> DatagramCipher {
        DatagramCipher::new(GossipKeys::single(Some([key; KEY_LEN]))).unwrap()
    }

    fn sealed(cipher: &mut DatagramCipher, plaintext: &[u8]) -> Vec<u8> {
        let mut datagram = Vec::new();
        cipher.seal(plaintext, NOW_MS, &mut datagram);
        datagram
    }

    fn opened(cipher: &mut DatagramCipher, datagram: &[u8]) -> Result<Vec<u8>, DatagramError> {
        opened_at(cipher, datagram, NOW_MS)
    }

    fn opened_at(cipher: &mut DatagramCipher, datagram: &[u8], wall_ms: u64) -> Result<Vec<u8>, DatagramError> {
        let now = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let now = now.block_on(async { Instant::now() });
        cipher.open(datagram, wall_ms, now).map(<[u8]>::to_vec)
    }

    #[test]
    fn each_receiver_with_the_key_accepts_a_datagram_once() {
        let (mut one, mut other, mut third) = (cipher_with_key(1), cipher_with_key(1), cipher_with_key(1));
        for plaintext in [&b"hello"[..], b"", &[7; 60_000]] {
            let datagram = sealed(&mut one, plaintext);
            assert_eq!(datagram.len(), plaintext.len() + OVERHEAD);
            for receiver in [&mut other, &mut third] {
                assert_eq!(opened(receiver, &datagram).as_deref(), Ok(plaintext));
                assert_eq!(opened(receiver, &datagram), Err(DatagramError::Replay));
            }
            assert_eq!(opened(&mut one, &datagram), Err(DatagramError::Replay), "a node rejects its own datagrams");
        }
    }

    #[test]
    fn ciphertext_hides_the_payload_and_never_repeats() {
        let mut one = cipher_with_key(1);
        let plaintext = [42; 64];
        let (first, second) = (sealed(&mut one, &plaintext), sealed(&mut one, &plaintext));
        assert!(!first.windows(8).any(|bytes| bytes == [42; 8]));
        assert_ne!(first[HEADER_LEN..], second[HEADER_LEN..]);
        let mut restarted = cipher_with_key(1);
        assert_ne!(
            sealed(&mut restarted, &plaintext)[HEADER_LEN..],
            first[HEADER_LEN..],
            "another run has another key"
        );
    }

    #[test]
    fn wrong_or_missing_key_is_rejected() {
        let (mut one, mut other, mut none) =
            (cipher_with_key(1), cipher_with_key(2), DatagramCipher::new(GossipKeys::single(None)).unwrap());
        let datagram = sealed(&mut one, b"hello");
        assert_eq!(opened(&mut other, &datagram), Err(DatagramError::Unauthenticated));
        assert_eq!(opened(&mut none, &datagram), Err(DatagramError::Unauthenticated));
        let datagram = sealed(&mut none, b"hello");
        assert_eq!(opened(&mut one, &datagram), Err(DatagramError::Unauthenticated));
        assert_eq!(
            opened(&mut DatagramCipher::new(GossipKeys::single(None)).unwrap(), &datagram).as_deref(),
            Ok(&b"hello"[..])
        );
    }

    const OLD: Option<[u8; KEY_LEN]> = Some([1; KEY_LEN]);
    const NEW: Option<[u8; KEY_LEN]> = Some([2; KEY_LEN]);

    #[test]
    fn first_key_encrypts_and_every_key_decrypts() {
        let mut both = DatagramCipher::new(GossipKeys::new([NEW, None, OLD]).unwrap()).unwrap();
        for key in [OLD, NEW, None] {
            let mut single = DatagramCipher::new(GossipKeys::single(key)).unwrap();
            let datagram = sealed(&mut single, b"hello");
            assert_eq!(opened(&mut both, &datagram).as_deref(), Ok(&b"hello"[..]));
            assert_eq!(opened(&mut both, &datagram), Err(DatagramError::Replay));
            assert_eq!(opened(&mut single, &sealed(&mut both, b"hello")).is_ok(), key == NEW);
        }
    }

    #[test]
    fn removed_key_is_rejected_from_a_known_sender_and_its_return_allows_no_replay() {
        let (mut sender, mut receiver) = (cipher_with_key(1), cipher_with_key(1));
        let (first, second) = (sealed(&mut sender, b"1"), sealed(&mut sender, b"2"));
        assert!(opened(&mut receiver, &first).is_ok());
        receiver.keys.replace([NEW]).unwrap();
        assert_eq!(opened(&mut receiver, &second), Err(DatagramError::Unauthenticated));
        receiver.keys.replace([NEW, OLD]).unwrap();
        assert_eq!(opened(&mut receiver, &first), Err(DatagramError::Replay));
        assert!(opened(&mut receiver, &second).is_ok());
    }

    #[test]
    fn nonce_does_not_repeat_when_a_key_comes_back() {
        let mut sender = cipher_with_key(1);
        let headers = [OLD, NEW, OLD].map(|key| {
            sender.keys.replace([key]).unwrap();
            let datagram = sealed(&mut sender, b"hello");
            assert!(opened(&mut DatagramCipher::new(GossipKeys::single(key)).unwrap(), &datagram).is_ok());
            datagram[..TIMESTAMP_OFFSET].to_vec()
        });
        assert_ne!(headers[0], headers[2]);
    }

    #[test]
    fn forgery_under_one_key_does_not_silence_a_sender_under_another() {
        let mut receiver = DatagramCipher::new(GossipKeys::new([NEW, None]).unwrap()).unwrap();
        let (mut member, mut forger) = (cipher_with_key(2), cipher_with_key(3));
        (forger.sender, forger.next_counter) = (member.sender, u64::MAX - 1);
        forger.keys.replace([None]).unwrap();
        assert!(opened(&mut receiver, &sealed(&mut forger, b"forged")).is_ok());
        assert!(opened(&mut receiver, &sealed(&mut member, b"hello")).is_ok());
    }

    /// Nodes of different releases share a cluster, so the key derivation and the layout must not change.
    #[test]
    fn datagram_has_the_documented_layout_and_key() {
        use aws_lc_rs::{
            aead::{CHACHA20_POLY1305, UnboundKey},
            hkdf,
        };
        for (key, secret) in [(OLD, &[1; KEY_LEN][..]), (None, b"no key: everybody may gossip")] {
            let mut datagram = sealed(&mut DatagramCipher::new(GossipKeys::single(key)).unwrap(), b"hello");
            let (header, text) = datagram.split_at_mut(33);
            assert_eq!((header[0], &header[17..25], &header[25..]), (1, &[0; 8][..], &NOW_MS.to_le_bytes()[..]));
            let (secret, info) =
                (hkdf::Salt::new(hkdf::HKDF_SHA256, b"larder gossip 1").extract(secret), [&header[1..17]]);
            let key = LessSafeKey::new(UnboundKey::from(secret.expand(&info, &CHACHA20_POLY1305).unwrap()));
            assert_eq!(key.open_in_place(nonce(0), Aad::from(&header[..]), text).unwrap(), b"hello");
        }
    }

    #[test]
    fn skewed_timestamp_is_rejected_even_from_a_new_sender() {
        let (mut one, mut other) = (cipher_with_key(1), cipher_with_key(1));
        let datagram = sealed(&mut one, b"hello");
        for skew_ms in [TIMESTAMP_SKEW_MS_MAX + 1, 3_600_000] {
            assert_eq!(opened_at(&mut other, &datagram, NOW_MS + skew_ms), Err(DatagramError::ClockSkew));
            assert_eq!(opened_at(&mut other, &datagram, NOW_MS - skew_ms), Err(DatagramError::ClockSkew));
        }
        assert!(
            opened_at(&mut other, &datagram, NOW_MS + TIMESTAMP_SKEW_MS_MAX).is_ok(),
            "a rejected datagram must not enter the replay window"
        );
    }

    #[test]
    fn sender_retention_exceeds_the_timestamp_tolerance() {
        assert!(Duration::from_millis(TIMESTAMP_SKEW_MS_MAX) * 4 <= Duration::from_secs(60));
    }

    proptest! {
        #[test]
        fn tampered_datagram_is_rejected_without_side_effects(
            plaintext in prop::collection::vec(any::<u8>(), 0..200),
            offset: prop::sample::Index,
            change in 1..=u8::MAX,
            len: prop::sample::Index,
        ) {
            let (mut one, mut other) = (cipher_with_key(1), cipher_with_key(1));
            let datagram = sealed(&mut one, &plaintext);
            let mut changed = datagram.clone();
            let index = offset.index(changed.len());
            changed[index] ^= change;
            prop_assert_eq!(opened(&mut other, &changed), Err(DatagramError::Unauthenticated));
            prop_assert_eq!(opened(&mut other, &datagram[..len.index(datagram.len())]), Err(DatagramError::Unauthenticated));
            let longer = [&datagram[..], &[change]].concat();
            prop_assert_eq!(opened(&mut other, &longer), Err(DatagramError::Unauthenticated));
            prop_assert_eq!(opened(&mut other, &datagram), Ok(plaintext));
        }

        #[test]
        fn garbage_is_refused(mut datagram in prop::collection::vec(any::<u8>(), 0..200), has_version: bool) {
            if has_version && let Some(first) = datagram.first_mut() {
                *first = VERSION;
            }
            prop_assert_eq!(opened(&mut cipher_with_key(1), &datagram), Err(DatagramError::Unauthenticated));
        }
    }
}
