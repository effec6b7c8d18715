//! Tests the directory origin on a real file system.

use std::{
    fs,
    os::unix::{
        fs::{PermissionsExt, symlink},
        net::UnixListener,
    },
    path::{Path, PathBuf},
};

use larder_core::{
    Error, Found, Key, Loaded, Loader, Store, UpdateError, loader_contract, store_contract,
    testing::{
        loader::{VALUE_LEN_MAX, request},
        store::{delete, put, version},
    },
};
use larder_origin::DirectoryOrigin;
use rustix::fs::{CWD, FileType, Mode, mknodat};

use crate::{
    behind_contract::behind_contract,
    files::FileFixture,
    loads::{key, load},
};

type Directory = FileFixture<DirectoryOrigin>;

fn directory() -> Directory {
    FileFixture::new(|root| DirectoryOrigin::open(root).unwrap(), |part| !part.contains(&0) && part.len() <= 255)
}

impl Directory {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn found(&self, key: impl AsRef<[u8]>) -> Found {
        load(&self.origin, key).await.unwrap().found
    }
}

loader_contract!(contract, directory());
store_contract!(writes, directory());
behind_contract!(behind_writes, directory());

#[tokio::test]
async fn put_keeps_the_mode_and_owner_of_the_file_that_it_replaces() {
    directory().assert_put_keeps_mode_and_owner().await;
}

#[tokio::test]
async fn slash_in_a_key_selects_a_subdirectory() {
    let directory = directory();
    fs::create_dir_all(directory.path("de/.hidden")).unwrap();
    fs::write(directory.path("de/.hidden/home"), "hi").unwrap();
    assert_eq!(directory.found("de/.hidden/home").await, Found::Value("hi".into()));
    for key in [
        "de",
        "de/",
        "de/.hidden",
        "de/home",
        "/de/.hidden/home",
        "de//.hidden/home",
        "de/./.hidden/home",
        "de/.hidden/../.hidden/home",
        "de/.hidden/home/",
        "de/.hidden/home/x",
    ] {
        assert_eq!(directory.found(key).await, Found::Nothing, "{key}");
    }
}

#[tokio::test]
async fn loads_cannot_escape_the_directory() {
    let parent = tempfile::tempdir().unwrap();
    let root = parent.path().join("folder");
    fs::create_dir_all(root.join("sub")).unwrap();
    let outside = parent.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "secret").unwrap();
    for (link, to) in [
        ("relative", Path::new("../outside/file")),
        ("absolute", &outside.join("file")),
        ("folder", Path::new("../outside")),
        ("sub/up", Path::new("../..")),
        ("root", Path::new("/")),
    ] {
        symlink(to, root.join(link)).unwrap();
    }
    let origin = DirectoryOrigin::open(&root).unwrap();
    let absolute = outside.join("file");
    let from_root = format!("root{}", absolute.display());
    for key in [
        "../outside/file",
        "sub/../../outside/file",
        "relative",
        "absolute",
        "folder/file",
        "sub/up/outside/file",
        &from_root,
        absolute.to_str().unwrap(),
        "root/etc/passwd",
        "/etc/passwd",
        "..\0/outside/file",
    ] {
        assert_eq!(load(&origin, key).await.unwrap(), Loaded::nothing(), "{key}");
    }
}

#[tokio::test]
async fn symlink_within_the_directory_is_followed() {
    let directory = directory();
    fs::create_dir(directory.path("releases")).unwrap();
    fs::write(directory.path("releases/2"), "two").unwrap();
    symlink("releases/2", directory.path("current")).unwrap();
    symlink("../releases", directory.path("releases/again")).unwrap();
    assert_eq!(directory.found("current").await, Found::Value("two".into()));
    assert_eq!(directory.found("releases/again/2").await, Found::Value("two".into()));
}

