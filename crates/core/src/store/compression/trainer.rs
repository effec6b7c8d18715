//! [`Trainer`]: keeps a dictionary that suits the values which a store has received lately.

use std::sync::{Arc, Weak};

use super::codec::{self, Decoder, Encoder};
use crate::{
    Value,
    store::{Entry, Meta, value::ValueMetadata},
};

/// Fewer samples say too little about the values.
const SAMPLES_MIN: usize = 32;

/// Only the start of a long value is sampled, because the rest finds its matches within the value.
const SAMPLE_LEN_MAX: usize = 4 << 10;

/// One sample in this many is kept out of the training, to measure its result.
const SAMPLES_PER_TEST: usize = 4;

/// A value is stored as it is unless compression saves this part of it, which pays for its longer header.
const SAVED_PARTS_MIN: usize = 4;

/// Below this ratio, no value is compressed, so that data such as images costs nothing.
const RATIO_MIN: f64 = 1.2;

/// The values count as changed once their ratio differs by this factor from the one at the training.
const DRIFT_MAX: f64 = 1.15;

/// A new dictionary replaces the current one only if it is better by this factor.
const GAIN_MIN: f64 = 1.05;

/// The most dictionaries that a store's entries use at a time. Each takes about 100 KiB.
const DICTIONARIES_MAX: usize = 16;

/// What a compressed entry needs to be read. It lasts as long as any entry that uses it.
pub(in crate::store) struct Dictionary {
    decoder: Decoder,
    /// The metadata of most values, which their entries share.
    pub(in crate::store) common_metadata: Option<Arc<ValueMetadata>>,
}

impl Dictionary {
    pub(in crate::store) fn decompress<T>(&self, bytes: &[u8], plain_len: usize, read: impl FnOnce(&[u8]) -> T) -> T {
        self.decoder.decompress(bytes, plain_len, read)
    }
}

pub(super) struct Compressor {
    encoder: Encoder,
    dictionary: Arc<Dictionary>,
}

impl Compressor {
    fn train(samples: &[&TrainingSample]) -> Option<Self> {
        let (encoder, decoder) = codec::train(&Vec::from_iter(samples.iter().map(|sample| &sample.start[..])))?;
        let count = |metadata| samples.iter().filter(|sample| sample.metadata.as_ref() == metadata).count();
        let common_metadata =
            samples.iter().take(SAMPLES_MIN).map(|sample| sample.metadata.as_ref()).max_by_key(|it| count(*it));
        let dictionary = Dictionary { decoder, common_metadata: common_metadata.flatten().cloned() };
        Some(Self { encoder, dictionary: Arc::new(dictionary) })
    }

    /// Returns `None` if the value does not compress well enough.
    pub(super) fn entry_for(&self, key: &[u8], value: &Value, meta: &Meta) -> Option<Entry> {
        self.compress(value, |bytes| Entry::compressed(key, value, (bytes, &self.dictionary), meta))?
    }

    fn compress<T>(&self, plain: &[u8], read: impl FnOnce(&[u8]) -> T) -> Option<T> {
        self.encoder.compress(plain, plain.len() - plain.len() / SAVED_PARTS_MIN, read)
    }

    fn ratio_of(&self, samples: &[&TrainingSample]) -> f64 {
        let starts = || samples.iter().map(|sample| &sample.start[..]);
        let stored_len: usize = starts().map(|plain| self.compress(plain, <[u8]>::len).unwrap_or(plain.len())).sum();
        starts().map(<[u8]>::len).sum::<usize>() as f64 / stored_len as f64
    }
}

/// It does not keep its value, because a review's values would take many times the memory of their starts.
pub(super) struct TrainingSample {
    pub(super) start: Vec<u8>,
    metadata: Option<Arc<ValueMetadata>>,
}

impl TrainingSample {
    pub(super) fn of(value: &Value) -> Self {
        Self { start: value[..value.len().min(SAMPLE_LEN_MAX)].to_vec(), metadata: value.metadata().cloned() }
    }
}

#[derive(Default)]
pub(super) struct Trainer {
    /// The best compressor so far, with its ratio when it was last compared with a new one.
    current: Option<(Arc<Compressor>, f64)>,
    dictionaries: Vec<Weak<Dictionary>>,
}

impl Trainer {
    /// Trains a new dictionary if the `samples` are unlike the earlier ones. Returns the compressor to use, if any.
    pub(super) fn review(&mut self, samples: &[TrainingSample]) -> Option<Arc<Compressor>> {
        if samples.len() >= SAMPLES_MIN {
            self.follow(samples);
        }
        self.current.as_ref().filter(|(_, ratio)| *ratio >= RATIO_MIN).map(|(compressor, _)| compressor.clone())
    }

    fn follow(&mut self, samples: &[TrainingSample]) {
        let tests = Vec::from_iter(samples.iter().step_by(SAMPLES_PER_TEST));
        let mut ratio_to_beat = 0.0;
        if let Some((current, expected)) = &mut self.current {
            let ratio = current.ratio_of(&tests);
            if (*expected / DRIFT_MAX..*expected * DRIFT_MAX).contains(&ratio) {
                return;
            }
            (*expected, ratio_to_beat) = (ratio, ratio * GAIN_MIN);
        }
        self.dictionaries.retain(|dictionary| dictionary.strong_count() > 0);
        if self.dictionaries.len() >= DICTIONARIES_MAX {
            return;
        }
        let others = Vec::from_iter(samples.chunks(SAMPLES_PER_TEST).flat_map(|chunk| &chunk[1..]));
        let Some(trained) = Compressor::train(&others) else { return };
        let ratio = trained.ratio_of(&tests);
        if ratio > ratio_to_beat {
            self.dictionaries.push(Arc::downgrade(&trained.dictionary));
            self.current = Some((Arc::new(trained), ratio));
        }
    }
}
