//! Compiles `.proto` files into descriptors for tests to inspect.

use protox::prost_reflect::prost_types::FileDescriptorSet;

/// Compiles `file` and its imports, searching `proto/` and `tests/protocols/fuzz/`.
pub(crate) fn compile(file: &str) -> FileDescriptorSet {
    let protos = concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto");
    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/protocols/fuzz");
    protox::compile([file], [protos, tests]).unwrap()
}
