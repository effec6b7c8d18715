//! Loads keys from any origin.

use larder_core::{Found, Key, LoadError, Loaded, Loader, testing::loader::request};

pub(crate) async fn load(origin: &impl Loader, key: impl AsRef<[u8]>) -> Result<Loaded, LoadError> {
    origin.load(request(&Key::copy_from(key.as_ref()).unwrap())).await
}

pub(crate) async fn load_many(origin: &impl Loader, keys: &[&str]) -> Vec<Found> {
    let requests = keys.iter().map(|key| request(&Key::copy_from(key.as_bytes()).unwrap())).collect();
    origin.load_many(requests).await.unwrap().into_iter().map(|result| result.unwrap().found).collect()
}
