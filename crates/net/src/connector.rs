//! [`TcpConnector`] remembers the addresses of host names, so that a connection needs no lookup and survives a failure
//! of DNS. Many application servers close their connection after each response.

use std::{
    collections::HashMap,
    error::Error,
    future::{Ready, ready},
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
    vec,
};

use hyper::Uri;
use hyper_util::{
    client::legacy::connect::{HttpConnector, dns::Name},
    rt::TokioIo,
};
use parking_lot::Mutex;
use tokio::{
    net::{TcpStream, lookup_host},
    time::{Instant, timeout},
};
use tower_service::Service;

/// After this time, a connection has the name looked up again in the background. The system's resolver does not tell a
/// record's ttl, and this is the shortest one in common use.
const REFRESH_AGE: Duration = Duration::from_secs(5);

/// After this time without a lookup, the addresses may belong to other servers, so a connection waits for a new one.
const DOUBTFUL_AGE: Duration = Duration::from_secs(30);

/// How soon a failed connection has the name looked up again, because the server may have moved.
const RETRY_AGE: Duration = Duration::from_millis(250);

/// How long after its start a lookup is waited for, if there are earlier addresses to fall back on.
const LOOKUP_WAIT_MAX: Duration = Duration::from_millis(500);

/// How long an address that has failed is tried last.
const AVOID_TIME: Duration = Duration::from_secs(10);

/// After this many responses in a row that say that it is unavailable, an address counts as failed.
const UNAVAILABLE_RESPONSES_MAX: u32 = 3;

/// A client calls one server, or the few of a registry.
const HOSTS_MAX: usize = 64;

type Pending<T> = Pin<Box<dyn Future<Output = T> + Send>>;
type ConnectResult = Result<TokioIo<TcpStream>, Box<dyn Error + Send + Sync>>;

/// Opens TCP connections. Clones share what they know about addresses.
#[derive(Clone, Debug)]
pub struct TcpConnector {
    hosts: Arc<Mutex<HashMap<String, Arc<KnownHost>>>>,
    look_up: fn(String) -> Pending<io::Result<Vec<IpAddr>>>,
    connect_time_max: Option<Duration>,
}

#[derive(Default, Debug)]
struct KnownHost {
    name: String,
    state: Mutex<HostAddresses>,
    /// Held during a lookup.
    lookup: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default, Debug)]
struct HostAddresses {
    addresses: Vec<IpAddr>,
    avoided_until: HashMap<IpAddr, Instant>,
    unavailable: HashMap<IpAddr, UnavailableStreak>,
    /// Counts the connections, which begin with each address in turn.
    turn: usize,
    lookup_started_at: Option<Instant>,
    lookup_ended_at: Option<Instant>,
    /// Why the last lookup has failed.
    error: Option<String>,
}

/// The responses in a row that have said that a server is unavailable.
#[derive(Debug)]
struct UnavailableStreak {
    count: u32,
    last_at: Instant,
}

impl TcpConnector {
    pub(crate) fn new(connect_time_max: Option<Duration>) -> Self {
        let look_up = |name: String| -> Pending<_> {
            Box::pin(async move { Ok(lookup_host((name, 0)).await?.map(|address| address.ip()).collect()) })
        };
        Self { hosts: Arc::default(), look_up, connect_time_max }
    }

    /// Records whether a response from an `address` of the host `name` has said that the server is unavailable. Returns
    /// whether new connections avoid the address for that reason.
    pub fn note_response(&self, name: &str, address: IpAddr, is_unavailable: bool) -> bool {
        self.host(name).state.lock().note_response(address, is_unavailable)
    }

    async fn connect(self, uri: Uri) -> ConnectResult {
        let name = uri.host().unwrap_or_default();
        if let Ok(address) = name.trim_matches(['[', ']']).parse() {
            return self.connect_to(&[address], uri).await;
        }
        let host = self.host(name);
        let tried = self.addresses(&host, DOUBTFUL_AGE).await?;
        let mut attempt = ConnectAttempt { host: &host, failed: &tried[..1] };
        let error = match self.connect_to(&tried, uri.clone()).await {
            Ok(stream) => {
                let connected = stream.inner().peer_addr()?.ip();
                attempt.failed = &tried[..tried.iter().position(|address| *address == connected).unwrap_or(0)];
                return Ok(stream);
            }
            Err(error) => error,
        };
        let mut untried = self.addresses(&host, RETRY_AGE).await?;
        untried.retain(|address| !tried.contains(address));
        if untried.is_empty() { Err(error) } else { self.connect_to(&untried, uri).await }
    }

    fn host(&self, name: &str) -> Arc<KnownHost> {
        let mut hosts = self.hosts.lock();
        if hosts.len() > HOSTS_MAX {
            hosts.clear();
        }
        let new = || Arc::new(KnownHost { name: name.to_owned(), ..KnownHost::default() });
        hosts.entry(name.to_owned()).or_insert_with(new).clone()
    }

