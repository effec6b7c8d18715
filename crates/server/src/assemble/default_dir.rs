//! [`DefaultDirs`]: where the nodes of one configuration file keep their files if they have no `node.data_dir`.
//!
//! This module only names and creates the directories. `data_dir.rs` decides which one a run uses.

use std::{
    env,
    fs::{self, File, Permissions, TryLockError},
    io,
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, PermissionsExt, symlink},
    },
    path::{self, Path, PathBuf},
};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use larder_net::private_files;
use rustix::process::geteuid;

use crate::config::{PeerProtocol, Settings};

const LOCK_FILE_NAME: &str = "lock";

/// How many bytes of a path's hash name its folder.
const HASH_LEN: usize = 12;

/// The folder of a configuration file, which has a directory for each of its nodes.
pub(crate) struct DefaultDirs {
    /// The folder for the file's path as it was given.
    given: PathBuf,
    /// The folder for the path without the symbolic links among its directories.
    resolved: PathBuf,
}

impl DefaultDirs {
    /// Fails if the user has no place for state.
    pub(crate) fn of(config: &Settings) -> io::Result<Self> {
        let home = config.state_home.as_ref().ok_or_else(|| io::Error::other("this user has no home directory"))?;
        let root = home.join("larder");
        let Some(file) = &config.file else {
            let folder = root.join("no-config");
            return Ok(Self { given: folder.clone(), resolved: folder });
        };
        // The file itself is not resolved. In a ConfigMap, it is a link whose target changes with each update.
        let parent = private_files::parent_directory(file).canonicalize()?;
        let resolved = parent.join(file.file_name().unwrap_or_default());
        let given = path::absolute(as_typed(file, env::var_os("PWD").map(PathBuf::from)))?;
        Ok(Self { given: root.join(folder_name(&given)), resolved: root.join(folder_name(&resolved)) })
    }

    /// Returns the folder, which may not exist yet.
    pub(crate) fn folder(&self) -> &Path {
        if self.given.is_dir() { &self.given } else { &self.resolved }
    }

    /// Creates the folder, and binds the given path to it. A deploy may point a link such as `current` to another
    /// directory, and the node must still find its files.
    pub(super) fn create(&self) -> io::Result<()> {
        if self.given.is_dir() {
            return Ok(());
        }
        if self.given.is_symlink() {
            fs::remove_file(&self.given)?;
        }
        private_files::create_directory(&self.resolved)?;
        match symlink(self.resolved.file_name().unwrap_or_default(), &self.given) {
            // The two paths are the same, or another node of this file was faster.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            linked => linked.and_then(|()| private_files::sync_directory(private_files::parent_directory(&self.given))),
        }
    }

    /// Returns the node's directory, or `None` if nothing tells the node from others in its next run.
    pub(super) fn of_node(&self, config: &Settings) -> Option<PathBuf> {
        let named = config.node.name.as_ref().map(|name| self.folder().join(format!("node-{name}")));
        named.or_else(|| self.of_unnamed_node(config))
    }

    /// Returns the directory that the node has without `node.name`. The default name has a port and the host's name,
    /// but the latter changes with each new container and with a laptop's network.
    pub(super) fn of_unnamed_node(&self, config: &Settings) -> Option<PathBuf> {
        let Settings { node, redis, proxy, .. } = config;
        let peer = (node.transport == PeerProtocol::Grpc).then_some(node.peer);
        let listeners = [peer, Some(node.listen), Some(node.admin), redis.listen, redis.cluster_listen, proxy.listen];
        let port = listeners.into_iter().flatten().map(|address| address.port()).find(|port| *port != 0)?;
        Some(self.folder().join(format!("port-{port}")))
    }

    /// Returns the directories, of any configuration file, that no running node has locked.
    pub(super) fn of_stopped_nodes(&self) -> io::Result<Vec<PathBuf>> {
        let is_running = |dir: &Path| {
            let lock = File::open(dir.join(LOCK_FILE_NAME));
            lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
        };
        let mut dirs = Vec::new();
        for folder in subdirectories(private_files::parent_directory(&self.resolved))? {
            dirs.extend(subdirectories(&folder)?.into_iter().filter(|dir| !is_running(dir)));
        }
        Ok(dirs)
    }
}

/// Leaves links out, because they lead to other entries of the same directory.
fn subdirectories(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.is_dir() && !path.is_symlink());
    Ok(paths)
}

