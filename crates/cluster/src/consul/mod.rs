//! Membership through Consul service registration.
//!
//! - Each node registers a service instance with its agent and stores its metadata in `Meta`. The instance has a TTL
//!   check. If the node stops renewing it, the check turns critical and the node drops off the member list.
//! - The member list comes from a `consistent` health query and is ranked by Consul's index. Only this read proves that
//!   the node is a member; a passing check at the local agent does not.
//! - Change hints come from a blocking query that starts at the index of the last read. An index that moves backwards
//!   also counts as a change.
//!
//! Consul cannot reserve a name atomically, and agents sync registrations to the servers asynchronously. A node
//! therefore counts as registered only once a read shows its instance. If two nodes register the same name
//! concurrently, every reader picks the same winner (see `instances.rs`).
//!
//! A node shares the fate of its agent: Consul's own gossip detects the failure of a whole machine.

pub(crate) mod client;
#[cfg(test)]
pub(crate) mod fake;
#[cfg(test)]
mod fuzz;
mod instances;
#[cfg(test)]
pub(crate) mod tests;

use std::{fmt, sync::Arc, time::Duration};

use http::StatusCode;
use larder_core::{Clock, Error, ErrorKind, Excerpt, Member, Members};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::{Instant, sleep};

use self::{client::ConsulClient, instances::ServiceInstance};
use crate::{
    TlsFiles,
    registry::{RegisterOutcome, Registrant, Registry, RegistryError, redact_url, request_time_max},
};

/// The wait time of a blocking query. The member list is polled every second regardless.
const BLOCKING_QUERY_TIME_MAX: Duration = Duration::from_secs(10);

/// How often to check whether the agent has synced a registration to the servers.
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long Consul keeps a critical instance before deregistering it. This is the minimum that Consul accepts.
const DEREGISTER_AFTER: Duration = Duration::from_secs(60);

/// How long an agent may take to sync its checks after Consul regains a leader. Agents retry a failed anti-entropy sync
/// after 15 to 30 s, or later with more than 128 machines (`retryFailIntv` in Consul's `agent/ae/ae.go`).
const AGENT_SYNC_TIME_MAX: Duration = Duration::from_secs(30);

/// How long a Consul server may take to load its ACL tokens once it has a leader. It usually takes milliseconds.
const TOKEN_LOAD_TIME_MAX: Duration = Duration::from_secs(1);

/// The maximum length of a service name, which Consul uses as a DNS label.
const SERVICE_LEN_MAX: usize = 63;

/// Configuration for Consul membership.
///
/// ```
/// use larder_cluster::ConsulConfig;
///
/// let config = ConsulConfig::new("http://127.0.0.1:8500");
/// assert_eq!((config.service.as_str(), config.lease_ttl.as_secs()), ("larder", 5));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct ConsulConfig {
    /// The URL of a Consul agent, preferably on the same machine as the node.
    pub url: String,
    /// The service name under which the cluster's nodes register. May contain letters, digits and `-`.
    pub service: String,
    /// An ACL token with permission to write the service and read its health.
    pub token: Option<String>,
    /// TLS files, used if the URL is `https`.
    pub tls: TlsFiles,
    /// How long a node remains a member without renewing its registration.
    pub lease_ttl: Duration,
}

/// Hides the token, and any secrets in the URL.
impl fmt::Debug for ConsulConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { url, service, token, tls, lease_ttl } = self;
        f.debug_struct("ConsulConfig")
            .field("url", &redact_url(url))
            .field("service", service)
            .field("token", &token.as_ref().map(|_| "<hidden>"))
            .field("tls", tls)
            .field("lease_ttl", lease_ttl)
            .finish()
    }
}

impl ConsulConfig {
    /// Creates a configuration with no token, the system's trust store, the service name `larder` and a 5 s lease.
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            service: "larder".into(),
            token: None,
            tls: TlsFiles::default(),
            lease_ttl: Duration::from_secs(5),
        }
    }
}

