//! Checks that the groups' capacities fit within the machine's memory and the process's cgroup limits.

use std::{
    fmt, fs,
    path::{Component, Path, PathBuf},
};

use bytesize::ByteSize;

use crate::config::{DiscoveryKind, GroupSection, Settings, WhenFull};

/// A limit on this process's memory, and its source.
#[derive(Clone, PartialEq, Eq, Debug)]
struct MemoryLimit {
    bytes: u64,
    /// The file that the limit was read from.
    file: PathBuf,
}

impl fmt::Display for MemoryLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", ByteSize(self.bytes), self.file.display())
    }
}

/// Returns a warning if the groups' total capacity exceeds the memory limit, which would get the node killed once they
/// fill up.
pub(crate) fn capacity_warning(config: &Settings) -> Option<String> {
    capacity_warning_at(Path::new("/"), config)
}

/// Returns advice if taking over the values of other nodes could push the groups beyond the memory limit.
pub(crate) fn takeover_hint(config: &Settings) -> Option<String> {
    takeover_hint_at(Path::new("/"), config)
}

/// Returns how much memory is left for clients' buffers once the groups are full, by the manual's sizing formula.
pub(crate) fn room_for_buffers(config: &Settings, max: usize) -> usize {
    room_for_buffers_at(Path::new("/"), config, max)
}

fn room_for_buffers_at(root: &Path, config: &Settings, max: usize) -> usize {
    const PROCESS_BYTES: u64 = 64 << 20;
    /// A request and its reply with a value of the largest size must fit, even if the groups are too large.
    const ROOM_MIN: u64 = 128 << 20;
    // Copies exceed the capacity only for moments, which is no reason to refuse clients all the time.
    let lasting = peak_capacity(config, |group| group.when_full == WhenFull::Reject);
    let needed = (lasting / 10).saturating_mul(13).saturating_add(PROCESS_BYTES);
    let room = effective_limit(root).map(|limit| limit.bytes.saturating_sub(needed).max(ROOM_MIN));
    room.and_then(|room| room.try_into().ok()).unwrap_or(max).min(max)
}

fn total_capacity(config: &Settings) -> u64 {
    config.groups.values().fold(0, |sum, group| sum.saturating_add(group.capacity))
}

/// Returns whether a group may grow to twice its capacity when it takes over the values of a lost node.
fn may_double(group: &GroupSection) -> bool {
    group.when_full == WhenFull::Reject || group.copies > 1
}

/// Returns the groups' total capacity, in which those that `doubles` selects count twice if the node has peers.
fn peak_capacity(config: &Settings, doubles: fn(&GroupSection) -> bool) -> u64 {
    let has_peers = config.cluster.discovery != DiscoveryKind::None;
    let doubling = config.groups.values().filter(|group| has_peers && doubles(group));
    doubling.fold(total_capacity(config), |sum, group| sum.saturating_add(group.capacity))
}

fn takeover_hint_at(root: &Path, config: &Settings) -> Option<String> {
    if config.cluster.discovery == DiscoveryKind::None {
        return None;
    }
    let doubling = config.groups.iter().filter(|(_, group)| may_double(group));
    let (name, _) = doubling.max_by_key(|(_, group)| group.capacity)?;
    let peak = peak_capacity(config, may_double);
    let grant = effective_limit(root).filter(|grant| peak > grant.bytes)?;
    Some(format!(
        "groups.{name}.capacity: a group with copies or with when_full = \"reject\" can double when another node is \
         lost, so the groups may take {}, but this process is granted {grant}: add memory, or lower the capacity",
        ByteSize(peak)
    ))
}

/// Like [`capacity_warning`], but reads the system files under `root`.
fn capacity_warning_at(root: &Path, config: &Settings) -> Option<String> {
    let wanted = total_capacity(config);
    let grant = effective_limit(root).filter(|grant| wanted > grant.bytes)?;
    let (name, largest) = config.groups.iter().max_by_key(|(_, group)| group.capacity)?;
    let (wanted, most) = (ByteSize(wanted), ByteSize(largest.capacity));
    Some(format!(
        "the groups may take {wanted}, but this process is granted {grant} and will be killed if it uses more: lower the capacities, \
         starting with groups.{name}.capacity, which is {most}"
    ))
}

/// Returns the lowest of the machine's memory and all enclosing cgroup limits, or `None` if none can be read.
fn effective_limit(root: &Path) -> Option<MemoryLimit> {
    let machine = root.join("proc/meminfo");
    let total = fs::read_to_string(&machine).ok().and_then(|text| {
        let kib = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?.trim().strip_suffix(" kB")?;
        kib.parse::<u64>().ok()?.checked_mul(1024)
    });
    let machine = total.map(|bytes| MemoryLimit { bytes, file: machine });
    machine.into_iter().chain(cgroup_limits(root)).min_by_key(|grant| grant.bytes)
}

