//! The binary `larder`.

/// The store computes an entry's cost from jemalloc's size classes, so with this allocator memory use matches the
/// configured capacity.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    larder_server::cli::main()
}