/// Puts a relative path below the working directory as the shell names it. The kernel's name has no links left.
fn as_typed(file: &Path, shell_dir: Option<PathBuf>) -> PathBuf {
    let is_current = |dir: &PathBuf| dir.canonicalize().ok() == env::current_dir().ok();
    shell_dir.filter(is_current).unwrap_or_default().join(file)
}

fn folder_name(file: &Path) -> String {
    let hash = digest(&SHA256, file.as_os_str().as_bytes());
    format!("config-{}", HEXLOWER.encode(&hash.as_ref()[..HASH_LEN]))
}

/// Makes `dir` a private directory of this user, and opens the file whose lock reserves it.
pub(super) fn open_lock_file(dir: &Path) -> io::Result<File> {
    private_files::create_directory(dir)?;
    if dir.metadata()?.uid() != geteuid().as_raw() {
        return Err(io::Error::other("it belongs to another user"));
    }
    fs::set_permissions(dir, Permissions::from_mode(0o700))?;
    private_files::open(&dir.join(LOCK_FILE_NAME), File::options().write(true).create(true).truncate(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates the folder of `file` in `home`, and returns where it really is.
    fn folder_of(home: &Path, file: &str) -> PathBuf {
        let mut config = Settings::parse("", &[]).unwrap();
        config.state_home = Some(home.join("state"));
        config.file = Some(home.join(file));
        let dirs = DefaultDirs::of(&config).unwrap();
        dirs.create().unwrap();
        dirs.folder().canonicalize().unwrap()
    }

    fn point(home: &Path, link: &str, target: &str) {
        symlink(target, home.join("new")).unwrap();
        fs::rename(home.join("new"), home.join(link)).unwrap();
    }

    #[test]
    fn file_keeps_its_folder_under_other_spellings_and_when_links_are_swapped() {
        let home = tempfile::tempdir().unwrap();
        let home = home.path();
        for release in ["v1", "v2"] {
            fs::create_dir(home.join(release)).unwrap();
            fs::write(home.join(release).join("a.toml"), "").unwrap();
        }
        point(home, "current", "v1");
        point(home, "mounted.toml", "v1/a.toml");
        let first = folder_of(home, "v1/a.toml");
        let mounted = folder_of(home, "mounted.toml");
        for spelling in ["v2/../v1/./a.toml", "current/a.toml"] {
            assert_eq!(folder_of(home, spelling), first, "{spelling}");
        }
        for other in ["v1/b.toml", "v2/a.toml"] {
            assert_ne!(folder_of(home, other), first, "{other}");
        }
        point(home, "current", "v2");
        point(home, "mounted.toml", "v2/a.toml");
        assert_eq!(folder_of(home, "current/a.toml"), first);
        assert_eq!(folder_of(home, "v1/../mounted.toml"), mounted);
        fs::remove_dir(first).unwrap();
        assert_eq!(folder_of(home, "current/a.toml"), folder_of(home, "v2/a.toml"));
    }

    #[test]
    fn relative_path_keeps_the_link_by_which_the_shell_has_entered_the_directory() {
        let home = tempfile::tempdir().unwrap();
        let (current, file) = (home.path().join("current"), Path::new("a.toml"));
        symlink(env::current_dir().unwrap(), &current).unwrap();
        assert_eq!(as_typed(file, Some(current.clone())), current.join(file));
        assert_eq!(as_typed(file, Some(home.path().to_owned())), file);
    }

    #[test]
    fn node_is_known_by_its_name_or_else_by_its_first_fixed_port() {
        let dirs = DefaultDirs { given: "s".into(), resolved: "s".into() };
        let free = "[node]\nlisten = '127.0.0.1:0'\npeer = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\n";
        for (text, expected) in [
            ("", Some("s/port-5274")),
            ("redis.listen = '127.0.0.1:6379'", Some("s/port-5274")),
            ("node.name = 'a'", Some("s/node-a")),
            ("node.transport = 'http'", Some("s/port-5273")),
            (&format!("{free}[redis]\nlisten = '127.0.0.1:6379'"), Some("s/port-6379")),
            (free, None),
        ] {
            assert_eq!(dirs.of_node(&Settings::parse(text, &[]).unwrap()), expected.map(PathBuf::from), "{text}");
        }
    }
}
