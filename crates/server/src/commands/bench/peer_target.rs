//! Benchmarks a cluster through the gRPC peer protocol.
//!
//! There is no caching or coalescing: each get is a separate request to the key's owner. The benchmark starts with one
//! node and learns the other members from its first `NotOwner` response.

use std::{process, sync::Arc, time::Duration};

use bytes::Bytes;
use larder::{
    peer::{grpc::GrpcTransport, security::Security},
    setup::SystemClock,
};
use larder_bench::Outcome;
use larder_core::{
    ErrorKind, Key, Member, Members, NodeIdentity, PeerClient, Transport,
    claim::{ControlCall, ControlMessage},
    group::{TIMEOUT_DEFAULT, TicketCall, TicketOp},
    peer::{Condition, PeerError, PeerGet, PeerResponse, PeerWrite, ReceiverRole, WriteOp},
    placement::{Slot, SlotTable},
};
use parking_lot::RwLock;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};

use super::BenchTarget;
use crate::commands::{
    Exit, Failure,
    client::{CONNECT_TIMEOUT, NodeClient},
};

/// The name under which nodes know the benchmark.
const NAME: &str = "larder bench";

/// The shortest time for a fill ticket that nodes accept.
const FILL_TIME: Duration = Duration::from_millis(1);

/// The maximum value size to accept. No group stores larger values.
const VALUE_LEN_MAX: usize = 1 << 30;

/// The minimum time between member list updates. Without it, nodes with different views would replace the list on every
/// response.
const LIST_AGE_MIN: Duration = Duration::from_secs(1);

/// The timeout for probing whether an address serves HTTP instead of the peer protocol.
const HTTP_TIMEOUT: Duration = Duration::from_secs(2);

/// A benchmark target that acts as a peer and routes each request to the key's owner.
pub(super) struct PeerTarget {
    address: String,
    group: Arc<str>,
    transport: GrpcTransport,
    owners: RwLock<Arc<RoutingTable>>,
}

/// Maps each key to the link to its owner.
struct RoutingTable {
    members: Members,
    table: SlotTable,
    /// Indexed by the member indices in `table`.
    links: Vec<Arc<dyn PeerClient>>,
    /// When the member list was received, or `None` if only the initial node is known.
    updated_at: Option<Instant>,
}

impl RoutingTable {
    /// # Errors
    ///
    /// Fails if a member's address is invalid.
    fn new(
        members: Members,
        transport: &GrpcTransport,
        updated_at: Option<Instant>,
    ) -> Result<Self, larder_core::Error> {
        let eligible = || members.iter().filter(|member| member.takes_keys());
        let named: Vec<(&str, u32)> = eligible().map(|member| (&*member.name, member.weight)).collect();
        let table = SlotTable::new(&named);
        let links = eligible().map(|member| transport.link(member)).collect::<Result<_, _>>()?;
        Ok(Self { members, table, links, updated_at })
    }

    fn link(&self, group: &str, key: &Key) -> Result<Arc<dyn PeerClient>, PeerError> {
        let owner = self.table.owner(Slot::of(group, key.as_bytes()));
        owner.map(|owner| self.links[owner].clone()).ok_or_else(|| PeerError::not_sent("no member takes keys"))
    }
}

impl PeerTarget {
    /// # Errors
    ///
    /// Fails if `address` is invalid.
    pub(super) fn new(address: &str, group: &str, security: Security) -> Result<Self, Failure> {
        let usage_error = |error: larder_core::Error| Failure::usage(format!("--peer: {error}"));
        let transport = GrpcTransport::with_security(security);
        transport.set_identity(Arc::new(NodeIdentity::new(NAME, process::id(), Arc::new(SystemClock))));
        let members = Members::new([Member::new(address, address)]).map_err(usage_error)?;
        let owners = RoutingTable::new(members, &transport, None).map_err(usage_error)?;
        Ok(Self { address: address.to_owned(), group: group.into(), transport, owners: RwLock::new(Arc::new(owners)) })
    }

    /// Requests `key` from its owner, following one redirect. Returns `Ok(None)` if the nodes disagree about the owner.
    async fn get_from_owner(&self, key: &Key) -> Result<Option<Outcome>, PeerError> {
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        for _ in 0..2 {
            let owners = self.owners.read().clone();
            let request = PeerGet {
                group: self.group.clone(),
                key: key.clone(),
                role: ReceiverRole::Owner,
                value_len_max: VALUE_LEN_MAX,
                deadline,
            };
            match owners.link(&self.group, key)?.get(request).await? {
                PeerResponse::Found { value: Some(_), .. } => return Ok(Some(Outcome::Found)),
                PeerResponse::Found { value: None, .. } => return Ok(Some(Outcome::NotFound)),
                PeerResponse::NotOwner { members, .. } => {
                    if !self.update_members(&owners, members) {
                        break;
                    }
                }
                // Only a request to a previous owner gets this response, and none is sent here.
                PeerResponse::NotHeld => break,
            }
        }
        Ok(None)
    }

    /// Adopts the member list from a `NotOwner` response. Returns whether routing has changed, so that a retry may
    /// succeed.
    fn update_members(&self, used: &Arc<RoutingTable>, members: Members) -> bool {
        let mut owners = self.owners.write();
        if !Arc::ptr_eq(&owners, used) {
            return true;
        }
        let is_recent = |updated_at: Instant| updated_at.elapsed() < LIST_AGE_MIN;
        if members == used.members || used.updated_at.is_some_and(is_recent) {
            return false;
        }
        match RoutingTable::new(members, &self.transport, Some(Instant::now())) {
            Ok(new) => {
                *owners = Arc::new(new);
                true
            }
            Err(_) => false,
        }
    }