/// Writes must resolve symlinks the same way as loads.
#[tokio::test]
async fn writes_and_deletes_follow_internal_symlinks() {
    let directory = directory();
    fs::create_dir_all(directory.path("releases/2")).unwrap();
    fs::create_dir(directory.path("sites")).unwrap();
    symlink("../releases/2", directory.path("sites/current")).unwrap();
    symlink("sites/current", directory.path("live")).unwrap();
    for (name, key) in [("page", "sites/current/page"), ("new/page", "sites/current/new/page"), ("page", "live/page")] {
        let file = directory.path("releases/2").join(name);
        directory.origin.update(put(&self::key(key), "value", 1)).await.unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"value", "{key}");
        assert_eq!(directory.found(key).await, Found::Value("value".into()));
        directory.origin.update(delete(&self::key(key), 2)).await.unwrap();
        assert!(!file.exists(), "{key}");
        assert_eq!(directory.found(key).await, Found::Nothing);
    }
}

#[tokio::test]
async fn dangling_or_looping_symlink_is_not_found() {
    let directory = directory();
    symlink("missing", directory.path("dangling")).unwrap();
    symlink("loop-b", directory.path("loop-a")).unwrap();
    symlink("loop-a", directory.path("loop-b")).unwrap();
    assert_eq!(directory.found("dangling").await, Found::Nothing);
    assert_eq!(directory.found("loop-a").await, Found::Nothing);
}

#[tokio::test]
async fn special_files_are_not_found_and_do_not_block() {
    let directory = directory();
    mknodat(CWD, directory.path("fifo"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    symlink("fifo", directory.path("link")).unwrap();
    let _socket = UnixListener::bind(directory.path("socket")).unwrap();
    fs::create_dir(directory.path("folder")).unwrap();
    // An endless device like /dev/zero. Only root can create it.
    let _ = mknodat(CWD, directory.path("zero"), FileType::CharacterDevice, Mode::RUSR, rustix::fs::makedev(1, 5));
    for key in ["fifo", "link", "socket", "folder", "zero"] {
        assert_eq!(directory.found(key).await, Found::Nothing, "{key}");
    }
}

#[tokio::test]
async fn overlong_name_is_not_found() {
    let directory = directory();
    fs::write(directory.path(&"n".repeat(255)), "longest").unwrap();
    assert_eq!(directory.found("n".repeat(255)).await, Found::Value("longest".into()));
    assert_eq!(directory.found("n".repeat(256)).await, Found::Nothing);
    assert_eq!(directory.found("n/".repeat(511) + "n").await, Found::Nothing);
}

#[tokio::test]
async fn a_file_over_the_limit_is_refused_before_it_is_read() {
    let directory = directory();
    // A sparse file, far too large to fit in memory.
    fs::File::create(directory.path("huge")).unwrap().set_len(1 << 40).unwrap();
    let error = load(&directory.origin, "huge").await.unwrap_err();
    assert!(error.downcast_ref::<Error>().unwrap().is_too_large(), "{error}");
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn file_of_unknown_size_is_read_up_to_the_limit() {
    // Files in procfs have contents but report a size of 0.
    let origin = DirectoryOrigin::open("/proc/self").unwrap();
    let expected = fs::read("/proc/self/cmdline").unwrap();
    assert_eq!(load(&origin, "cmdline").await.unwrap().found, Found::Value(expected.clone().into()));

    let mut request = request(&Key::new("cmdline").unwrap());
    request.value_len_max = expected.len() - 1;
    let error = origin.load(request).await.unwrap_err();
    assert!(error.downcast_ref::<Error>().unwrap().is_too_large(), "{error}");
}

#[tokio::test]
async fn unreadable_file_is_an_error() {
    let directory = directory();
    let path = directory.path("closed");
    fs::write(&path, "x").unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o0)).unwrap();
    // Root may read everything. This takes that right from the test's thread and from those that it starts.
    #[cfg(target_os = "linux")]
    {
        use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};
        set_capabilities(None, CapabilitySets { effective: CapabilitySet::empty(), ..capabilities(None).unwrap() })
            .unwrap();
    }
    let error = load(&directory.origin, "closed").await.unwrap_err().to_string();
    assert!(error.contains("can't be read") && !error.contains("closed"), "{error}");
}

