//! Compresses single values with zstd and a trained dictionary.

use std::cell::RefCell;

use zstd::zstd_safe::{CCtx, CDict, DCtx, DDict};

/// The default level. Lower ones compress small values no faster, and higher ones hardly better.
const LEVEL: i32 = 3;

/// A larger dictionary gains little, and no longer fits into the CPU's second-level cache beside its tables.
const DICTIONARY_LEN_MAX: usize = 64 << 10;

/// zstd needs about this many bytes of samples for each byte of a dictionary.
const SAMPLED_PER_DICTIONARY_BYTE: usize = 8;

/// No dictionary can save a size class on a value that compresses to this length without one.
const NEGLIGIBLE_LEN: usize = 24;

/// Where a trained dictionary has its ID. Unless that is zero, every value repeats it.
const DICTIONARY_ID: std::ops::Range<usize> = 4..8;

thread_local! {
    static COMPRESSOR: RefCell<(CCtx<'static>, Vec<u8>)> = RefCell::default();
    static DECOMPRESSOR: RefCell<(DCtx<'static>, Vec<u8>)> = RefCell::default();
}

pub(super) struct Encoder(CDict<'static>);

pub(super) struct Decoder(DDict<'static>);

/// Takes some tens of milliseconds for a mebibyte of samples. Returns `None` if zstd lacks memory.
pub(super) fn train(samples: &[&[u8]]) -> Option<(Encoder, Decoder)> {
    let sampled_len: usize = samples.iter().map(|sample| sample.len()).sum();
    let len_max = DICTIONARY_LEN_MAX.min(sampled_len / SAMPLED_PER_DICTIONARY_BYTE);
    // Training fails if the samples have too little in common. Long values compress without a dictionary too.
    let dictionary = is_worth_training(samples).then(|| zstd::dict::from_samples(samples, len_max).ok());
    let mut dictionary = dictionary.flatten().unwrap_or_default();
    if let Some(id) = dictionary.get_mut(DICTIONARY_ID) {
        id.fill(0);
    }
    Some((Encoder(CDict::try_create(&dictionary, LEVEL)?), Decoder(DDict::try_create(&dictionary)?)))
}

/// Training takes 10 MiB. It is wasted on samples that don't compress even when they are joined, and on those that
/// leave next to nothing even alone.
fn is_worth_training(samples: &[&[u8]]) -> bool {
    let compressed_len = |bytes: &[u8]| zstd::bulk::compress(bytes, 1).map_or(bytes.len(), |it| it.len());
    let joined = Vec::from_iter(samples.iter().copied().flatten().copied().take(DICTIONARY_LEN_MAX));
    compressed_len(&joined) < joined.len() - joined.len() / 10
        && samples.iter().any(|sample| compressed_len(sample) > NEGLIGIBLE_LEN)
}

impl Encoder {
    /// Passes the compressed bytes to `read`, unless there are more than `len_max`.
    pub(super) fn compress<T>(&self, plain: &[u8], len_max: usize, read: impl FnOnce(&[u8]) -> T) -> Option<T> {
        COMPRESSOR.with_borrow_mut(|(context, buffer)| {
            buffer.clear();
            buffer.reserve(zstd::zstd_safe::compress_bound(plain.len()));
            let len = context.compress_using_cdict(buffer, plain, &self.0).ok()?;
            (len <= len_max).then(|| read(buffer))
        })
    }
}

impl Decoder {
    /// Passes the `plain_len` bytes of a value to `read`.
    pub(super) fn decompress<T>(&self, compressed: &[u8], plain_len: usize, read: impl FnOnce(&[u8]) -> T) -> T {
        DECOMPRESSOR.with_borrow_mut(|(context, buffer)| {
            buffer.clear();
            buffer.reserve(plain_len);
            let len = context.decompress_using_ddict(buffer, compressed, &self.0);
            // The bytes never leave this process, so only damaged memory can fail here.
            assert_eq!(len, Ok(plain_len), "a compressed value is damaged");
            read(buffer)
        })
    }
}
