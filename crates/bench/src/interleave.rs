//! Interleaves measurements, so that background noise affects all of them equally.

use std::fmt;

/// The median and range of one measurement over all rounds.
///
/// ```
/// let mut turn = 0.0;
/// let spread = larder_bench::interleave(5, &mut [("turns", &mut || { turn += 1.0; turn })]);
/// assert_eq!((spread[0].median, spread[0].least, spread[0].greatest), (3.0, 1.0, 5.0));
/// ```
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Spread<'a> {
    /// The name of the measurement.
    pub name: &'a str,
    /// The median result.
    pub median: f64,
    /// The lowest result.
    pub least: f64,
    /// The highest result.
    pub greatest: f64,
}

impl fmt::Display for Spread<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, median, least, greatest } = self;
        write!(f, "{name:<24} {median:>12.1}   ({least:.1} to {greatest:.1})")
    }
}

/// Runs each measurement once per round and returns their spreads in the order given. Use an odd number of rounds for
/// an exact median.
///
/// # Panics
///
/// If `rounds` is 0, or a measurement is NaN.
pub fn interleave<'a>(rounds: usize, measured: &mut [(&'a str, &mut dyn FnMut() -> f64)]) -> Vec<Spread<'a>> {
    assert!(rounds > 0, "at least one round is required");
    let mut results = vec![Vec::with_capacity(rounds); measured.len()];
    for _ in 0..rounds {
        for ((_, measure), results) in measured.iter_mut().zip(&mut results) {
            let result = measure();
            assert!(!result.is_nan(), "a measurement is NaN");
            results.push(result);
        }
    }
    let spread = |((name, _), mut results): (&(&'a str, _), Vec<f64>)| {
        results.sort_by(f64::total_cmp);
        Spread { name, median: results[rounds / 2], least: results[0], greatest: results[rounds - 1] }
    };
    measured.iter().zip(results).map(spread).collect()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn measurements_are_interleaved_and_summarized_separately() {
        let turns = RefCell::new(String::new());
        let mut falling = [9.0, 1.0, 5.0].into_iter();
        let mut a = || {
            turns.borrow_mut().push('a');
            falling.next().unwrap()
        };
        let mut b = || {
            turns.borrow_mut().push('b');
            2.0
        };
        let spreads = interleave(3, &mut [("a", &mut a), ("b", &mut b)]);
        assert_eq!(turns.into_inner(), "ababab");
        assert_eq!(spreads[0], Spread { name: "a", median: 5.0, least: 1.0, greatest: 9.0 });
        assert_eq!(spreads[1].median, 2.0);
    }
}