#[tokio::test]
async fn directory_can_be_replaced_and_a_missing_one_is_an_error() {
    let parent = tempfile::tempdir().unwrap();
    let root = parent.path().join("folder");
    for name in ["one", "two"] {
        fs::create_dir(parent.path().join(name)).unwrap();
        fs::write(parent.path().join(name).join("file"), name).unwrap();
    }
    symlink("one", &root).unwrap();
    let origin = DirectoryOrigin::open(&root).unwrap();
    assert_eq!(load(&origin, "file").await.unwrap(), Loaded::value("one"));
    fs::remove_file(&root).unwrap();
    let error = load(&origin, "file").await.unwrap_err().to_string();
    assert!(error.contains("directory can't be opened"), "{error}");
    symlink("two", &root).unwrap();
    assert_eq!(load(&origin, "file").await.unwrap(), Loaded::value("two"));
}

#[test]
fn open_fails_if_the_path_is_not_a_directory() {
    let directory = directory();
    fs::write(directory.path("file"), "x").unwrap();
    for name in ["file", "missing"] {
        let error = DirectoryOrigin::open(directory.path(name)).unwrap_err();
        assert_eq!(error.setting(), "path");
        assert!(error.message().contains(name), "{error}");
    }
}

#[tokio::test]
async fn concurrent_loads_all_succeed() {
    let directory = directory();
    fs::write(directory.path("file"), vec![b'x'; VALUE_LEN_MAX]).unwrap();
    let loads = (0..500).map(|_| directory.found("file"));
    for found in futures_util::future::join_all(loads).await {
        assert!(matches!(found, Found::Value(value) if value.len() == VALUE_LEN_MAX));
    }
}

fn expect_refused(result: Result<(), UpdateError>) -> String {
    let Err(UpdateError::Refused(error)) = result else { panic!("{result:?}") };
    error.to_string()
}

fn expect_unreached(result: Result<(), UpdateError>) -> String {
    let Err(UpdateError::Unreached(error)) = result else { panic!("{result:?}") };
    error.to_string()
}

/// Recursively lists the names of all entries, including hidden ones.
fn list_names(root: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(root).unwrap() {
        let path = entry.unwrap().path();
        names.push(path.file_name().unwrap().to_str().unwrap().to_owned());
        if path.is_dir() && !path.is_symlink() {
            names.extend(self::list_names(&path));
        }
    }
    names.sort();
    names
}

#[tokio::test]
async fn writes_create_subdirectories_and_leave_no_temporary_files() {
    let directory = directory();
    for (name, sequence) in [("de/x/home", 1), ("de/x/away", 2), ("de/home", 3), ("de/x/home", 4)] {
        directory.origin.update(put(&key(name), name, sequence)).await.unwrap();
        assert_eq!(fs::read(directory.path(name)).unwrap(), name.as_bytes());
    }
    directory.origin.update(delete(&key("de/x/away"), 5)).await.unwrap();
    directory.origin.update(delete(&key("fr/x/away"), 5)).await.unwrap();
    assert_eq!(list_names(directory.dir.path()), ["de", "home", "home", "x"]);
}

#[tokio::test]
async fn put_with_an_invalid_file_name_is_refused() {
    let directory = directory();
    fs::create_dir(directory.path("folder")).unwrap();
    fs::write(directory.path("file"), "value").unwrap();
    let long = "n".repeat(256);
    for name in ["..", "../outside", "a//b", "/a", "a/", "a/./b", "nul\0", "folder", "file/x", &long, ".larder-tmp-x"] {
        expect_refused(directory.origin.update(put(&key(name), "v", 1)).await);
        directory.origin.update(delete(&key(name), 2)).await.unwrap();
        assert_eq!(directory.found(name).await, Found::Nothing, "{name}");
    }
    assert_eq!(list_names(directory.dir.path()), ["file", "folder"]);
    assert_eq!(directory.found("file").await, Found::Value("value".into()));
}