    /// Returns the addresses in the order in which to try them. Waits for a lookup if the last is older than `age_max`.
    async fn addresses(&self, host: &Arc<KnownHost>, age_max: Duration) -> io::Result<Vec<IpAddr>> {
        let age = |time: Option<Instant>| time.map_or(Duration::MAX, |time| time.elapsed());
        let is_unknown = host.state.lock().addresses.is_empty();
        let lookup_age = age(host.state.lock().lookup_ended_at);
        if is_unknown || lookup_age >= age_max.min(REFRESH_AGE) {
            self.start_lookup(host);
        }
        if is_unknown {
            drop(host.lookup.lock().await);
        } else if lookup_age >= age_max {
            let wait = LOOKUP_WAIT_MAX.saturating_sub(age(host.state.lock().lookup_started_at));
            // After a timeout, the earlier addresses have to do.
            drop(timeout(wait, host.lookup.lock()).await);
        }
        host.state.lock().in_order()
    }

    /// Does nothing while a lookup is under way.
    fn start_lookup(&self, host: &Arc<KnownHost>) {
        let Ok(running) = host.lookup.clone().try_lock_owned() else { return };
        host.state.lock().lookup_started_at = Some(Instant::now());
        let lookup = (self.look_up)(host.name.clone());
        let host = host.clone();
        tokio::spawn(async move {
            let result = lookup.await;
            host.state.lock().record(&host.name, result);
            drop(running);
        });
    }

    async fn connect_to(&self, addresses: &[IpAddr], uri: Uri) -> ConnectResult {
        // Port 0 stands for that of the URI.
        let addresses = ChosenAddresses(addresses.iter().map(|address| SocketAddr::new(*address, 0)).collect());
        let mut tcp = HttpConnector::new_with_resolver(addresses);
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(self.connect_time_max);
        Ok(tcp.call(uri).await?)
    }
}

impl HostAddresses {
    fn record(&mut self, name: &str, lookup: io::Result<Vec<IpAddr>>) {
        self.lookup_ended_at = Some(Instant::now());
        match lookup {
            Ok(addresses) => {
                self.unavailable.retain(|address, _| addresses.contains(address));
                self.addresses = addresses;
                self.error = None;
            }
            Err(error) => {
                if self.error.is_none() && !self.addresses.is_empty() {
                    tracing::warn!(%name, %error, "a name can't be looked up, so its last addresses stay in use");
                }
                self.error = Some(error.to_string());
            }
        }
    }

    /// Spreads the connections over the working addresses of the family that the system prefers.
    fn in_order(&mut self) -> io::Result<Vec<IpAddr>> {
        let Some(first) = self.addresses.first() else {
            let cause = self.error.as_deref().unwrap_or("the name has no address");
            return Err(io::Error::other(format!("dns error: {cause}")));
        };
        self.avoided_until.retain(|_, until| Instant::now() < *until);
        let rank = |address: &IpAddr| (self.avoided_until.contains_key(address), address.is_ipv4() != first.is_ipv4());
        let mut addresses = self.addresses.clone();
        addresses.sort_by_key(rank);
        let best_count = addresses.iter().filter(|address| rank(address) == rank(&addresses[0])).count();
        addresses[..best_count].rotate_left(self.turn % best_count);
        self.turn = self.turn.wrapping_add(1);
        Ok(addresses)
    }

    fn note_response(&mut self, address: IpAddr, is_unavailable: bool) -> bool {
        if !is_unavailable {
            self.unavailable.remove(&address);
            return false;
        }
        let now = Instant::now();
        let streak = self.unavailable.entry(address).or_insert(UnavailableStreak { count: 0, last_at: now });
        streak.count = streak.count.saturating_add(1);
        streak.last_at = now;
        if streak.count < UNAVAILABLE_RESPONSES_MAX {
            return false;
        }
        // While connections are kept alive, an address that has recovered may never get a request to show it.
        self.unavailable.retain(|_, streak| now < streak.last_at + AVOID_TIME);
        // An address of the other family is probably the same server.
        let works = |other: &IpAddr| {
            let is_avoided = self.avoided_until.get(other).is_some_and(|until| now < *until);
            other.is_ipv4() == address.is_ipv4() && !is_avoided && !self.unavailable.contains_key(other)
        };
        if !self.addresses.iter().any(works) {
            // All are overloaded, and the last one must not get the others' requests too.
            self.avoided_until.retain(|other, _| !self.unavailable.contains_key(other));
            return false;
        }
        self.avoid(&[address]);
        true
    }

    fn avoid(&mut self, failed: &[IpAddr]) {
        self.avoided_until.extend(failed.iter().map(|address| (*address, Instant::now() + AVOID_TIME)));
    }
}

