//! Stands in for `codec.rs` without the feature `compress`. No dictionary can exist then.

pub(super) use self::{NoCodec as Decoder, NoCodec as Encoder};

pub(super) enum NoCodec {}

pub(super) fn train(_: &[&[u8]]) -> Option<(Encoder, Decoder)> {
    None
}

impl NoCodec {
    pub(super) fn compress<T>(&self, _: &[u8], _: usize, _: impl FnOnce(&[u8]) -> T) -> Option<T> {
        match *self {}
    }

    pub(super) fn decompress<T>(&self, _: &[u8], _: usize, _: impl FnOnce(&[u8]) -> T) -> T {
        match *self {}
    }
}
