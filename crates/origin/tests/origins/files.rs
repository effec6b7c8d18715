//! A fixture for the loader and store contract suites, for origins that store values as files in a directory.

use std::{
    ffi::OsStr,
    fs::{self, Permissions},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, PermissionsExt, chown, symlink},
    },
    path::Path,
};

use larder_core::{
    Key, Loader, Store,
    testing::{loader, store},
};
use rustix::process::geteuid;
use tempfile::TempDir;

use crate::loads::key;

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

impl<O: Store> FileFixture<O> {
    pub(crate) async fn assert_put_keeps_mode_and_owner(&self) {
        let path = self.dir.path().join("sub/file");
        let link = self.dir.path().join("link");
        let replace = async |name: &str| {
            self.origin.update(store::put(&key(name), "new", 1)).await.unwrap();
            let path = self.dir.path().join(name);
            assert_eq!(fs::read(&path).unwrap(), b"new");
            let metadata = fs::symlink_metadata(path).unwrap();
            (metadata.mode() & 0o7777, metadata.uid(), metadata.gid())
        };
        let (new_mode, mut user, mut group) = replace("sub/file").await;
        fs::write(self.dir.path().join("control"), "").unwrap();
        assert_eq!(new_mode, fs::metadata(self.dir.path().join("control")).unwrap().mode() & 0o7777);
        if geteuid().is_root() {
            (user, group) = (1_234, 5_678);
        }
        for (before, after) in [(0o600, 0o600), (0o640, 0o640), (0o666, 0o666), (0o400, 0o400), (0o6755, 0o755)] {
            fs::remove_file(&path).unwrap();
            fs::write(&path, "old").unwrap();
            chown(&path, Some(user), Some(group)).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(before)).unwrap();
            symlink("sub/file", &link).unwrap();
            assert_eq!(replace("link").await, (after, user, group), "a link to {before:o}");
            assert_eq!(replace("sub/file").await, (after, user, group), "{before:o}");
            fs::remove_file(&link).unwrap();
        }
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
