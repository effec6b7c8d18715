//! Scores members for each slot by weighted rendezvous hashing (Thaler and Ravishankar, "A Name-Based Mapping Scheme
//! for Rendezvous", 1996; weights from Schindelhauer and Schomaker, "Weighted Distributed Hash Tables", SPAA 2005).
//!
//! Each (member, slot) pair hashes to a number `u` between 0 and 1. Its *cost* is `-log2(u) / weight`, and a slot
//! prefers the member with the lowest cost. A member therefore wins a slot with probability proportional to its weight.
//!
//! Nodes of all versions must compute the same table, so **these results must never change**; a different function
//! needs a new name. The code uses only integer arithmetic and published algorithms, because floating point can vary
//! between platforms and library hashes between releases.

use super::Slot;
use crate::support::CRC_64;

/// The cost of assigning a slot to a member. Lower is better.
pub(super) type Cost = u64;

/// Fractional bits of a fixed-point logarithm. The integer part is at most 64 and needs the other seven.
const FRACTION_BITS: u32 = 57;

/// Number of leading bits that index the logarithm table. Linear interpolation between entries is monotonic and
/// accurate to 3e-6.
const INDEX_BITS: u32 = 8;

/// `log2(1 + i / 256)`, in units of 2⁻⁵⁷.
static LOG2: [u64; (1 << INDEX_BITS) + 1] = log2_table();

/// Computes one member's cost for each slot.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberScorer {
    seed: u64,
    /// The smallest member weight divided by this member's, in units of 2⁻⁶⁴. This avoids a division per score and
    /// makes weights (1, 2) equivalent to (50, 100).
    inverse_weight: u64,
}

impl MemberScorer {
    /// `weight_min` is the smallest weight of any member. Both weights must be nonzero.
    pub(super) fn new(name: &str, weight: u32, weight_min: u32) -> Self {
        // A CRC is linear, so similar names have correlated checksums. Mixing removes the correlation.
        let seed = mix(CRC_64.checksum(name.as_bytes()));
        let ratio = (u128::from(weight_min) << 64) / u128::from(weight);
        Self { seed, inverse_weight: u64::try_from(ratio).unwrap_or(u64::MAX) }
    }

    #[inline]
    pub(super) fn cost(self, slot: Slot) -> Cost {
        let product = u128::from(minus_log2(self.slot_hash(slot))) * u128::from(self.inverse_weight);
        (product >> 64) as u64
    }

    /// Returns the `slot`th output of SplitMix64 for this member's seed.
    #[inline]
    fn slot_hash(self, slot: Slot) -> u64 {
        const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;
        mix(self.seed.wrapping_add(GAMMA.wrapping_mul(u64::from(slot.number()) + 1)))
    }
}

/// The output function of SplitMix64 (Steele, Lea and Flood, "Fast Splittable Pseudorandom Number Generators", OOPSLA
/// 2014, with Stafford's constants, variant 13).
#[inline]
const fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Returns `-log2(hash / 2⁶⁴)` in units of 2⁻⁵⁷. A hash of 0 is treated as 1.
#[inline]
fn minus_log2(hash: u64) -> u64 {
    const REST_BITS: u32 = 63 - INDEX_BITS;
    let hash = hash | 1;
    let zeros = hash.leading_zeros();
    // Normalize to a fixed-point number in [1, 2) with 63 fractional bits.
    let digits = (hash << zeros) & (u64::MAX >> 1);
    let (index, rest) = ((digits >> REST_BITS) as usize, digits & ((1 << REST_BITS) - 1));
    let (low, high) = (LOG2[index], LOG2[index + 1]);
    let log2 = low + ((u128::from(high - low) * u128::from(rest)) >> REST_BITS) as u64;
    (u64::from(zeros) << FRACTION_BITS) + (1 << FRACTION_BITS) - log2
}

const fn log2_table() -> [u64; (1 << INDEX_BITS) + 1] {
    let mut table = [0; (1 << INDEX_BITS) + 1];
    let mut i = 0;
    while i < 1 << INDEX_BITS {
        table[i] = log2_digits((1 << 63) + ((i as u64) << (63 - INDEX_BITS)));
        i += 1;
    }
    table[i] = 1 << FRACTION_BITS;
    table
}

/// Computes log2 of a number in [1, 2) with 63 fractional bits, one bit at a time. Squaring the number doubles its
/// logarithm, so the next bit is 1 if the square reaches 2.
const fn log2_digits(number: u64) -> u64 {
    let mut number = number as u128;
    let mut digits = 0;
    let mut bit = FRACTION_BITS;
    while bit > 0 {
        bit -= 1;
        number = (number * number) >> 63;
        if number >= 1 << 64 {
            number >>= 1;
            digits |= 1 << bit;
        }
    }
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logarithm_is_accurate_to_three_millionths() {
        let mut hash: u64 = 1;
        for step in 0..20_000_u64 {
            hash = mix(hash.wrapping_add(step)) >> (step % 60);
            let expected = 64.0 - ((hash | 1) as f64).log2();
            let got = minus_log2(hash) as f64 / (1_u64 << FRACTION_BITS) as f64;
            assert!((got - expected).abs() < 3e-6, "{hash}: {got} and not {expected}");
        }
    }

    #[test]
    fn greater_hash_never_costs_more() {
        let hashes = [0, 1, 2, 3, 1 << 20, (1 << 55) - 1, 1 << 55, (1 << 63) - 1, 1 << 63, u64::MAX - 1, u64::MAX];
        for pair in hashes.windows(2) {
            assert!(minus_log2(pair[0]) >= minus_log2(pair[1]), "{pair:?}");
        }
        assert_eq!(minus_log2(1), 64 << FRACTION_BITS);
        assert_eq!(minus_log2(1 << 63), 1 << FRACTION_BITS);
    }

    #[test]
    fn the_generator_is_splitmix64() {
        // The reference implementation's first outputs for seed 1234567.
        let scorer = MemberScorer { seed: 1_234_567, inverse_weight: u64::MAX };
        let hashes: Vec<u64> = Slot::all().take(3).map(|slot| scorer.slot_hash(slot)).collect();
        assert_eq!(hashes, [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423]);
    }

    #[test]
    fn names_are_hashed_with_crc64_xz() {
        assert_eq!(MemberScorer::new("123456789", 1, 1).seed, mix(0x995d_c9bb_df19_39fa));
    }
}