/// Returns the limits of this process's cgroup and its ancestors. Checks cgroup v1 and v2, since a system may use both.
fn cgroup_limits(root: &Path) -> Vec<MemoryLimit> {
    // The file is missing on systems without cgroups.
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let mut limits = Vec::new();
    for line in groups.lines() {
        // Each line is HIERARCHY:CONTROLLERS:PATH. For cgroup v2, CONTROLLERS is empty.
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (dir, name) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|it| it == "memory") => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        // A container may see the host's path while only the top level is mounted, so skip missing files.
        let path: PathBuf = Path::new(path).components().filter(|part| matches!(part, Component::Normal(_))).collect();
        for ancestor in path.ancestors() {
            let file = root.join(dir).join(ancestor).join(name);
            // Without a limit, v2 contains "max" and v1 contains a number larger than any machine's memory.
            let bytes = fs::read_to_string(&file).ok().and_then(|text| text.trim().parse().ok());
            limits.extend(bytes.map(|bytes| MemoryLimit { bytes, file }));
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// A file's path and contents.
    type FakeFile = (&'static str, &'static str);

    /// Creates a fake root directory that reports 4 GiB of memory and contains `files`.
    fn fake_root(files: &[FakeFile]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [&[("proc/meminfo", "MemTotal:        4194304 kB\nMemFree: 1 kB\n")][..], files].concat() {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn lowest_limit_applies() {
        let v2 = ("proc/self/cgroup", "0::/a.slice/b.service\n");
        let v1 = ("proc/self/cgroup", "9:cpu,cpuacct:/x\n4:memory:/docker/1\n0::/\n");
        let unlimited = "9223372036854771712\n";
        let cases: [(&[FakeFile], u64, &str); 7] = [
            (&[], 4 * GIB, "proc/meminfo"),
            (&[v2, ("sys/fs/cgroup/a.slice/b.service/memory.max", "max\n")], 4 * GIB, "proc/meminfo"),
            (
                &[v2, ("sys/fs/cgroup/a.slice/b.service/memory.max", "1073741824\n")],
                GIB,
                "sys/fs/cgroup/a.slice/b.service/memory.max",
            ),
            (
                &[
                    v2,
                    ("sys/fs/cgroup/a.slice/b.service/memory.max", "2147483648\n"),
                    ("sys/fs/cgroup/a.slice/memory.max", "1073741824\n"),
                ],
                GIB,
                "sys/fs/cgroup/a.slice/memory.max",
            ),
            (&[v1, ("sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes", unlimited)], 4 * GIB, "proc/meminfo"),
            (
                &[v1, ("sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes", "1073741824\n")],
                GIB,
                "sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes",
            ),
            // Inside a container, only the top level is visible.
            (
                &[v1, ("sys/fs/cgroup/memory/memory.limit_in_bytes", "1073741824\n")],
                GIB,
                "sys/fs/cgroup/memory/memory.limit_in_bytes",
            ),
        ];
        for (files, bytes, file) in cases {
            let root = fake_root(files);
            assert_eq!(
                effective_limit(root.path()),
                Some(MemoryLimit { bytes, file: root.path().join(file) }),
                "{files:?}"
            );
        }
        assert_eq!(effective_limit(Path::new("/nowhere")), None);
    }

    #[test]
    fn buffers_get_what_the_full_groups_leave() {
        let root = fake_root(&[]);
        let room_mib = |capacity| {
            let config = Settings::parse(&format!("groups.a.capacity = '{capacity}'"), &[]).unwrap();
            room_for_buffers_at(root.path(), &config, 1 << 30) >> 20
        };
        assert_eq!(["1GiB", "2560MiB", "5GiB"].map(room_mib), [1_024, 704, 128]);

        let copied =
            "cluster = { discovery = 'gossip', min_members = 2 }\n[groups.a]\ncapacity = '2560MiB'\ncopies = 2";
        assert_eq!(room_for_buffers_at(root.path(), &Settings::parse(copied, &[]).unwrap(), 1 << 30) >> 20, 704);
    }

    #[test]
    fn rejecting_or_copied_group_counts_twice_in_a_cluster_but_draws_no_warning() {
        let root = fake_root(&[]);
        for (discovery, setting, gib, has_hint) in [
            ("gossip", "when_full = 'reject'", 3, true),
            ("gossip", "when_full = 'reject'", 2, false),
            ("gossip", "copies = 2", 3, true),
            ("gossip", "when_full = 'evict'", 3, false),
            ("none", "when_full = 'reject'", 3, false),
        ] {
            let group = format!("[groups.a]\ncapacity = '{gib}GiB'\n{setting}");
            let cluster = format!("cluster = {{ discovery = '{discovery}', min_members = 1 }}");
            let config = Settings::parse(&format!("{cluster}\n{group}"), &[]).unwrap();
            assert_eq!(takeover_hint_at(root.path(), &config).is_some(), has_hint, "{discovery} {group}");
            assert_eq!(capacity_warning_at(root.path(), &config), None);
        }
    }

    #[test]
    fn warning_states_total_capacity_and_limit() {
        let root = fake_root(&[]);
        let shortage = |text: &str| capacity_warning_at(root.path(), &Settings::parse(text, &[]).unwrap());
        assert_eq!(shortage("[groups.a]\ncapacity = '3GiB'\n[groups.b]\ncapacity = '1GiB'"), None);
        let warning = shortage("[groups.a]\ncapacity = '3GiB'\n[groups.b]\ncapacity = '2GiB'").unwrap();
        for part in ["may take 5.0 GiB", "granted 4.0 GiB", "proc/meminfo", "groups.a.capacity, which is 3.0 GiB"] {
            assert!(warning.contains(part), "no {part:?} in: {warning}");
        }
    }
}
