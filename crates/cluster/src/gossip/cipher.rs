//! [`DatagramCipher`]: datagrams that only who has the cluster's key can write and read, and that are taken once.
//!
//! Each run of a node draws a sender's number, and makes of it and of the cluster's key a key of its own (HKDF, RFC 5869),
//! so that its counter of datagrams is never used twice with a key: the counter is the nonce of ChaCha20-Poly1305 (RFC
//! 8439). A receiver takes each of a sender's counters once ([`ReplayFilter`]), and nothing whose time stamp is far from its own
//! clock: so a datagram can't be played again to a node that has forgotten its sender, or that has just been started.
//!
//! ```text
//! version, 1 byte | sender, 16 | counter, 8 | milliseconds since 1970, 8 | sealed text | tag, 16
//! ```
//!
//! All before the text is authenticated with it. A cluster without a key seals with one that everybody knows: that keeps
//! nothing secret and nobody out, but foreign and damaged datagrams.

use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, Prk, Salt},
    rand::{SecureRandom, SystemRandom},
};
use tokio::time::Instant;

use super::replay_window::{ReplayFilter, SenderId};

/// Length of a key, in bytes.
pub const KEY_LEN: usize = 32;

/// The first byte of each datagram; another format has another one.
const VERSION: u8 = 1;

/// What keys are made for, so that no other use of the same secret has the same ones.
const HKDF_SALT: &[u8] = b"larder gossip 1";

/// What stands in for a key where there is none.
const NO_KEY: &[u8] = b"no key: everybody may gossip";

const SENDER_OFFSET: usize = 1;
const COUNTER_OFFSET: usize = SENDER_OFFSET + 16;
const TIMESTAMP_OFFSET: usize = COUNTER_OFFSET + 8;
const HEADER_LEN: usize = TIMESTAMP_OFFSET + 8;

/// How many bytes sealing adds.
pub(super) const OVERHEAD: usize = HEADER_LEN + MAX_TAG_LEN;

/// How far a datagram's stamp may be from the receiver's wall clock, in milliseconds: as much as clocks may differ (rule
/// V2: [`WALL_APART_MS_MAX`](larder_core::standing::WALL_APART_MS_MAX)), and some seconds for the way.
pub(super) const TIMESTAMP_SKEW_MS_MAX: u64 = larder_core::standing::WALL_APART_MS_MAX + 5_000;

/// Why a datagram was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DatagramError {
    /// It is not sealed with this key, or not sealed at all.
    Unauthenticated,
    /// It is genuine, and its stamp is far from this node's clock.
    ClockSkew,
    /// It has been taken before, or is older than what is remembered; or it is this node's own; or there is no room for its
    /// sender.
    Replay,
}

/// What seals and opens the datagrams of one run of a node.
pub(super) struct DatagramCipher {
    cluster_key: Prk,
    sender: SenderId,
    send_key: LessSafeKey,
    next_counter: u64,
    windows: ReplayFilter<LessSafeKey>,
}

impl DatagramCipher {
    /// Seals with the cluster's key; `None` is a cluster without one. Fails where the system has no random bytes.
    pub(super) fn new(key: Option<&[u8; KEY_LEN]>) -> Option<Self> {
        let cluster_key = Salt::new(HKDF_SHA256, HKDF_SALT).extract(key.map_or(NO_KEY, |key| key));
        let mut sender = SenderId::default();
        // Security's chance is the system's, and none that a test could repeat.
        SystemRandom::new().fill(&mut sender).ok()?;
        let send_key = derive_key(&cluster_key, &sender)?;
        Some(Self { cluster_key, sender, send_key, next_counter: 0, windows: ReplayFilter::default() })
    }

    /// Puts the sealed text into `datagram`, in place of what was there.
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
            datagram[..].try_into().unwrap_or_else(|_| unreachable!("the head has this length"));
        datagram.extend(plaintext);
        let (_, sealed) = datagram.split_at_mut(HEADER_LEN);
        let tag = self.send_key.seal_in_place_separate_tag(nonce(counter), Aad::from(header), sealed);
        // Texts are no longer than a datagram; only gigabytes can't be sealed.
        let tag = tag.unwrap_or_else(|_| unreachable!("the text is short"));
        datagram.extend(tag.as_ref());
    }

    /// The text of a datagram.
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
        // First, because it is cheap: a flood of copies costs no decryption.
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

/// A sender's own key.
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

/// The field of a head that begins at `offset`. The head is whole.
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
            assert_eq!(opened(&mut one, &datagram), Err(DatagramError::Replay), "its own comes back to it");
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
            "what was refused counts as new"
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
