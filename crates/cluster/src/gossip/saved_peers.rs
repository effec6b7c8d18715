//! [`SavedPeers`]: where the other members gossip, in a small file, so that a node finds them again after a restart though it has no seeds.
//!
//! The first node of a cluster has nobody to join. Started again while the others go on, it would be a cluster of its own until they tell it
//! of themselves, and what is written there meanwhile is lost.
//!
//! The file has a first line, [`FORMAT`], and then one address a line. It is a help and no more: one that is missing, or can't be read or
//! written, keeps no node from its work.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
};

/// The file's name in the node's folder.
const FILE: &str = "gossip-members";

/// Its first line. Another format will have another.
const FORMAT: &str = "larder gossip 1";

/// The most addresses that are kept: as many as are asked at once. One that answers is enough.
const SAVED_PEERS_MAX: usize = super::SEED_FANOUT_MAX;

/// The longest file that is read: an address has 60 bytes at most.
const LEN_MAX: u64 = 4_096;

/// Where the other members gossip, as far as this node has heard.
pub(super) struct SavedPeers {
    path: PathBuf,
    addresses: Vec<SocketAddr>,
}

impl SavedPeers {
    /// What an earlier run of the node left in this folder.
    pub(super) fn read(directory: &Path) -> Self {
        let path = directory.join(FILE);
        let addresses = match read(&path) {
            Ok(addresses) => addresses,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "the members of before are not known: this node relies on its seeds");
                Vec::new()
            }
        };
        Self { path, addresses }
    }

    /// As seeds are written.
    pub(super) fn seeds(&self) -> impl Iterator<Item = String> {
        self.addresses.iter().map(SocketAddr::to_string)
    }

    /// Takes down where members gossip, silent ones too, and where those did that have left. Whether there is something new to
    /// [write](Self::write).
    pub(super) fn update(&mut self, mut members: Vec<SocketAddr>, left: &[SocketAddr]) -> bool {
        if members.is_empty() {
            // Who is cut off from all others forgets them in the end. They are there all the same, unless they said that they go.
            members = self.addresses.iter().filter(|address| !left.contains(address)).copied().collect();
        }
        members.sort_unstable();
        members.dedup();
        members.truncate(SAVED_PEERS_MAX);
        let has_changed = members != self.addresses;
        self.addresses = members;
        has_changed
    }

    /// Puts what is known in the place of the old file, in one step: after a crash there is the one or the other.
    pub(super) fn write(&self) {
        if let Err(error) = write(&self.path, &self.addresses) {
            let path = self.path.display();
            tracing::warn!(%path, %error, "the members can't be kept for the next start, which then relies on seeds");
        }
    }
}

fn read(path: &Path) -> io::Result<Vec<SocketAddr>> {
    // Anything else may never end, or never begin.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is no file"));
    }
    let mut text = String::new();
    File::open(path)?.take(LEN_MAX).read_to_string(&mut text)?;
    let mut lines = text.lines();
    if lines.next() != Some(FORMAT) {
        return Err(io::Error::other(format!("its first line is not {FORMAT:?}")));
    }
    Ok(lines.filter_map(|line| line.parse().ok()).take(SAVED_PEERS_MAX).collect())
}

fn write(path: &Path, addresses: &[SocketAddr]) -> io::Result<()> {
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(directory)?;
    let temp_path = path.with_extension("new");
    let mut file = File::create(&temp_path)?;
    writeln!(file, "{FORMAT}")?;
    for address in addresses {
        writeln!(file, "{address}")?;
    }
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn localhost(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn saved_addresses_survive_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let inner = directory.path().join("made/when/needed");
        let mut saved = SavedPeers::read(&inner);
        assert_eq!(saved.seeds().count(), 0);
        let ipv6: SocketAddr = "[fe80::1%3]:65535".parse().unwrap();
        assert!(saved.update(vec![ipv6, localhost(2), localhost(1), localhost(2)], &[]));
        saved.write();
        assert!(!saved.update(vec![localhost(1), ipv6, localhost(2)], &[]), "that is no news");
        assert_eq!(SavedPeers::read(&inner).addresses, saved.addresses);
        assert_eq!(saved.seeds().next().as_deref(), Some("127.0.0.1:1"));
        let text = fs::read_to_string(inner.join(FILE)).unwrap();
        assert_eq!(text, "larder gossip 1\n127.0.0.1:1\n127.0.0.1:2\n[fe80::1%3]:65535\n");
    }

    #[test]
    fn departed_peers_are_removed_but_unresponsive_ones_are_kept() {
        let mut saved = SavedPeers { path: PathBuf::new(), addresses: vec![localhost(1), localhost(2)] };
        assert!(!saved.update(Vec::new(), &[]), "this node was cut off for long, or has just started");
        assert!(saved.update(Vec::new(), &[localhost(1)]));
        assert_eq!(saved.addresses, [localhost(2)]);
        assert!(saved.update(vec![localhost(3)], &[localhost(3)]), "it left and came back");
        assert_eq!(saved.addresses, [localhost(3)]);
        assert!(saved.update((0..100).map(localhost).collect(), &[]));
        assert_eq!(saved.addresses.len(), SAVED_PEERS_MAX);
    }

    #[test]
    fn invalid_file_is_treated_as_missing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE);
        for wrong in [&b""[..], b"127.0.0.1:1\n", b"larder gossip 2\n127.0.0.1:1\n", b"larder gossip 1\n\xff\n"] {
            fs::write(&path, wrong).unwrap();
            assert_eq!(SavedPeers::read(directory.path()).addresses, []);
        }
        fs::write(&path, "larder gossip 1\nnonsense\n127.0.0.1:1\n127.0.0.1:").unwrap();
        assert_eq!(SavedPeers::read(directory.path()).addresses, [localhost(1)], "the lines that are good count");
        fs::write(&path, format!("{FORMAT}\n{}", "127.0.0.1:1\n".repeat(100_000))).unwrap();
        assert_eq!(SavedPeers::read(directory.path()).addresses.len(), SAVED_PEERS_MAX);
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        let mut saved = SavedPeers::read(directory.path());
        assert!(saved.update(vec![localhost(1)], &[]));
        saved.write();
        assert_eq!(saved.addresses, [localhost(1)], "it goes on without");
    }
}
