//! [`Ranking`] finds the most frequent names in bounded memory.

use std::collections::HashMap;

/// A name is forgotten once its count has decayed below this.
pub(super) const COUNT_MIN: f64 = 0.1;

/// Counts at most `LEN_MAX` names. When it is full, the rarer half makes room, so rare names are undercounted.
#[derive(Default)]
pub(super) struct Ranking<const LEN_MAX: usize>(HashMap<String, f64>);

impl<const LEN_MAX: usize> Ranking<LEN_MAX> {
    pub(super) fn add(&mut self, name: &str, weight: f64) {
        if let Some(count) = self.0.get_mut(name) {
            *count += weight;
            return;
        }
        if self.0.len() == LEN_MAX {
            self.0 = highest(self.0.drain(), LEN_MAX / 2).into_iter().collect();
        }
        self.0.insert(name.to_owned(), weight);
    }

    pub(super) fn decay(&mut self, factor: f64) {
        self.0.values_mut().for_each(|count| *count *= factor);
        self.0.retain(|_, count| *count >= COUNT_MIN);
    }

    pub(super) fn top(&self, len: usize) -> Vec<(String, f64)> {
        highest(self.0.clone(), len)
    }
}

/// Returns the `len` names with the highest counts, the highest first.
pub(crate) fn highest(counts: impl IntoIterator<Item = (String, f64)>, len: usize) -> Vec<(String, f64)> {
    let mut counts = Vec::from_iter(counts);
    counts.sort_unstable_by(|one, other| other.1.total_cmp(&one.1).then_with(|| one.0.cmp(&other.0)));
    counts.truncate(len);
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_name_outlasts_a_flood_of_others_until_it_decays() {
        let mut ranking = Ranking::<8>::default();
        for number in 0..1_000 {
            ranking.add("frequent", 1.0);
            ranking.add(&number.to_string(), 1.0);
            assert!(ranking.0.len() <= 8);
        }
        assert_eq!(ranking.top(1), [("frequent".to_owned(), 1_000.0)]);
        ranking.decay(1e-6);
        assert!(ranking.0.is_empty());
    }
}