/// The Consul datacenter, partition and namespace of a cluster. Unset fields use Consul's defaults.
///
/// ```
/// use larder_cluster::ConsulScope;
///
/// let scope = ConsulScope { namespace: Some("shop".into()), ..ConsulScope::default() };
/// assert_eq!(scope.datacenter, None, "the agent's own");
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConsulScope {
    /// The datacenter. Must match the agent's, because agents register services only in their own datacenter.
    pub datacenter: Option<String>,
    /// The admin partition (Consul Enterprise). Must match the agent's.
    pub partition: Option<String>,
    /// The namespace (Consul Enterprise). `None` uses the token's namespace.
    pub namespace: Option<String>,
}

/// Membership backed by Consul. Each node registers a service instance and keeps its TTL check passing.
///
/// The node is listed from its first [`announce`](larder_core::Membership::announce) until it calls
/// [`leave`](larder_core::Membership::leave). It reads the member list every second with a consistent query. Each read
/// is a [proof](larder_core::Membership::authority) of authority for 90% of the lease TTL. While Consul is unavailable,
/// the last list stays in effect.
///
/// ```no_run
/// use larder_cluster::{Consul, ConsulConfig};
/// use larder_core::{Member, Membership, MemberState};
/// # #[derive(Clone, Copy)] struct Clock;
/// # impl larder_core::Clock for Clock {
/// #     fn now(&self) -> larder_core::Moment { larder_core::Moment::default() }
/// #     fn wall_ms(&self) -> u64 { 0 }
/// # }
/// # async fn take_part(clock: Clock) -> Result<(), larder_core::Error> {
/// let me = Member { incarnation: 1_763_845_200, ..Member::new("a", "10.0.0.1:5274") };
/// let consul = Consul::new(ConsulConfig::new("http://127.0.0.1:8500"), me, clock, 42)?;
/// consul.announce(MemberState::Serving).await?;
/// println!("{} members", consul.members().borrow().len());
/// # Ok(()) }
/// ```
pub type Consul = Registrant<ConsulRegistry>;

impl Registrant<ConsulRegistry> {
    /// Starts watching Consul without waiting for a response. Call [`announce`](larder_core::Membership::announce) to
    /// register `me`.
    ///
    /// `clock` measures the validity of proofs and `seed` seeds the retry jitter. Must be called within a tokio
    /// runtime.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] if the URL or service name is invalid, or a TLS file cannot be read.
    pub fn new(config: ConsulConfig, me: Member, clock: impl Clock, seed: u64) -> Result<Self, Error> {
        Self::in_scope(config, &ConsulScope::default(), me, clock, seed)
    }

    /// Like [`new`](Self::new), but in a specific datacenter, partition or namespace.
    ///
    /// # Errors
    ///
    /// Same as [`new`](Self::new).
    pub fn in_scope(
        config: ConsulConfig,
        scope: &ConsulScope,
        me: Member,
        clock: impl Clock,
        seed: u64,
    ) -> Result<Self, Error> {
        Self::in_cluster(config, scope, "", me, Arc::new(clock), seed)
    }

    /// Like [`in_scope`](Self::in_scope), but leaves out the members of clusters with another name than `cluster`.
    #[doc(hidden)]
    pub fn in_cluster(
        config: ConsulConfig,
        scope: &ConsulScope,
        cluster: &str,
        me: Member,
        clock: Arc<dyn Clock>,
        seed: u64,
    ) -> Result<Self, Error> {
        let lease_ttl = config.lease_ttl;
        let registry = ConsulRegistry::new(config, scope, cluster, &me)?;
        Self::spawn(registry, "Consul", me, lease_ttl, clock, seed)
    }

    /// Changes to the token of `config`, and reads its TLS files again.
    ///
    /// # Errors
    ///
    /// Fails, and keeps the present ones, if they are unusable.
    pub fn set_credentials(&self, config: &ConsulConfig) -> Result<(), Error> {
        self.registry().client.set_credentials(config)
    }
}

