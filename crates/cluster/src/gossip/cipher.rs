//! Authenticated encryption and replay protection for gossip datagrams.
//!
//! At startup, each node picks a random sender ID. It derives its own key from that ID and the cluster key (HKDF, RFC
//! 5869). Because the key is new, the node's datagram counter never repeats under it and can serve as the
//! ChaCha20-Poly1305 nonce (RFC 8439).
//!
//! A receiver accepts each counter value once per sender ([`ReplayFilter`]). It also rejects timestamps far from its
//! own clock, which stops old datagrams from being replayed to a node that has restarted or forgotten the sender.
//!
//! ```text
//! version, 1 byte | sender, 16 | counter, 8 | Unix milliseconds, 8 | ciphertext | tag, 16
//! ```
//!
//! The header is authenticated along with the payload. A cluster without a key uses a well-known one, which provides no
//! security but still filters out unrelated and corrupt datagrams.

use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, Prk, Salt},
    rand::{SecureRandom, SystemRandom},
};
use tokio::time::Instant;

use super::replay_window::{ReplayFilter, SenderId};

/// The length of the cluster key in bytes.
pub const KEY_LEN: usize = 32;

/// The format version, sent as the first byte of each datagram.
const VERSION: u8 = 1;

/// The HKDF salt, which separates these keys from other uses of the same secret.
const HKDF_SALT: &[u8] = b"larder gossip 1";

/// The well-known key used when none is configured.
const NO_KEY: &[u8] = b"no key: everybody may gossip";

const SENDER_OFFSET: usize = 1;
const COUNTER_OFFSET: usize = SENDER_OFFSET + 16;
const TIMESTAMP_OFFSET: usize = COUNTER_OFFSET + 8;
const HEADER_LEN: usize = TIMESTAMP_OFFSET + 8;

/// The number of bytes that the header and tag add to a payload.
pub(super) const OVERHEAD: usize = HEADER_LEN + MAX_TAG_LEN;

/// The maximum difference between a datagram's timestamp and the receiver's wall clock, in milliseconds. It is the
/// allowed clock skew ([`WALL_APART_MS_MAX`](larder_core::standing::WALL_APART_MS_MAX), V2) plus a few seconds for
/// transit.
pub(super) const TIMESTAMP_SKEW_MS_MAX: u64 = larder_core::standing::WALL_APART_MS_MAX + 5_000;

/// The reason a datagram was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DatagramError {
    /// The datagram is malformed or was not encrypted with the cluster key.
    Unauthenticated,
    /// The datagram is authentic, but its timestamp is too far from this node's clock.
    ClockSkew,
    /// The datagram is a duplicate, is behind the replay window, or came from this node. Also returned if the sender
    /// table is full.
    Replay,
}

/// Encrypts and decrypts the gossip datagrams of one incarnation.
pub(super) struct DatagramCipher {
    cluster_key: Prk,
    sender: SenderId,
    send_key: LessSafeKey,
    next_counter: u64,
    windows: ReplayFilter<LessSafeKey>,
}

impl DatagramCipher {
    /// Creates a cipher from the cluster key, if any. Returns `None` if the system's random number generator fails.
    pub(super) fn new(key: Option<&[u8; KEY_LEN]>) -> Option<Self> {
        let cluster_key = Salt::new(HKDF_SHA256, HKDF_SALT).extract(key.map_or(NO_KEY, |key| key));
        let mut sender = SenderId::default();
        // Use the system's secure generator, never the seeded one that tests can reproduce.
        SystemRandom::new().fill(&mut sender).ok()?;
        let send_key = derive_key(&cluster_key, &sender)?;
        Some(Self { cluster_key, sender, send_key, next_counter: 0, windows: ReplayFilter::default() })
    }

    /// Encrypts the payload into `datagram`, replacing its contents.
    pub(super) fn seal(&mut self, plaintext: &[u8], wall_ms: u64, datagram: &mut Vec<u8>) {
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
        let tag = self.send_key.seal_in_place_separate_tag(nonce(counter), Aad::from(header), sealed);
        // Encryption fails only for inputs of many gigabytes.
        let tag = tag.unwrap_or_else(|_| unreachable!("the text is short"));
        datagram.extend(tag.as_ref());
    }

    /// Authenticates and decrypts a datagram in place. Returns its payload.
    pub(super) fn open<'d>(
        &mut self,
        datagram: &'d mut [u8],
        wall_ms: u64,
        now: Instant,
    ) -> Result<&'d [u8], DatagramError> {
        if datagram.len() < OVERHEAD || datagram[0] != VERSION {
            return Err(DatagramError::Unauthenticated);
        }
        let (header, sealed) = datagram.split_at_mut(HEADER_LEN);
        let sender: SenderId = header_field(header, SENDER_OFFSET);
        let counter = u64::from_le_bytes(header_field(header, COUNTER_OFFSET));
        let timestamp_ms = u64::from_le_bytes(header_field(header, TIMESTAMP_OFFSET));
        // Check for replays first, so that a flood of duplicates costs no decryption.
        if sender == self.sender || !self.windows.is_new(&sender, counter) {
            return Err(DatagramError::Replay);
        }
        let new_key = match self.windows.get(&sender) {
            Some(_) => None,
            None => Some(derive_key(&self.cluster_key, &sender).ok_or(DatagramError::Unauthenticated)?),
        };
        let sender_key =
            new_key.as_ref().or_else(|| self.windows.get(&sender)).ok_or(DatagramError::Unauthenticated)?;
        let plaintext = sender_key
            .open_in_place(nonce(counter), Aad::from(header), sealed)
            .map_err(|_| DatagramError::Unauthenticated)?;
        if timestamp_ms.abs_diff(wall_ms) > TIMESTAMP_SKEW_MS_MAX {
            return Err(DatagramError::ClockSkew);
        }
        let is_recorded = match new_key {
            Some(key) => self.windows.record(sender, counter, now, || key),
            None => self.windows.record(sender, counter, now, || unreachable!("the sender is known")),
        };
        if is_recorded { Ok(plaintext) } else { Err(DatagramError::Replay) }
    }
}

/// Derives a sender's key from the cluster key.
fn derive_key(cluster_key: &Prk, sender: &SenderId) -> Option<LessSafeKey> {
    let info = [&sender[..]];
    let key = cluster_key.expand(&info, &CHACHA20_POLY1305).ok()?;
    Some(LessSafeKey::new(UnboundKey::from(key)))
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

    const NOW_MS: u64 = 1_750_000_000_000;

    fn cipher_with_key(key: u8) -> DatagramCipher {
        DatagramCipher::new(Some(&[key; KEY_LEN])).unwrap()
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
        cipher.open(&mut datagram.to_vec(), wall_ms, now).map(<[u8]>::to_vec)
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
            (cipher_with_key(1), cipher_with_key(2), DatagramCipher::new(None).unwrap());
        let datagram = sealed(&mut one, b"hello");
        assert_eq!(opened(&mut other, &datagram), Err(DatagramError::Unauthenticated));
        assert_eq!(opened(&mut none, &datagram), Err(DatagramError::Unauthenticated));
        let datagram = sealed(&mut none, b"hello");
        assert_eq!(opened(&mut one, &datagram), Err(DatagramError::Unauthenticated));
        assert_eq!(opened(&mut DatagramCipher::new(None).unwrap(), &datagram).as_deref(), Ok(&b"hello"[..]));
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
