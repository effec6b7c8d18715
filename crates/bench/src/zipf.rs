//! Samples Zipf-distributed ranks in constant time and memory.
//!
//! Uses rejection-inversion: W. Hörmann and G. Derflinger, "Rejection-inversion to generate variates from monotone
//! discrete distributions", ACM Transactions on Modeling and Computer Simulation 6(3), 1996. The continuous density
//! `x^-s` covers the histogram of the weights `k^-s` and has an invertible integral. A point is sampled under the
//! density and rounded to a rank. The few points outside that rank's bar are rejected and sampled again.

use fastrand::Rng;

/// Below this, `ln(1 + x) / x` and `(e^x - 1) / x` are approximated by their first two Taylor terms. The error is below
/// one ULP of an `f64`.
const TAYLOR_THRESHOLD: f64 = 1e-8;

/// Samples ranks from 1 to `count`. The probability of rank `k` is proportional to `k^-exponent`.
///
/// ```
/// use larder_bench::Zipf;
///
/// let zipf = Zipf::new(1_000_000, 0.99);
/// let mut rng = fastrand::Rng::with_seed(1);
/// assert!((1..=1_000_000).contains(&zipf.rank(&mut rng)));
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Zipf {
    count: u64,
    exponent: f64,
    /// The integral at the left end of the sampled range, chosen so that rank 1 is never rejected.
    integral_first: f64,
    /// The integral at the right end, half a step beyond the last rank.
    integral_last: f64,
    /// A point at most this far below its rank is accepted without evaluating the integral.
    squeeze: f64,
}

impl Zipf {
    /// # Panics
    ///
    /// If `count` is 0, or `exponent` is negative or not finite. An exponent of 0 is the uniform distribution.
    #[must_use]
    pub fn new(count: u64, exponent: f64) -> Self {
        assert!(count > 0, "the rank count must be positive");
        assert!(exponent.is_finite() && exponent >= 0.0, "the exponent must be finite and not negative");
        Self {
            count,
            exponent,
            integral_first: integral(1.5, exponent) - 1.0,
            integral_last: integral(count as f64 + 0.5, exponent),
            squeeze: 2.0 - integral_inverse(integral(2.5, exponent) - weight(2.0, exponent), exponent),
        }
    }

    /// Samples a rank, with 1 the most frequent. This needs 1.02 random numbers on average for the worst exponent.
    #[must_use]
    pub fn rank(&self, rng: &mut Rng) -> u64 {
        let Self { count, exponent, integral_first, integral_last, squeeze } = *self;
        loop {
            let area = integral_last + rng.f64() * (integral_first - integral_last);
            let x = integral_inverse(area, exponent);
            // The cast saturates, and the clamp keeps the rank in range.
            let rank = ((x + 0.5) as u64).clamp(1, count);
            let k = rank as f64;
            if k - x <= squeeze || area >= integral(k + 0.5, exponent) - weight(k, exponent) {
                return rank;
            }
        }
    }
}

fn weight(x: f64, exponent: f64) -> f64 {
    (-exponent * x.ln()).exp()
}

/// The integral of `weight` from 1 to `x`: `(x^(1-s) - 1) / (1-s)`, and `ln x` for an exponent of 1.
fn integral(x: f64, exponent: f64) -> f64 {
    let log = x.ln();
    exp_m1_over_x((1.0 - exponent) * log) * log
}

fn integral_inverse(area: f64, exponent: f64) -> f64 {
    // Rounding can push this slightly below -1, where `ln_1p` is undefined.
    let scaled = (area * (1.0 - exponent)).max(-1.0);
    (ln_1p_over_x(scaled) * area).exp()
}

fn ln_1p_over_x(x: f64) -> f64 {
    if x.abs() > TAYLOR_THRESHOLD { x.ln_1p() / x } else { 1.0 - x / 2.0 }
}

fn exp_m1_over_x(x: f64) -> f64 {
    if x.abs() > TAYLOR_THRESHOLD { x.exp_m1() / x } else { 1.0 + x / 2.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAWS: u32 = 400_000;

    /// Pearson's sum over all ranks of (drawn - expected)² / expected.
    fn chi_square(drawn_by: Zipf, count: u64, exponent: f64) -> f64 {
        let mut rng = Rng::with_seed(7);
        let mut drawn = vec![0_u32; count as usize];
        for _ in 0..DRAWS {
            drawn[drawn_by.rank(&mut rng) as usize - 1] += 1;
        }
        let weights: Vec<f64> = (1..=count).map(|k| (k as f64).powf(-exponent)).collect();
        let total: f64 = weights.iter().sum();
        let expected = weights.iter().map(|weight| weight / total * f64::from(DRAWS));
        expected.zip(&drawn).map(|(expected, &drawn)| (f64::from(drawn) - expected).powi(2) / expected).sum()
    }

    #[test]
    fn rank_frequencies_pass_a_chi_square_test() {
        for exponent in [0.0, 0.5, 0.99, 1.0, 1.2, 2.0] {
            let sum = chi_square(Zipf::new(100, exponent), 100, exponent);
            // 148.2 is the critical value for 99 degrees of freedom at p = 0.001.
            assert!(sum < 148.2, "exponent {exponent}: {sum}");
        }
    }

    #[test]
    fn chi_square_test_detects_an_exponent_off_by_a_hundredth() {
        assert!(chi_square(Zipf::new(100, 1.0), 100, 0.99) > 148.2);
    }

    #[test]
    fn tiny_and_huge_rank_counts_work() {
        let mut rng = Rng::with_seed(1);
        assert!((0..1000).all(|_| Zipf::new(1, 0.99).rank(&mut rng) == 1));
        // 10.8 is the critical value for 1 degree of freedom at p = 0.001.
        assert!(chi_square(Zipf::new(2, 0.99), 2, 0.99) < 10.8);
        let huge = Zipf::new(u64::MAX, 0.99);
        assert!((0..1000).map(|_| huge.rank(&mut rng)).any(|rank| rank > u64::from(u32::MAX)));
    }

    #[test]
    #[should_panic(expected = "the exponent must be finite")]
    fn nan_exponent_panics() {
        let _ = Zipf::new(1, f64::NAN);
    }
}
