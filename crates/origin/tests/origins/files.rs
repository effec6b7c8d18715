//! A fixture for the loader and store contract suites, for origins that store values as files in a directory.

use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt, path::Path};

use larder_core::{
    Key, Loader, Store,
    testing::{loader, store},
};
use tempfile::TempDir;

pub(crate) struct FileFixture<O> {
    pub(crate) origin: O,
    pub(crate) dir: TempDir,
    /// Returns whether the origin accepts the given path component.
    is_valid_component: fn(&[u8]) -> bool,
}

impl<O> FileFixture<O> {
    pub(crate) fn new(open: impl FnOnce(&Path) -> O, is_valid_component: fn(&[u8]) -> bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { origin: open(dir.path()), dir, is_valid_component }
    }
}

impl<O: Loader> loader::LoaderFixture for FileFixture<O> {
    fn loader(&self) -> &dyn Loader {
        &self.origin
    }

    fn put(&self, key: &Key, value: &[u8]) -> bool {
        let name = key.as_bytes();
        if !name
            .split(|&byte| byte == b'/')
            .all(|part| !matches!(part, b"" | b"." | b"..") && (self.is_valid_component)(part))
        {
            return false;
        }
        let path = self.dir.path().join(OsStr::from_bytes(name));
        fs::create_dir_all(path.parent().unwrap()).is_ok() && fs::write(path, value).is_ok()
    }
}

impl<O: Loader + Store> store::StoreFixture for FileFixture<O> {
    fn store(&self) -> &dyn Store {
        &self.origin
    }

    fn loader(&self) -> &dyn Loader {
        &self.origin
    }

    /// Makes writes fail by creating a directory at the key's path, unless the path already exists.
    fn reject(&self, key: &Key) -> bool {
        let path = self.dir.path().join(OsStr::from_bytes(key.as_bytes()));
        !path.exists() && fs::create_dir(path).is_ok()
    }
}
