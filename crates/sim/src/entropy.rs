//! Replaces `getrandom` with a constant in this program, so that runs are deterministic.
//!
//! The standard library seeds each `HashMap` from `getrandom`. Tokio derives from the same source which branch of a
//! `select!` it polls first, and which receiver of a `watch` it wakes first. On Linux the standard library links
//! `getrandom` weakly, so a program can define its own. The standard library and tokio also mix global counters into
//! their seeds, so each simulation seed runs in its own process.

#![expect(unsafe_code, reason = "defines a function of the C library")]

/// # Safety
///
/// `buffer` must be valid for writing `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, _flags: u32) -> isize {
    // SAFETY: The caller guarantees that the buffer is this long.
    unsafe { buffer.write_bytes(0x5a, len) };
    len.cast_signed()
}
