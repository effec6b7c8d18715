//! Defines the keys of `[node]`, `[cluster]` and `[groups.NAME]`.
//!
//! A key is a field of [`NodeSection`], [`ClusterSection`] or [`GroupSection`], from which its parsing, reloading,
//! printing and documentation follow.
//!
//! Each key's doc comment is also its description in `docs/reference/configuration.md`.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use larder::cluster::{ETCD_ENDPOINTS_MAX, LEASE_TTL_MAX, LEASE_TTL_MIN, dns::DnsName, gossip};
use larder_core::{
    GroupConfig, Ring,
    group::{Consistency, HOT_LEASE_MAX, LoadLock},
    internal::RedisDel,
    lock::LOCK_TTL_MAX,
    membership::MEMBERS_MAX,
    store::Policy,
};

use super::{
    difference::Differences,
    origin::{OriginConfig, OriginTable, REDIS_URL},
    section::{Default, KeyDefinition, KeyPresence, MaybeStated, Optional, Reader, Section, SoftDefault, section},
    values::{
        containers::List,
        formats::{self, DnsNameText, GossipKey, GossipKeyText, MemberConfig, MemberEntry},
        kind::{
            Boolean, CheckedText, Choice, DurationRange, Fraction, IntegerRange, Keyword, ListenAddress, SizeRange,
        },
        path::FilePath,
        secret::{Secret, SecretText},
        ttl::{Ttl, TtlRange},
    },
};

/// The maximum number of gossip seeds. A few are enough for any cluster.
const SEEDS_MAX: usize = 64;

pub(super) const HOUR: Duration = Duration::from_secs(3600);
/// 365.25 days, which is how `"1y"` is parsed.
pub(super) const YEAR: Duration = Duration::from_secs(31_557_600);

pub(super) const PEM_FILE: FilePath = FilePath { expected: "the path of a PEM file" };

const NAME_SERVER: CheckedText = CheckedText {
    expected: r#"an IP address and a port, such as "127.0.0.1:8600""#,
    is_valid: |text| text.parse::<SocketAddr>().is_ok(),
};

/// A duration that can be disabled with `"0s"`.
pub(super) const fn up_to(max: Duration) -> DurationRange {
    DurationRange { min: Duration::ZERO, max }
}

/// A duration that must be positive.
pub(super) const fn from_1ms_to(max: Duration) -> DurationRange {
    DurationRange { min: Duration::from_millis(1), max }
}

/// Whether and when puts and deletes are written to the origin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteMode {
    /// Never write to the origin.
    None,
    /// Write to the origin before acknowledging.
    Through,
    /// Acknowledge once two nodes have the write on disk, and write to the origin later.
    Behind,
}

/// The protocol used between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PeerProtocol {
    /// Larder's own protocol, which batches many requests per message.
    Grpc,
    /// golang/groupcache's protocol for reads, the client API for writes.
    Http,
}