/// A registry that stores members as instances of one Consul service.
pub struct ConsulRegistry {
    client: ConsulClient,
    service: String,
    cluster: String,
    /// This node's instance ID, which is unique per incarnation.
    id: String,
    lease_ttl: Duration,
}

impl ConsulRegistry {
    fn new(config: ConsulConfig, scope: &ConsulScope, cluster: &str, me: &Member) -> Result<Self, Error> {
        let service = &config.service;
        let is_label = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        if !(1..=SERVICE_LEN_MAX).contains(&service.len()) || !service.bytes().all(is_label) {
            let message =
                format!("{service:?} is not a valid Consul service name: use 1 to 63 letters, digits and \"-\"");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let client = ConsulClient::new(&config, scope, request_time_max(config.lease_ttl))?;
        let id = format!("{service}-{}-{:08x}", me.name, me.incarnation);
        Ok(Self { client, service: config.service, cluster: cluster.into(), id, lease_ttl: config.lease_ttl })
    }
}

impl Registry for ConsulRegistry {
    const RECOVERY_LAG_MAX: Duration = AGENT_SYNC_TIME_MAX;

    async fn register(
        &self,
        me: &Member,
        can_replace: impl Fn(&Member) -> bool + Send + Sync,
    ) -> Result<RegisterOutcome, RegistryError> {
        let (listed, _) = match self.read_instances().await {
            Err(RegistryError::Refused(cause)) if cause.contains("ACL not found") => {
                self.wait_for_tokens().await?;
                self.read_instances().await?
            }
            read => read?,
        };
        let previous = instances::name_holder(&listed, &me.name).filter(|holder| holder.id != self.id);
        if let Some(previous) = previous
            && !can_replace(&previous.member)
        {
            return self.yield_name(previous).await;
        }
        let ttl = self.lease_ttl;
        let entry = instances::registration(&self.id, &self.service, &self.cluster, me, ttl, DEREGISTER_AFTER.max(ttl));
        // This keeps the instance's other checks, so it does not end its maintenance mode.
        self.client.put("/v1/agent/service/register", Some(entry)).await?.error_for_status()?;
        // Re-registering keeps the status of an existing check, so an expired check would stay critical without this
        // renewal. The reads below verify the result.
        let _is_known = self.renew().await?;
        if let Some(previous) = previous {
            // Best effort: the old instance may be on another agent. Readers then prefer the newer instance at the same
            // address until the old one turns critical.
            let _best_effort = self.deregister_instance(&previous.id).await;
        }
        let deadline = Instant::now() + self.client.request_time_max;
        while Instant::now() < deadline {
            let (listed, _) = self.read_instances().await?;
            match instances::name_holder(&listed, &me.name) {
                Some(holder) if holder.member == *me => return Ok(RegisterOutcome::Done),
                Some(holder) if holder.id != self.id && !can_replace(&holder.member) => {
                    // Another node registered the name first.
                    return self.yield_name(holder).await;
                }
                _ => sleep(SYNC_POLL_INTERVAL).await,
            }
        }
        Err(RegistryError::Unavailable(
            "this node is in maintenance mode, or its agent has not yet synced it to the Consul servers".to_owned(),
        ))
    }

    async fn renew(&self) -> Result<bool, RegistryError> {
        let path = format!("/v1/agent/check/pass/{}", encode_segment(&format!("service:{}", self.id)));
        let response = self.client.put(&path, None).await?;
        match response.status {
            StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => response.error_for_status().map(|_| true),
            // The agent handles this call locally, so any other failure means that it does not know the check.
            status => Ok(status.is_success()),
        }
    }

    async fn deregister(&self) -> Result<(), RegistryError> {
        self.deregister_instance(&self.id).await
    }

    async fn read(&self) -> Result<Members, RegistryError> {
        let (listed, index) = self.read_instances().await?;
        let members = Members::new(instances::members(&listed));
        Ok(members.map_err(|error| RegistryError::Unavailable(error.message().to_owned()))?.ranked(index))
    }

