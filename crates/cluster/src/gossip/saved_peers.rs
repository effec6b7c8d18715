//! Saves the peers' gossip addresses to a file, so that a node without seeds can rejoin after a restart.
//!
//! The first node of a cluster has no seeds. Without this file, it would restart as a separate cluster until a peer
//! contacted it, and writes made in the meantime would be lost.
//!
//! The file holds the header line [`FORMAT`], then one address per line. It is best effort: the node works even if the
//! file is missing, unreadable or unwritable.

use std::{
    fs::{self, File},
    io::{self, Read},
    net::SocketAddr,
    path::{Path, PathBuf},
};

use larder_net::private_files;

/// The file name within the node's data directory.
const FILE: &str = "gossip-members";

/// The first line of the file, which identifies the format version.
const FORMAT: &str = "larder gossip 1";

/// The maximum number of saved addresses. Matches the seed fan-out; one reachable peer is enough to rejoin.
const SAVED_PEERS_MAX: usize = super::seeds::SEED_FANOUT_MAX;

/// The maximum number of bytes to read from the file. An address takes at most 60 bytes.
const LEN_MAX: u64 = 4_096;

/// The last known gossip addresses of this node's peers.
pub(super) struct SavedPeers {
    path: PathBuf,
    addresses: Vec<SocketAddr>,
}

impl SavedPeers {
    /// Loads the addresses that a previous incarnation saved in this directory.
    pub(super) fn read(directory: &Path) -> Self {
        let path = directory.join(FILE);
        let addresses = match read(&path) {
            Ok(addresses) => addresses,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "can't read the saved peer addresses; using only the configured seeds");
                Vec::new()
            }
        };
        Self { path, addresses }
    }

    /// Returns the addresses in seed format (`host:port`).
    pub(super) fn seeds(&self) -> impl Iterator<Item = String> {
        self.addresses.iter().map(SocketAddr::to_string)
    }

    /// Updates the addresses from `members` (including unresponsive ones) and the peers that `left`. Returns whether
    /// there is a change to [write](Self::write).
    pub(super) fn update(&mut self, mut members: Vec<SocketAddr>, left: &[SocketAddr]) -> bool {
        if members.is_empty() {
            // An isolated node eventually forgets all its peers. Keep their addresses unless they announced that they
            // left.
            members = self.addresses.iter().filter(|address| !left.contains(address)).copied().collect();
        }
        members.sort_unstable();
        members.dedup();
        members.truncate(SAVED_PEERS_MAX);
        let has_changed = members != self.addresses;
        self.addresses = members;
        has_changed
    }

    /// Replaces the file atomically, so a crash leaves either the old or the new version.
    pub(super) fn write(&self) {
        if let Err(error) = write(&self.path, &self.addresses) {
            let path = self.path.display();
            tracing::warn!(%path, %error, "can't save the peer addresses; the next start will depend on seeds");
        }
    }
}

fn read(path: &Path) -> io::Result<Vec<SocketAddr>> {
    // Opening or reading a pipe or device could block forever.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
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
    let lines: Vec<String> = addresses.iter().map(|address| format!("{address}\n")).collect();
    private_files::replace(path, format!("{FORMAT}\n{}", lines.concat()).as_bytes())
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
        assert!(!saved.update(vec![localhost(1), ipv6, localhost(2)], &[]), "the set is unchanged");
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
        assert_eq!(SavedPeers::read(directory.path()).addresses, [localhost(1)], "valid lines are kept");
        fs::write(&path, format!("{FORMAT}\n{}", "127.0.0.1:1\n".repeat(100_000))).unwrap();
        assert_eq!(SavedPeers::read(directory.path()).addresses.len(), SAVED_PEERS_MAX);
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        let mut saved = SavedPeers::read(directory.path());
        assert!(saved.update(vec![localhost(1)], &[]));
        saved.write();
        assert_eq!(saved.addresses, [localhost(1)], "a failed write is not fatal");
    }
}