section! {
    /// This node's name, listeners and runtime settings.
    pub(crate) struct NodeSection {
        /// The node's name, unique in the cluster.
        name: Option<String> = formats::NODE_NAME, Optional("the host's name and the port of `peer`, as in `web1-5274`; with `discovery = \"dns\"`, the address of `peer` as others reach it");
        /// The listen address for the client HTTP API and the groupcache-compatible peer path.
        listen: SocketAddr = ListenAddress, Default("127.0.0.1:5273");
        /// The gRPC listen address for other nodes and for `larder.v1.Cache` clients. Unused if `transport` is
        /// `"http"`.
        peer: SocketAddr = ListenAddress, Default("127.0.0.1:5274");
        /// The listen address for health checks, metrics and the admin API.
        admin: SocketAddr = ListenAddress, Default("127.0.0.1:5276");
        /// The host that other nodes use to reach this one, as shown by `GET /v1/cluster`. Prefer an IP address,
        /// because machines often resolve their own name to loopback.
        advertise: Option<String> = formats::HOST, Optional("each listener's own address, or the host's name where that is `0.0.0.0` or `[::]`");
        /// The protocol between nodes; must be the same on all of them. `"grpc"` is Larder's own protocol. `"http"`
        /// uses golang/groupcache's protocol for reads and the client API for writes, and is required by `ring =
        /// "groupcache"`.
        transport: PeerProtocol = Choice(&[Keyword("grpc", PeerProtocol::Grpc), Keyword("http", PeerProtocol::Http)]), Default("grpc");
        /// The [directory](../operating/data-directory.md) for durable state, such as unflushed writes and the values
        /// that a clean stop saves. Each node needs its own, on its own disk. Write-behind requires an absolute path.
        /// Without this key, versions and fencing tokens go backwards if the wall clock is set back while the node is
        /// down.
        data_dir: Option<PathBuf> = FilePath { expected: "the path of a directory" }, Optional("for a single node, a directory of its own under `~/.local/state/larder`; for a member of a cluster, none");
        /// This node's share of the keys, relative to the other nodes' weights. Static members all have weight 1.
        weight: u32 = IntegerRange { min: 1_u32, max: 1000 }, Default("1");
        /// A label for the node's location, such as its availability zone. A group with `copies = 2` keeps each copy in
        /// another zone if it can. Static members have no zones.
        zone: String = formats::LABEL, Default("");
        /// The maximum bytes of keys and values that this node sends to new owners per handoff, hottest first. 0B
        /// disables both sending and requesting: slots start empty, and groups without an origin lose the values in
        /// them. It does not apply to groups with `copies = 2`.
        handoff: usize = SizeRange { min: 0_usize, max: 1 << 44 }, Default("1GiB"), live;
        /// How long a stopping node may take to hand over its slots, finish in-flight requests and leave. If you
        /// set it, it also limits the [wait for copies](../operating/deploys.md#choosing-a-grace-period). If you don't,
        /// `soft_drain_timeout` applies.
        drain_timeout: MaybeStated<Duration> = up_to(HOUR), SoftDefault("10s");
        /// The number of worker threads; 0 means one per core.
        workers: usize = IntegerRange { min: 0_usize, max: 1024 }, Default("0");
        /// How long a node that is told to stop keeps serving while `/readyz` fails, so that load balancers can turn
        /// away from it. `drain_timeout` starts afterwards.
        shutdown_delay: Duration = up_to(HOUR), Default("0s");
        /// The time limit of a drain if `drain_timeout` is not set. The node may exceed it by up to five minutes, but only
        /// while other nodes copy the values of its groups with `copies = 2`.
        soft_drain_timeout: Duration = up_to(HOUR), Default("10s");
        /// Whether requests to `listen` and to the proxy are [logged](../operating/monitoring.md#the-access-log), with their keys.
        access_log: bool = Boolean, Default("false"), live;
        /// With `access_log`, only requests that take at least this long are logged.
        access_log_threshold: Duration = up_to(HOUR), Default("0s"), live;
    }
}

/// How cluster members are discovered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DiscoveryKind {
    /// No discovery: the node runs standalone.
    None,
    /// Members are listed in `members`.
    Static,
    /// Members are resolved from a DNS name.
    Dns,
    /// Members find each other by gossip.
    Gossip,
    /// Members register in etcd.
    Etcd,
    /// Members register with Consul agents.
    Consul,
}

/// The service that manages locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LockBackendKind {
    /// The cluster's own nodes.
    Cluster,
    /// The etcd cluster in `cluster.etcd`.
    Etcd,
    /// The Consul agent in `cluster.consul`.
    Consul,
    /// The Redis server in `cluster.redis`.
    Redis,
}

