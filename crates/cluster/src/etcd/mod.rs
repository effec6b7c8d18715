//! Membership through registration in etcd 3.4 or later.
//!
//! - Each node writes its metadata as JSON to the key `{prefix}members/{name}`, under its own lease.
//! - The member list comes from a linearizable `Range` over those keys and is ranked by etcd's revision.
//! - Change hints come from a watch that starts just after the revision of the last read. If that revision has been
//!   compacted, this also counts as a change.
//!
//! [`client`] handles endpoints, timeouts and authentication. `calls.rs` has the RPCs shared with locks. The messages
//! are defined in `proto/etcd/etcd.proto`.

mod calls;
pub(crate) mod client;
#[cfg(test)]
mod fuzz;
pub(crate) mod quota;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc, time::Duration};

use larder_core::{Clock, Error, Member, Members};
use parking_lot::Mutex;
use tonic::{Code, Status};

pub use self::client::ENDPOINTS_MAX;
use self::{
    client::EtcdClient,
    proto::{
        Compare, KeyValue, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    quota::is_quota_error,
};
use crate::{
    TlsFiles,
    registry::{RegisterOutcome, Registrant, Registry, RegistryError, RegistryMetadata, redact_url, request_time_max},
};

/// etcd's messages and gRPC clients, generated from `proto/etcd/etcd.proto`.
#[allow(
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::default_trait_access,
    clippy::doc_markdown,
    clippy::enum_variant_names,
    clippy::missing_errors_doc,
    missing_docs,
    unreachable_pub,
    reason = "generated code"
)]
pub(crate) mod proto {
    include!("generated/etcdserverpb.rs");
}

/// The maximum number of registration attempts when other clients write the same key concurrently.
const REGISTER_ATTEMPTS_MAX: usize = 4;

/// The maximum size of the member list in bytes. Fits 4,096 members with the longest names and zones.
const LIST_LEN_MAX: usize = 16 << 20;

/// Configuration for etcd membership.
///
/// ```
/// use larder_cluster::EtcdConfig;
///
/// let config = EtcdConfig::new(["http://127.0.0.1:2379"]);
/// assert_eq!((config.prefix.as_str(), config.lease_ttl.as_secs()), ("/larder/", 5));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct EtcdConfig {
    /// The URLs of the etcd servers, in any order. The client uses one at a time and fails over to the next.
    pub endpoints: Vec<String>,
    /// The key prefix that separates this cluster from others in the same etcd.
    pub prefix: String,
    /// The user name and password for etcd.
    pub user: Option<(String, String)>,
    /// TLS files, used for `https` endpoints.
    pub tls: TlsFiles,
    /// How long a node remains a member without renewing its lease. Rounded up to whole seconds. etcd enforces a
    /// minimum based on its election timeout, usually 2 s.
    pub lease_ttl: Duration,
}

/// Hides the password, and any secrets in the URLs.
impl fmt::Debug for EtcdConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { endpoints, prefix, user, tls, lease_ttl } = self;
        f.debug_struct("EtcdConfig")
            .field("endpoints", &endpoints.iter().map(|url| redact_url(url)).collect::<Vec<_>>())
            .field("prefix", prefix)
            .field("user", &user.as_ref().map(|(name, _)| (name, "<hidden>")))
            .field("tls", tls)
            .field("lease_ttl", lease_ttl)
            .finish()
    }
}

impl EtcdConfig {
    /// Creates a configuration with no user, the system's trust store, the prefix `/larder/` and a 5 s lease.
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            prefix: "/larder/".into(),
            user: None,
            tls: TlsFiles::default(),
            lease_ttl: Duration::from_secs(5),
        }
    }
}

/// Membership backed by etcd. Each node registers itself under a lease.
///
/// The node is listed from its first [`announce`](larder_core::Membership::announce) until it calls
/// [`leave`](larder_core::Membership::leave). It makes a linearizable read of the member list every second. Each read
/// is a [proof](larder_core::Membership::authority) of authority for 90% of the lease TTL. While etcd is unavailable,
/// the last list stays in effect.
///
/// ```no_run
/// use larder_cluster::{Etcd, EtcdConfig};
/// use larder_core::{Member, Membership, MemberState};
/// # #[derive(Clone, Copy)] struct Clock;
/// # impl larder_core::Clock for Clock {
/// #     fn now(&self) -> larder_core::Moment { larder_core::Moment::default() }
/// #     fn wall_ms(&self) -> u64 { 0 }
/// # }
/// # async fn take_part(clock: Clock) -> Result<(), larder_core::Error> {
/// let me = Member { incarnation: 1_763_845_200, ..Member::new("a", "10.0.0.1:5274") };
/// let etcd = Etcd::new(EtcdConfig::new(["http://127.0.0.1:2379"]), me, clock, 42)?;
/// etcd.announce(MemberState::Serving).await?;
/// println!("{} members", etcd.members().borrow().len());
/// # Ok(()) }
/// ```
pub type Etcd = Registrant<EtcdRegistry>;