/// Records the addresses that have failed, also if the caller gives up while the first is still silent.
struct ConnectAttempt<'a> {
    host: &'a KnownHost,
    failed: &'a [IpAddr],
}

impl Drop for ConnectAttempt<'_> {
    fn drop(&mut self) {
        self.host.state.lock().avoid(self.failed);
    }
}

impl Service<Uri> for TcpConnector {
    type Response = TokioIo<TcpStream>;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = Pending<ConnectResult>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

/// Takes the place of the resolver in hyper's connector, which tries the addresses in turn.
#[derive(Clone)]
struct ChosenAddresses(Vec<SocketAddr>);

impl Service<Name> for ChosenAddresses {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Name) -> Self::Future {
        ready(Ok(self.0.clone().into_iter()))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use larder_testkit::loopback::own_address;
    use tokio::{net::TcpListener, time::advance};

    use super::*;

    thread_local! {
        /// Without any, the lookup fails.
        static RECORDS: RefCell<Vec<IpAddr>> = RefCell::default();
        static LOOKUPS: Cell<usize> = Cell::default();
    }

    fn look_up(_: String) -> Pending<io::Result<Vec<IpAddr>>> {
        LOOKUPS.set(LOOKUPS.get() + 1);
        let records = Some(RECORDS.with_borrow(Vec::clone)).filter(|records| !records.is_empty());
        Box::pin(ready(records.ok_or_else(|| io::Error::other("no answer"))))
    }

    #[tokio::test(start_paused = true)]
    async fn addresses_outlast_a_failure_of_dns_and_follow_a_server_that_moves() {
        let old_server = TcpListener::bind(own_address()).await.unwrap();
        let (old, new) = (old_server.local_addr().unwrap(), own_address().ip());
        let connector = TcpConnector { look_up, ..TcpConnector::new(None) };
        let connect = async || {
            let stream = connector.clone().connect(format!("http://app:{}", old.port()).parse().unwrap()).await;
            stream.map(|stream| stream.inner().peer_addr().unwrap().ip()).map_err(|error| error.to_string())
        };
        assert_eq!(connect().await, Err("dns error: no answer".into()));
        RECORDS.set(vec![old.ip()]);
        assert_eq!([connect().await, connect().await], [Ok(old.ip()), Ok(old.ip())]);
        assert_eq!(LOOKUPS.get(), 2);

        RECORDS.take();
        advance(DOUBTFUL_AGE).await;
        assert_eq!((connect().await, LOOKUPS.get()), (Ok(old.ip()), 3));

        drop(old_server);
        let _new_server = TcpListener::bind((new, old.port())).await.unwrap();
        RECORDS.set(vec![new]);
        advance(RETRY_AGE).await;
        assert_eq!(connect().await, Ok(new));
    }

    #[tokio::test(start_paused = true)]
    async fn connections_take_the_addresses_in_turn_and_avoid_one_that_has_failed() {
        let [a, b, c] = [1, 2, 3].map(|last| IpAddr::from([127, 0, 0, last]));
        let mut host = HostAddresses { addresses: vec![a, b, c], ..HostAddresses::default() };
        host.avoid(&[a]);
        assert_eq!([(); 3].map(|()| host.in_order().unwrap()[0]), [b, c, b]);
        advance(AVOID_TIME).await;
        assert_eq!(host.in_order().unwrap(), [a, b, c]);
    }

    #[tokio::test(start_paused = true)]
    async fn address_that_keeps_being_unavailable_is_avoided_only_while_another_works() {
        let [a, b] = [1, 2].map(|last| IpAddr::from([127, 0, 0, last]));
        let mut host = HostAddresses { addresses: vec![a, b], ..HostAddresses::default() };
        let avoided = [true, false, true, true, true].map(|is_unavailable| host.note_response(a, is_unavailable));
        assert_eq!(avoided, [false, false, false, false, true]);
        assert_eq!([(); 2].map(|()| host.in_order().unwrap()[0]), [b, b]);
        assert_eq!([(); 3].map(|()| host.note_response(b, true)), [false; 3]);
        assert_eq!([(); 2].map(|()| host.in_order().unwrap()[0]), [a, b]);
    }

    #[tokio::test(start_paused = true)]
    async fn connections_return_to_the_first_server_of_a_rolling_deploy() {
        let [a, b] = [1, 2].map(|last| IpAddr::from([127, 0, 0, last]));
        let mut host = HostAddresses { addresses: vec![a, b], ..HostAddresses::default() };
        for restarting in [a, b] {
            assert_eq!([(); 3].map(|()| host.note_response(restarting, true)), [false, false, true]);
            assert_eq!(host.in_order().unwrap()[1], restarting);
            advance(AVOID_TIME).await;
        }
    }
}