section! {
    /// Cluster membership, key placement and locks.
    pub(crate) struct ClusterSection {
        /// How members are discovered. `"none"` runs a standalone node, `"static"` uses the list in `members`, `"dns"`
        /// resolves `dns_name`, and `"gossip"` learns members from other nodes. With `"etcd"` or `"consul"`, nodes
        /// register in that service.
        discovery: DiscoveryKind = Choice(&[
            Keyword("none", DiscoveryKind::None),
            Keyword("static", DiscoveryKind::Static),
            Keyword("dns", DiscoveryKind::Dns),
            Keyword("gossip", DiscoveryKind::Gossip),
            Keyword("etcd", DiscoveryKind::Etcd),
            Keyword("consul", DiscoveryKind::Consul),
        ]), Default("none");
        /// The cluster's name. Nodes with a different one are not members. Gossip requires it beyond loopback or with a
        /// `gossip_key`. So do etcd and Consul, unless the cluster has its own `etcd_prefix` or `consul_service`. A
        /// running cluster can [add it node by node](../operating/discovery.md#keeping-clusters-apart).
        name: String = formats::LABEL, Default("");
        /// All members as `NAME=ADDRESS`, including this node, which finds its entry by name. Each address is that
        /// member's `peer`, or its `listen` if `transport` is `"http"`. With `ring = "groupcache"`, it is the URL
        /// exactly as the Go peers write it.
        members: Vec<MemberConfig> = List { element: MemberEntry, len_max: MEMBERS_MAX }, Default("[]"), live;
        /// The DNS name that lists the members: either `HOST:PORT`, which uses A records (AAAA if there are none), or
        /// an SRV name such as `_larder._tcp.example.com`. Members are named by their addresses.
        dns_name: Option<DnsName> = DnsNameText, Optional("needed with `discovery = \"dns\"`");
        /// How often `dns_name` is resolved.
        dns_interval: Duration = DurationRange { min: Duration::from_millis(100), max: HOUR }, Default("5s");
        /// The UDP listen address for gossip. The advertised host is `node.advertise`.
        gossip: SocketAddr = ListenAddress, Default("127.0.0.1:5275");
        /// The gossip addresses (`HOST:PORT`) of nodes to contact first; two or three are enough for a large cluster.
        /// May include this node. A host name may have several addresses and is resolved on each use.
        seeds: Vec<String> = List { element: formats::SEED, len_max: SEEDS_MAX }, Default("[]");
        /// The shared secret that encrypts and authenticates gossip: 32 bytes in base64. Generate one with `head -c 32
        /// /dev/urandom | base64`. To change it in a running cluster, list several: the first encrypts, all are accepted,
        /// and `"none"` stands for no key.
        gossip_key: Option<GossipKey> = GossipKeyText, Optional("anyone who can reach `gossip` can read it and join; allowed only on loopback or with `security.insecure`"), live;
        /// The etcd endpoint URLs. The node uses one at a time and fails over to the next.
        etcd: Vec<String> = List { element: formats::ETCD, len_max: ETCD_ENDPOINTS_MAX }, Default(r#"["http://127.0.0.1:2379"]"#);
        /// The prefix of this cluster's keys in etcd, which separates it from other clusters.
        etcd_prefix: String = formats::ETCD_PREFIX, Default("/larder/");
        /// The etcd user name; `""` disables authentication.
        etcd_user: String = formats::LABEL, Default("");
        /// The password of `etcd_user`.
        etcd_password: Secret = SecretText, Default("");
        /// A PEM file with the CA certificates for verifying an `https` etcd.
        etcd_ca: Option<PathBuf> = PEM_FILE, Optional("the system's trust store");
        /// A PEM file with the client certificate for etcd.
        etcd_cert: Option<PathBuf> = PEM_FILE, Optional("no client certificate");
        /// A PEM file with the private key for `etcd_cert`.
        etcd_key: Option<PathBuf> = PEM_FILE, Optional("no client certificate");
        /// The URL of a Consul agent, preferably the local one.
        consul: String = formats::CONSUL, Default("http://127.0.0.1:8500");
        /// The Consul service that this cluster's nodes register under.
        consul_service: String = formats::CONSUL_SERVICE, Default("larder");
        /// A Consul token that can write the service and read its health; `""` means none. For locks, it must also be
        /// able to write sessions and the keys under `SERVICE/locks/`.
        consul_token: Secret = SecretText, Default("");
        /// A PEM file with the CA certificates for verifying an `https` Consul agent.
        consul_ca: Option<PathBuf> = PEM_FILE, Optional("the system's trust store");
        /// A PEM file with the client certificate for Consul.
        consul_cert: Option<PathBuf> = PEM_FILE, Optional("no client certificate");
        /// A PEM file with the private key for `consul_cert`.
        consul_key: Option<PathBuf> = PEM_FILE, Optional("no client certificate");
        /// The Consul datacenter, which must match the agent's; `""` uses the agent's.
        consul_datacenter: String = formats::LABEL, Default("");
        /// The admin partition (Consul Enterprise), which must match the agent's; `""` uses the agent's.
        consul_partition: String = formats::LABEL, Default("");
        /// The namespace (Consul Enterprise); `""` uses the token's.
        consul_namespace: String = formats::LABEL, Default("");
        /// The Consul agents' `session_ttl_min` setting. Shorter lock TTLs are raised to this value.
        consul_session_ttl_min: Duration = from_1ms_to(LOCK_TTL_MAX), Default("10s");
        /// With etcd or Consul, a node that cannot renew its registration for this long is removed and considers itself
        /// removed. etcd uses whole seconds and usually enforces a minimum of 2.
        lease_ttl: Duration = DurationRange { min: LEASE_TTL_MIN, max: LEASE_TTL_MAX }, Default("5s");
        /// The lock backend; must be the same on every node. `"cluster"` uses the nodes themselves. `"etcd"`,
        /// `"consul"` and `"redis"` use that service's settings in this table. See [locks.md](../concepts/locks.md) for
        /// the guarantees of each.
        locks: LockBackendKind = Choice(&[
            Keyword("cluster", LockBackendKind::Cluster),
            Keyword("etcd", LockBackendKind::Etcd),
            Keyword("consul", LockBackendKind::Consul),
            Keyword("redis", LockBackendKind::Redis),
        ]), Default("cluster");
        /// The server URL for `locks = "redis"`. May include a user and password; `rediss://` enables TLS.
        redis: Secret = REDIS_URL, Default("redis://127.0.0.1:6379");
        /// A PEM file with the CA certificates for verifying a `rediss://` server.
        redis_ca: Option<PathBuf> = PEM_FILE, Optional("the system's trust store");
        /// A PEM file with the client certificate for Redis.
        redis_cert: Option<PathBuf> = PEM_FILE, Optional("no client certificate");
        /// A PEM file with the private key for `redis_cert`.
        redis_key: Option<PathBuf> = PEM_FILE, Optional("no client certificate");
        /// How keys are assigned to nodes. `"slots"` is Larder's own placement. `"groupcache"` is golang/groupcache's
        /// ring, for clusters with Go peers.
        ring: Ring = Choice(&[Keyword("slots", Ring::Slots), Keyword("groupcache", Ring::Groupcache)]), Default("slots");
        /// The `IP:PORT` of the name server that resolves `dns_name`.
        dns_server: Option<String> = NAME_SERVER, Optional("the system's name servers");
        /// How many nodes, including this one, must be in contact for it to serve. If that is
        /// [more than half](../concepts/consistency.md#a-minimum-size), at most one side of a partition serves.
        /// Gossip, DNS, etcd and Consul require this key.
        min_members: usize = IntegerRange { min: 1_usize, max: MEMBERS_MAX }, Default("1");
        /// With gossip, a member that is silent for this long is removed. One whose port refuses connections gets a
        /// tenth of this time. Raise it on all nodes if pauses or a lossy network remove healthy members.
        gossip_timeout: Duration = DurationRange { min: gossip::TIMEOUT_MIN, max: gossip::TIMEOUT_MAX }, Default("3s");
        /// How long after an owner's failure its requests wait for another owner, within their own timeouts. With
        /// `"0s"` they fail instead. Keep it 3 s above `gossip_timeout`, or above `lease_ttl`.
        failover_wait: Duration = up_to(HOUR), Default("6s");
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WhenFull {
    Evict,
    Reject,
}

section! {
    /// A group of keys with its own origin and limits. Its name has up to 64 lower-case letters, digits, `_` and `-`,
    /// and starts with a letter or digit.
    pub(crate) struct GroupSection {
        /// The group's memory budget per node for keys, values and bookkeeping, including hot copies and the
        /// copies that the node holds for others. All groups together must fit in the machine's memory or cgroup
        /// limit.
        capacity: u64 = SizeRange { min: 1024_u64, max: 1 << 44 }, Default("256MiB"), live;
        /// The eviction policy. `"s3-fifo"` drops unread values early, unless they were put into a group without an
        /// origin.
        policy: Policy = Choice(&[Keyword("s3-fifo", Policy::S3Fifo), Keyword("lru", Policy::Lru)]), Default("s3-fifo");
        /// Whether the group [compresses its values](../operating/sizing.md#compression) once it is almost full. A group
        /// with `copies = 2` or `when_full = "reject"` never does.
        compress: bool = Boolean, Default("true");
        /// How long a value is fresh, counted from when its load began. With `"never"`, values stay until they are
        /// evicted or invalidated.
        ttl: Option<Ttl> = TtlRange(from_1ms_to(YEAR)), Optional("`\"5m\"`, but never for a value that is put into a group without an origin"), live;
        /// The maximum fraction by which each value's TTL (`ttl` or the origin's) is randomly shortened, so that values
        /// loaded together don't expire together. TTLs set by clients are exact.
        ttl_jitter: f64 = Fraction { max: 1.0 }, Default("0.1"), live;
        /// How long "not found" is cached; `"0s"` disables this. It also limits the lifetime that an
        /// HTTP origin gives a missing key, though with `respect_cache_control = true` only if it is set.
        negative_ttl: MaybeStated<Duration> = up_to(YEAR), SoftDefault("5s"), live;
        /// How long an expired value may be served while it is reloaded (RFC 5861).
        stale_while_revalidate: Duration = up_to(YEAR), Default("0s"), live;
        /// How long an expired value may be served if the origin fails (RFC 5861).
        stale_if_error: Duration = up_to(YEAR), Default("0s"), live;
        /// The fraction of its TTL after which a value in use is reloaded in the background; 0.8 means 80%, and 0.0
        /// disables this.
        refresh_ahead: f64 = Fraction { max: 0.99 }, Default("0.0"), live;
        /// How long to wait for the origin before serving a stale copy; `"0s"` disables this. Must be less than
        /// `hard_timeout`.
        soft_timeout: Duration = up_to(HOUR), Default("0s"), live;
        /// The time limit for a request to the origin.
        hard_timeout: Duration = from_1ms_to(HOUR), Default("10s");
        /// How long a non-owner may cache a copy of a hot key; `"0s"` disables hot copies.
        hot_lease: Duration = up_to(HOT_LEASE_MAX), Default("1s");
        /// The guarantee during partitions and membership changes. `"strong"` is linearizable per key and returns an
        /// error when it cannot guarantee that; it requires discovery `"etcd"` or `"consul"`.
        consistency: Consistency = Choice(&[Keyword("eventual", Consistency::Eventual), Keyword("strong", Consistency::Strong)]), Default("eventual");
        /// Whether puts and deletes are written to the origin. `"through"` writes before acknowledging. `"behind"`
        /// acknowledges once two nodes have the write on disk and [flushes it later](../concepts/journal.md); it
        /// requires eventual consistency and `transport = "grpc"`.
        write: WriteMode = Choice(&[
            Keyword("none", WriteMode::None),
            Keyword("through", WriteMode::Through),
            Keyword("behind", WriteMode::Behind),
        ]), Default("none");
        /// With write-behind, how long changes to a key are coalesced before the newest is written.
        write_delay: Duration = up_to(HOUR), Default("1s");
        /// What the Redis command `DEL` does if the group [writes to its origin](redis.md#groups-with-an-origin): remove
        /// only the cached value, or delete the key at the origin.
        redis_del: Option<RedisDel> = Choice(&[Keyword("invalidate", RedisDel::Invalidate), Keyword("delete", RedisDel::Delete)]), Optional("`DEL` invalidates, and then returns an error"), live;
        /// Declares that all clients and notifications [spell each key in one way](../origins/sql.md#keys-and-their-spellings).
        /// Otherwise a group that writes or listens does not cache a key whose other spellings Larder can't list.
        one_spelling: bool = Boolean, Default("false"), live;
        /// How long HTTP clients and proxies may cache a value (`Cache-Control: max-age`), capped by its remaining TTL
        /// and by an HTTP origin's own limit. `"0s"` sends `no-cache`.
        downstream_max_age: Duration = up_to(YEAR), Default("0s"), live;
        /// The maximum size of a value. Over gRPC, nodes forward puts and gets of up to 64 MiB, which is the default
        /// for a group in `redis.groups`.
        max_value: usize = SizeRange { min: 1_usize, max: 1 << 30 }, Default("8MiB"), live;
        /// The maximum number of concurrent loads per node.
        origin_concurrency: usize = IntegerRange { min: 1_usize, max: 65_536 }, Default("64"), live;
        /// The maximum number of concurrent loads in the whole cluster, divided among its nodes; 0 means no limit.
        origin_budget: usize = IntegerRange { min: 0_usize, max: 1_000_000 }, Default("0"), live;
        /// Whether each load acquires a lock on its key, which prevents duplicate loads while nodes disagree on
        /// membership. If the lock service is unavailable, `"on"` loads anyway and `"strict"` responds with 503.
        load_lock: LoadLock = Choice(&[Keyword("off", LoadLock::Off), Keyword("on", LoadLock::On), Keyword("strict", LoadLock::Strict)]), Default("off");
        /// The source that missing values are loaded from.
        origin: OriginConfig = OriginTable, Default("{ kind = \"none\" }");
        /// Whether the node [keeps the group's entries](../operating/deploys.md#warm-restarts) in its data directory
        /// through a clean stop. A single node can keep any group, and a member of a cluster those without an origin.
        /// Filled values are kept only if a single node states `true`.
        warm_restart: Option<bool> = Boolean, Optional("`true` for a group without an origin, except for the proxy's pages"), live;
        /// How many nodes keep each value. With 2, a write is acknowledged once a second node has it in memory, so that
        /// it [survives a crash](../concepts/consistency.md#a-second-copy). That requires a group without an origin,
        /// eventual consistency and `transport = "grpc"`. The copies count against `capacity`.
        copies: usize = IntegerRange { min: 1_usize, max: 2 }, Default("1");
        /// Whether the keys are spread over the nodes. With `false`, [one node owns them all](../redis.md#sharding),
        /// so that Redis scripts and transactions are atomic over any of them. That requires a group without an origin,
        /// `transport = "grpc"`, and the same setting on all nodes. In a cluster, a Redis database without an origin
        /// requires this key, unless `redis.cluster_listen` serves it.
        sharded: bool = Boolean, Default("true");
        /// What a write does that needs room in a [full group](../operating/sizing.md#when-a-group-is-full): evict other values, or
        /// fail. `"reject"` requires a group without an origin.
        when_full: WhenFull = Choice(&[Keyword("evict", WhenFull::Evict), Keyword("reject", WhenFull::Reject)]), Default("evict");
    }
}

impl GroupSection {
    /// Returns the core's settings for this group, leaving out those that other tables decide.
    pub(crate) fn settings(&self) -> GroupConfig {
        GroupConfig {
            capacity_bytes: self.capacity,
            policy: self.policy,
            compress: self.compress,
            ttl: self.ttl.and_then(Ttl::duration),
            never_expires: self.ttl == Some(Ttl::Never),
            ttl_jitter: self.ttl_jitter,
            negative_ttl: self.negative_ttl.value,
            stale_while_revalidate: self.stale_while_revalidate,
            stale_if_error: self.stale_if_error,
            refresh_ahead: self.refresh_ahead,
            soft_timeout: self.soft_timeout,
            hard_timeout: self.hard_timeout,
            hot_lease: self.hot_lease,
            consistency: self.consistency,
            value_len_max: self.max_value,
            origin_concurrency: self.origin_concurrency,
            origin_budget: self.origin_budget,
            load_lock: self.load_lock,
            has_one_spelling: self.one_spelling,
            redis_del: self.redis_del,
            is_negative_ttl_set: self.negative_ttl.is_stated,
            keeps_copies: self.copies > 1,
            is_unsharded: !self.sharded,
            rejects_when_full: self.when_full == WhenFull::Reject,
            ..GroupConfig::default()
        }
    }
}
