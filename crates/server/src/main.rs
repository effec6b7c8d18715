//! The binary `larder`.

/// The store computes an entry's cost from jemalloc's size classes, so with this allocator memory use matches the
/// configured capacity.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The allocator's options. The variable `MALLOC_CONF` overrides them.
///
/// Each thread allocates from its own arena, and an arena reuses only the pages that were freed in it. Large values
/// therefore share one arena, or memory use would grow with the number of workers. They also get no extra page each,
/// which the store would not count. A background thread returns freed pages to the system even if the node is idle.
/// It does so soon, because compression frees pages of one size while others are needed.
///
/// Threads keep no cache for the sizes that both plain and compressed values have. It would give each compressed value
/// the place of a plain one that was just freed, and a third of the memory would stay in pages that are mostly empty.
///
/// jemalloc ignores a threshold below four pages, and a build for Arm has pages of 64 KiB.
#[cfg(all(feature = "jemalloc", target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "jemalloc looks for a pointer to a C string under this name")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 146] = if cfg!(target_arch = "aarch64") {
    b"oversize_threshold:0x40000,cache_oblivious:false,background_thread:true,max_background_threads:1,\
      tcache_ncached_max:320-1024:0,dirty_decay_ms:100\0"
} else {
    b"oversize_threshold:0x10000,cache_oblivious:false,background_thread:true,max_background_threads:1,\
      tcache_ncached_max:320-1024:0,dirty_decay_ms:100\0"
};

fn main() -> std::process::ExitCode {
    larder_server::cli::main()
}
