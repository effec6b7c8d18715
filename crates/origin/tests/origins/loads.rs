//! Loads keys from any origin.

use larder_core::{Found, Key, LoadError, Loaded, Loader, testing::loader::request};

pub(crate) fn key(name: impl AsRef<[u8]>) -> Key {
    Key::copy_from(name.as_ref()).unwrap()
}

pub(crate) async fn load(origin: &impl Loader, name: impl AsRef<[u8]>) -> Result<Loaded, LoadError> {
    origin.load(request(&key(name))).await
}

pub(crate) async fn load_many(origin: &impl Loader, keys: &[&str]) -> Vec<Found> {
    let requests = keys.iter().map(|name| request(&key(name))).collect();
    origin.load_many(requests).await.unwrap().into_iter().map(|result| result.unwrap().found).collect()
}