impl Registrant<EtcdRegistry> {
    /// Starts watching etcd without waiting for a response. Call [`announce`](larder_core::Membership::announce) to
    /// register `me`.
    ///
    /// `clock` measures the validity of proofs. `seed` selects the first endpoint and seeds the retry jitter. Must be
    /// called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`](larder_core::ErrorKind::Invalid) if an endpoint is not a valid URL or a TLS file
    /// cannot be read.
    pub fn new(config: EtcdConfig, me: Member, clock: impl Clock, seed: u64) -> Result<Self, Error> {
        Self::in_cluster(config, "", me, Arc::new(clock), seed)
    }

    /// Like [`new`](Self::new), but leaves out the members of clusters with another name than `cluster`.
    #[doc(hidden)]
    pub fn in_cluster(
        config: EtcdConfig,
        cluster: &str,
        me: Member,
        clock: Arc<dyn Clock>,
        seed: u64,
    ) -> Result<Self, Error> {
        let lease_ttl = config.lease_ttl;
        let registry = EtcdRegistry::new(config, cluster, seed, request_time_max(lease_ttl))?;
        Self::spawn(registry, "etcd", me, lease_ttl, clock, seed)
    }

    /// Changes to the user of `config`, and reads its TLS files again.
    ///
    /// # Errors
    ///
    /// Fails, and keeps the present ones, if they are unusable.
    pub fn set_credentials(&self, config: EtcdConfig) -> Result<(), Error> {
        self.registry().client.set_credentials(config)
    }
}

/// A registry that stores one cluster's members in etcd.
pub struct EtcdRegistry {
    client: EtcdClient,
    /// The prefix of all member keys.
    members_prefix: Vec<u8>,
    cluster: String,
    lease_ttl: Duration,
    /// The ID of the lease attached to this node's key.
    lease: Mutex<Option<i64>>,
}

impl Registry for EtcdRegistry {
    async fn register(
        &self,
        me: &Member,
        can_replace: impl Fn(&Member) -> bool + Send + Sync,
    ) -> Result<RegisterOutcome, RegistryError> {
        let key = [&*self.members_prefix, me.name.as_bytes()].concat();
        let value = serde_json::to_vec(&RegistryMetadata::new(me, &self.cluster))
            .map_err(|error| RegistryError::Refused(error.to_string()))?;
        // The precondition for the put. The first attempt requires that the key does not exist.
        let mut expected = TargetUnion::CreateRevision(0);
        for _ in 0..REGISTER_ATTEMPTS_MAX {
            let lease = self.ensure_lease().await?;
            let put = PutRequest { key: key.clone(), value: value.clone(), lease };
            let existing = match self.put_if(expected, put).await {
                Ok(None) => return Ok(RegisterOutcome::Done),
                Ok(Some(existing)) => existing,
                Err(status) if status.code() == Code::NotFound => {
                    self.forget_lease(lease);
                    continue;
                }
                Err(status) if is_quota_error(&status) => return Ok(RegisterOutcome::Full(status.message().into())),
                Err(status) => return Err(status.into()),
            };
            // The key was deleted in the meantime, so try to create it again.
            let Some(existing) = existing else {
                expected = TargetUnion::CreateRevision(0);
                continue;
            };
            let Some((name, metadata)) = self.parse_entry(&existing) else {
                let key = String::from_utf8_lossy(&key).into_owned();
                return Err(RegistryError::Refused(format!("the key {key} in etcd is not Larder's: delete it")));
            };
            let other = metadata.clone().into_member(name);
            if !can_replace(&other) && !metadata.belongs_to(&self.cluster) {
                return Err(RegistryError::Refused(format!(
                    "a node of the cluster {:?} has the name {name:?} under the same prefix in etcd: rename this node, \
                     or give its cluster another prefix",
                    metadata.cluster
                )));
            }
            if !can_replace(&other) {
                return Ok(RegisterOutcome::NameTaken(other));
            }
            expected = TargetUnion::ModRevision(existing.mod_revision);
        }
        Err(RegistryError::Unavailable(format!("too many concurrent writes to the registration of {:?}", me.name)))
    }

    async fn renew(&self) -> Result<bool, RegistryError> {
        let Some(lease) = *self.lease.lock() else { return Ok(false) };
        let is_alive = self.client.keep_alive(lease).await?.is_some();
        if !is_alive {
            self.forget_lease(lease);
        }
        Ok(is_alive)
    }

