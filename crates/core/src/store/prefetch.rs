//! [`read`]: hints to the CPU that memory will be read soon. Safe to call with any address.

#![allow(unsafe_code, reason = "prefetching needs an intrinsic, and makes batched lookups twice as fast")]

#[inline(always)]
pub(super) fn read<T>(address: *const T) {
    // SAFETY: A prefetch has no observable effect and accepts any address. Every x86-64 CPU supports it.
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = address;
}