    async fn wait_for_change(&self, since: u64) -> Result<(), RegistryError> {
        // A query with index 0 would not block.
        let (service, index, wait) = (&self.service, since.max(1), BLOCKING_QUERY_TIME_MAX.as_secs());
        let path = format!("/v1/health/service/{service}?index={index}&wait={wait}s");
        // Ignore the body. The caller follows up with a consistent read.
        self.client.get_blocking(&path, BLOCKING_QUERY_TIME_MAX).await?.error_for_status().map(|_| ())
    }
}

impl ConsulRegistry {
    /// Returns the service's healthy instances and the Consul index of the read.
    async fn read_instances(&self) -> Result<(Vec<ServiceInstance>, u64), RegistryError> {
        let path = format!("/v1/health/service/{}?consistent", self.service);
        let response = self.client.get(&path).await?.error_for_status()?;
        // If the token lacks read permission, Consul omits instances instead of returning an error.
        if (response.is_filtered || response.is_empty_list())
            && let Some(permission) = self.find_missing_permission(response.is_filtered).await?
        {
            return Err(RegistryError::Refused(format!(
                "Consul hides members from this node, whose token needs {permission}"
            )));
        }
        let listed = instances::parse(&response.body, &self.cluster).map_err(|error| {
            RegistryError::Unavailable(format!("Consul's list of instances can't be read: {}", Excerpt(error)))
        })?;
        Ok((listed, response.index))
    }

    /// Gives Consul time to load its tokens. Fails with a retryable error while it has no leader.
    ///
    /// A server that has just started may not know a valid token until there is a leader and it has applied the
    /// leader's log. A node that starts together with Consul must not take that for a mistake in its configuration.
    async fn wait_for_tokens(&self) -> Result<(), RegistryError> {
        let leader = self.client.get("/v1/status/leader").await?.error_for_status()?;
        if leader.body.trim_ascii() == br#""""# {
            return Err(RegistryError::Unavailable("Consul can't check the token until it has a leader".to_owned()));
        }
        sleep(TOKEN_LOAD_TIME_MAX).await;
        Ok(())
    }

    /// Returns the ACL permission that the token lacks for reading all members, if any.
    ///
    /// Older Consul versions do not flag filtered results. With those, filtering is detected only if the whole list is
    /// hidden and the agent has this node's instance.
    async fn find_missing_permission(&self, is_filtered: bool) -> Result<Option<String>, RegistryError> {
        let service = format!("service:read for the service {:?}", self.service);
        let node = "node:read for all nodes";
        let own_instance = self.client.get(&format!("/v1/agent/service/{}", encode_segment(&self.id))).await?;
        Ok(match own_instance.status {
            StatusCode::FORBIDDEN => Some(service),
            StatusCode::OK if is_filtered => Some(node.to_owned()),
            // The catalog always contains the agent's own machine, so an empty list must be filtered.
            StatusCode::OK => {
                self.client.get("/v1/catalog/nodes").await?.error_for_status()?.is_empty_list().then(|| node.to_owned())
            }
            _ => is_filtered.then(|| format!("{service} and {node}")),
        })
    }

    /// Deregisters this node because `holder` owns the name.
    async fn yield_name(&self, holder: &ServiceInstance) -> Result<RegisterOutcome, RegistryError> {
        self.deregister_instance(&self.id).await?;
        Ok(RegisterOutcome::NameTaken(holder.member.clone()))
    }

    /// Deregisters an instance from the agent. An unknown instance is not an error.
    async fn deregister_instance(&self, id: &str) -> Result<(), RegistryError> {
        let path = format!("/v1/agent/service/deregister/{}", encode_segment(id));
        let response = self.client.put(&path, None).await?;
        let is_unknown = response.status == StatusCode::NOT_FOUND || response.is_error_containing("Unknown service");
        if is_unknown { Ok(()) } else { response.error_for_status().map(|_| ()) }
    }
}

/// Percent-encodes an ID for use as a path segment.
pub(crate) fn encode_segment(id: &str) -> String {
    utf8_percent_encode(id, NON_ALPHANUMERIC).to_string()
}
