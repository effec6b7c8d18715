//! How the library of version 0.1.1 identified an origin in a snapshot.

use larder_core::Loader;

pub(crate) fn origin_identity(loader: &dyn Loader) -> Vec<u8> {
    format!("loader {}", loader.address().unwrap_or_default()).into_bytes()
}
