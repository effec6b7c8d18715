//! [`Halves`] bisects a failed batch to isolate the item that caused the failure.
//!
//! A batch request can fail because of one key without saying which. With bisection, one bad key in a hundred costs
//! eight more batch requests instead of a hundred single ones. This module handles only index ranges.

use std::ops::Range;

/// Ranges of up to this length are retried item by item, because bisecting them would take as many requests.
const UNSPLIT_BATCH_LEN_MAX: usize = 8;

/// A stack of index ranges to try as batches. Once it is empty, the caller must try the unfinished items individually.
///
/// ```
/// use larder_core::internal::Halves;
///
/// let mut halves = Halves::of(100);
/// let all = halves.next().unwrap_or_default();
/// halves.failed(all);
/// assert_eq!((halves.next(), halves.next(), halves.next()), (Some(0..50), Some(50..100), None));
/// ```
#[derive(Debug)]
pub struct Halves(Vec<Range<usize>>);

impl Halves {
    /// Starts with an untried batch of `len` items.
    #[must_use]
    pub fn of(len: usize) -> Self {
        let mut halves = Self(Vec::new());
        halves.push(0..len);
        halves
    }

    /// Returns the next range to try as a batch.
    #[expect(clippy::should_implement_trait, reason = "the next range depends on reported failures")]
    pub fn next(&mut self) -> Option<Range<usize>> {
        self.0.pop()
    }

    /// Reports that the batch `part` failed as a whole, and queues its halves unless it is small.
    pub fn failed(&mut self, part: Range<usize>) {
        if part.len() > UNSPLIT_BATCH_LEN_MAX {
            let middle = part.start + part.len().div_ceil(2);
            self.push(middle..part.end);
            self.push(part.start..middle);
        }
    }

    fn push(&mut self, part: Range<usize>) {
        if part.len() > 1 {
            self.0.push(part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a batch in which the `poison` items fail. Returns the items left to try individually and the number of
    /// batch requests.
    fn bisect(len: usize, poison: &[usize]) -> (Vec<usize>, usize) {
        let (mut halves, mut requests, mut done) = (Halves::of(len), 0, vec![false; len]);
        while let Some(part) = halves.next() {
            requests += 1;
            match poison.iter().any(|index| part.contains(index)) {
                true => halves.failed(part),
                false => {
                    assert!(!done[part.clone()].contains(&true), "{part:?} is applied twice");
                    done[part].fill(true);
                }
            }
        }
        ((0..len).filter(|&index| !done[index]).collect(), requests)
    }

    #[test]
    fn a_batch_without_poison_is_one_request() {
        assert_eq!(bisect(100, &[]), (vec![], 1));
        assert_eq!(bisect(2, &[]), (vec![], 1));
        assert_eq!(bisect(1, &[0]), (vec![0], 0));
        assert_eq!(bisect(0, &[]), (vec![], 0));
    }

    #[test]
    fn one_bad_item_is_isolated_in_few_requests() {
        for index in 0..100 {
            let (remaining, requests) = bisect(100, &[index]);
            assert!(
                remaining.contains(&index) && remaining.len() <= UNSPLIT_BATCH_LEN_MAX && requests <= 9,
                "{remaining:?} {requests}"
            );
        }
    }

    #[test]
    fn all_items_failing_adds_at_most_half_as_many_requests() {
        for len in 1..300 {
            let (remaining, requests) = bisect(len, &(0..len).collect::<Vec<_>>());
            assert!(remaining.len() == len && requests <= len / 2, "{len}: {requests}");
        }
    }
}
