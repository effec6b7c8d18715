//! [`Halves`]: which parts of a batch to try together next, once all of it together failed.
//!
//! One request for many keys fails for the sake of one of them, and does not say which. It is found by halving: so one
//! key of a hundred costs the others eight requests more, and not a hundred. It knows nothing of what is in the batch.

use std::ops::Range;

/// How many are not halved any further, but tried one by one: for one among so many the halves would be as many requests.
const HALVED_LEN_MIN: usize = 8;

/// The parts of a batch that are to be tried together, the first one last. What is in none of them any more and was not done is to be tried
/// by itself.
///
/// ```
/// use larder_core::halves::Halves;
///
/// let mut halves = Halves::of(100);
/// let all = halves.next().unwrap_or_default();
/// halves.failed(all);
/// assert_eq!((halves.next(), halves.next(), halves.next()), (Some(0..50), Some(50..100), None));
/// ```
#[derive(Debug)]
pub struct Halves(Vec<Range<usize>>);

impl Halves {
    /// A batch of so many, of which none was tried.
    #[must_use]
    pub fn of(len: usize) -> Self {
        let mut halves = Self(Vec::new());
        halves.push(0..len);
        halves
    }

    /// What to try together next.
    #[expect(clippy::should_implement_trait, reason = "what comes next depends on what failed")]
    pub fn next(&mut self) -> Option<Range<usize>> {
        self.0.pop()
    }

    /// These failed together, and none of them is done.
    pub fn failed(&mut self, part: Range<usize>) {
        if part.len() > HALVED_LEN_MIN {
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

    /// What is left to be made one by one, and how many requests were made for many, where some changes of a batch can't be made.
    fn bisect(len: usize, poison: &[usize]) -> (Vec<usize>, usize) {
        let (mut halves, mut requests, mut done) = (Halves::of(len), 0, vec![false; len]);
        while let Some(part) = halves.next() {
            requests += 1;
            match poison.iter().any(|index| part.contains(index)) {
                true => halves.failed(part),
                false => {
                    assert!(!done[part.clone()].contains(&true), "{part:?} is made twice");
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
                remaining.contains(&index) && remaining.len() <= HALVED_LEN_MIN && requests <= 9,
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
