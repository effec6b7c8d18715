//! How much memory an allocation really takes.

/// Rounds `len` up to a jemalloc size class (four per doubling). Other allocators use about the same or less.
#[inline]
pub(in crate::store) const fn size_class(len: usize) -> u64 {
    let len = len as u64;
    let step = if len <= 128 { 16 } else { 1 << ((len - 1).ilog2() - 2) };
    // `next_multiple_of` would divide.
    (len + step - 1) & !(step - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_round_up_to_allocator_size_classes() {
        let classes = [(1, 16), (16, 16), (113, 128), (129, 160), (160, 160), (161, 192), (257, 320), (4_097, 5_120)];
        for (len, class) in classes {
            assert_eq!(size_class(len), class, "{len}");
        }
    }
}