#[tokio::test]
async fn writes_cannot_escape_the_directory() {
    let parent = tempfile::tempdir().unwrap();
    let (root, outside) = (parent.path().join("folder"), parent.path().join("outside"));
    fs::create_dir(&root).unwrap();
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "as it was").unwrap();
    symlink("../outside", root.join("out")).unwrap();
    symlink(&outside, root.join("absolute")).unwrap();
    symlink("../outside/file", root.join("link")).unwrap();
    let origin = DirectoryOrigin::open(&root).unwrap();
    for name in ["out/file", "absolute/file", "out/new"] {
        expect_refused(origin.update(put(&key(name), "v", 1)).await);
        // There is nothing inside to delete.
        let _result = origin.update(delete(&key(name), 2)).await;
    }
    // The put replaces the symlink, not its target.
    origin.update(put(&key("link"), "inside", 3)).await.unwrap();
    assert_eq!(load(&origin, "link").await.unwrap(), Loaded::value("inside"));
    assert_eq!(fs::read(outside.join("file")).unwrap(), b"as it was");
    assert_eq!(list_names(&outside), ["file"]);
}

#[tokio::test]
async fn temporary_files_are_not_accessible_as_keys() {
    let directory = directory();
    // Simulate files left by a process that was killed during this same write.
    let names = [0, 1].map(|number| format!(".larder-tmp-{}-{number}", version(1)));
    for name in &names {
        fs::write(directory.path(name), "half").unwrap();
        assert_eq!(directory.found(name).await, Found::Nothing);
    }
    directory.origin.update(put(&key("k"), "whole", 1)).await.unwrap();
    assert_eq!(directory.found("k").await, Found::Value("whole".into()));
    for name in &names {
        directory.origin.update(delete(&key(name), 2)).await.unwrap();
        assert_eq!(fs::read(directory.path(name)).unwrap(), b"half");
    }
}

#[tokio::test]
async fn readers_never_see_a_partial_write() {
    let directory = directory();
    let value = |byte: u8| vec![byte; VALUE_LEN_MAX];
    directory.origin.update(put(&key("k"), value(0), 1)).await.unwrap();
    let writes = async {
        for sequence in 1..20_u8 {
            directory.origin.update(put(&key("k"), value(sequence), sequence.into())).await.unwrap();
        }
    };
    let reads = async {
        loop {
            let Found::Value(value) = directory.found("k").await else { panic!("expected a value") };
            assert!(value.len() == VALUE_LEN_MAX && value.iter().all(|byte| *byte == value[0]));
        }
    };
    tokio::select! {
        () = writes => {}
        () = reads => {}
    }
}

#[tokio::test]
#[ignore = "needs mount"]
async fn write_to_a_full_disk_is_retryable_and_keeps_the_old_value() {
    let directory = directory();
    let disk = directory.path("disk");
    fs::create_dir(&disk).unwrap();
    rustix::mount::mount("larder", &disk, "tmpfs", rustix::mount::MountFlags::empty(), Some(c"size=64k")).unwrap();
    directory.origin.update(put(&key("disk/k"), "small", 1)).await.unwrap();
    let result = directory.origin.update(put(&key("disk/k"), vec![0; VALUE_LEN_MAX], 2)).await;
    let (found, names) = (directory.found("disk/k").await, list_names(&disk));
    rustix::mount::unmount(&disk, rustix::mount::UnmountFlags::DETACH).unwrap();
    let message = expect_unreached(result);
    assert!(message.contains("No space left"), "{message}");
    assert_eq!(found, Found::Value("small".into()));
    assert_eq!(names, ["k"]);
}

#[tokio::test]
async fn write_to_a_missing_directory_is_retryable() {
    let directory = directory();
    let origin = DirectoryOrigin::open(directory.dir.path()).unwrap();
    fs::remove_dir(directory.dir.path()).unwrap();
    let message = expect_unreached(origin.update(put(&key("k"), "v", 1)).await);
    assert!(message.contains("directory can't be opened"), "{message}");
    fs::create_dir(directory.dir.path()).unwrap();
}