    fn unreachable(&self, reason: &str) -> Failure {
        let message = format!(
            "could not reach {}: {reason}; start a node with transport = \"grpc\" there or name another with --peer \
             (one with transport = \"http\" is measured with --node)",
            self.address
        );
        Failure::new(Exit::Unreachable, message)
    }

    fn failure(&self, error: PeerError) -> Failure {
        match error {
            PeerError::Unreachable { message, .. } => self.unreachable(&message),
            error => Failure::failed(error.to_string()),
        }
    }

    /// Explains why an address accepts connections but does not speak the peer protocol.
    async fn diagnose_wrong_protocol(&self, reason: &PeerError) -> Failure {
        let address = &self.address;
        let Ok(url) = format!("http://{address}").parse() else { return self.unreachable(&reason.to_string()) };
        let client = NodeClient::new(url);
        let Ok(Ok(cluster)) = timeout(HTTP_TIMEOUT, client.get_json("/v1/cluster")).await else {
            return Failure::failed(format!(
                "{address} does not speak the peer protocol ({reason}): name a node's node.peer with --peer, and if it \
                 uses TLS, a node's certificate with --cert"
            ));
        };
        let me = cluster["members"].as_array().into_iter().flatten().find(|member| member["name"] == cluster["self"]);
        match me.map(|me| (me["peer"].as_str(), me["http"].as_str())) {
            Some((Some(peer), Some(http))) if peer != http => Failure::failed(format!(
                "{address} is where a node serves clients, and {peer} is where it serves other nodes: measure it with \
                 --node http://{address} or --peer {peer}"
            )),
            _ => Failure::failed(format!(
                "the node at {address} runs with transport = \"http\", and --peer measures gRPC: measure it with --node \
                 http://{address}, or set node.transport = \"grpc\" there"
            )),
        }
    }
}

impl BenchTarget for PeerTarget {
    fn name(&self) -> String {
        self.address.clone()
    }

    async fn check(&self, first: Key) -> Result<(), Failure> {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(&self.address)).await {
            Ok(Ok(_reached)) => {}
            Ok(Err(error)) => return Err(self.unreachable(&error.to_string())),
            Err(_) => return Err(self.unreachable("it did not answer in time")),
        }
        match self.get_from_owner(&first).await {
            Err(PeerError::Remote(error)) if error.kind() == ErrorKind::UnknownGroup => {
                Err(Failure::usage(format!("{error}; name a group of the node at {} with --group", self.address)))
            }
            Err(reason @ PeerError::Unreachable { .. }) => Err(self.diagnose_wrong_protocol(&reason).await),
            _ => Ok(()),
        }
    }

    /// The peer protocol does not describe groups, so this asks for a fill ticket. Only a group with an origin calls
    /// that request invalid.
    async fn has_origin(&self, first: Key) -> Result<bool, Failure> {
        let link = self.owners.read().link(&self.group, &first).map_err(|error| self.failure(error))?;
        let op = TicketOp::Acquire { fill_time: FILL_TIME, wait: Duration::ZERO };
        let call = ControlCall::Ticket(TicketCall { group: self.group.clone(), key: first, op });
        let message = ControlMessage::new(NAME.into(), process::id(), call);
        match link.control(message, Instant::now() + TIMEOUT_DEFAULT).await {
            Ok(_) => Ok(false),
            Err(PeerError::Remote(error)) if error.kind() == ErrorKind::Invalid => Ok(true),
            // The node looks for an origin before it finds that another node owns the key.
            Err(PeerError::Remote(error)) if error.kind() == ErrorKind::OwnerUnreachable => Ok(false),
            Err(error) => Err(self.failure(error)),
        }
    }

    async fn get(&self, key: Key) -> Outcome {
        match self.get_from_owner(&key).await {
            Ok(outcome) => outcome.unwrap_or(Outcome::Failed("not-owner")),
            Err(PeerError::Unreachable { .. }) => Outcome::Failed("unreachable"),
            Err(PeerError::TimedOut) => Outcome::Failed("no-answer"),
            Err(PeerError::Remote(error) | PeerError::Unexplained(error)) => Outcome::Failed(error.kind().slug()),
        }
    }

    async fn put(&self, key: Key, value: Bytes) -> Result<(), Failure> {
        let write = || PeerWrite {
            group: self.group.clone(),
            key: key.clone(),
            op: WriteOp::Put { value: value.clone().into(), ttl: None },
            condition: Condition::Always,
            idempotency_key: None,
            trace: None,
            deadline: Instant::now() + TIMEOUT_DEFAULT,
        };
        let put = async || {
            let link = self.owners.read().link(&self.group, &key)?;
            link.write(write()).await
        };
        let mut written = put().await;
        if matches!(&written, Err(PeerError::Remote(error)) if error.kind() == ErrorKind::OwnerUnreachable) {
            // A non-owner rejects the write without naming the owner. A get returns the member list, so send one and
            // retry.
            self.get(key.clone()).await;
            written = put().await;
        }
        written.map(drop).map_err(|error| self.failure(error))
    }
}