    async fn deregister(&self) -> Result<(), RegistryError> {
        let Some(lease) = *self.lease.lock() else { return Ok(()) };
        self.client.revoke(lease).await?;
        self.forget_lease(lease);
        Ok(())
    }

    async fn read(&self) -> Result<Members, RegistryError> {
        let request = RangeRequest {
            range_end: prefix_range_end(&self.members_prefix),
            ..read_request(self.members_prefix.clone())
        };
        let response = self.client.range(request, LIST_LEN_MAX).await?;
        let rank = response.header.map_or(0, |header| header.revision).unsigned_abs();
        let entries = response.kvs.iter().filter_map(|entry| self.parse_entry(entry));
        let own = entries.filter(|(_, metadata)| metadata.belongs_to(&self.cluster));
        let members = Members::new(own.map(|(name, metadata)| metadata.into_member(name)));
        Ok(members.map_err(|error| RegistryError::Unavailable(error.message().to_owned()))?.ranked(rank))
    }

    async fn wait_for_change(&self, since: u64) -> Result<(), RegistryError> {
        let create = WatchCreateRequest {
            key: self.members_prefix.clone(),
            range_end: prefix_range_end(&self.members_prefix),
            start_revision: i64::try_from(since.saturating_add(1)).unwrap_or(i64::MAX),
        };
        Ok(self.client.watch(create, |_| true).await?)
    }
}

impl EtcdRegistry {
    fn new(config: EtcdConfig, cluster: &str, seed: u64, request_time_max: Duration) -> Result<Self, Error> {
        let (members_prefix, lease_ttl) = (format!("{}members/", config.prefix).into_bytes(), config.lease_ttl);
        let client = EtcdClient::new(config, seed, request_time_max)?;
        Ok(Self { client, members_prefix, cluster: cluster.into(), lease_ttl, lease: Mutex::default() })
    }

    /// Returns this node's lease, creating it if necessary.
    async fn ensure_lease(&self) -> Result<i64, Status> {
        if let Some(lease) = *self.lease.lock() {
            return Ok(lease);
        }
        let lease = self.client.grant(self.lease_ttl).await?.id;
        *self.lease.lock() = Some(lease);
        Ok(lease)
    }

    fn forget_lease(&self, expired: i64) {
        self.lease.lock().take_if(|lease| *lease == expired);
    }

    /// Atomically puts the key if its revision matches `expected`. Returns `None` on success. On a mismatch, returns
    /// `Some` with the current entry, if there is one.
    async fn put_if(&self, expected: TargetUnion, put: PutRequest) -> Result<Option<Option<KeyValue>>, Status> {
        let request = TxnRequest {
            compare: vec![compare_revision(&put.key, expected)],
            failure: vec![op(Request::RequestRange(read_request(put.key.clone())))],
            success: vec![op(Request::RequestPut(put))],
        };
        let response = self.client.txn(request).await?;
        Ok(if response.succeeded { None } else { Some(first_read_key(response)) })
    }

    /// Returns the name and the metadata in an etcd entry, or `None` if the entry is malformed.
    fn parse_entry<'a>(&self, entry: &'a KeyValue) -> Option<(&'a str, RegistryMetadata)> {
        let name =
            std::str::from_utf8(entry.key.strip_prefix(&*self.members_prefix)?).ok().filter(|name| !name.is_empty())?;
        match serde_json::from_slice::<RegistryMetadata>(&entry.value) {
            Ok(metadata) => Some((name, metadata)),
            Err(error) => {
                tracing::debug!("the entry {name:?} in etcd can't be read: {error}");
                None
            }
        }
    }
}

/// Returns the exclusive end of the key range that starts with `prefix`. The prefix must not end in `0xff`.
pub(crate) fn prefix_range_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last = last.saturating_add(1);
    }
    end
}

pub(crate) fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Builds a linearizable read request for `key`.
pub(crate) fn read_request(key: Vec<u8>) -> RangeRequest {
    RangeRequest { key, ..RangeRequest::default() }
}

/// Returns the first key that a transaction read.
pub(crate) fn first_read_key(answer: TxnResponse) -> Option<KeyValue> {
    answer.responses.into_iter().find_map(|response| match response.response {
        Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    })
}

/// Builds the transaction condition that `key` has the expected revision.
pub(crate) fn compare_revision(key: &[u8], expected: TargetUnion) -> Compare {
    let target = match expected {
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
    };
    let result = CompareResult::Equal.into();
    Compare { result, target: target.into(), key: key.to_vec(), target_union: Some(expected) }
}
