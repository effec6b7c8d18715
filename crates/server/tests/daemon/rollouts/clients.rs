//! [`Clients`]: uses all groups and locks through the nodes that are ready, and never repeats a request.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Method, Request};
use http_body_util::Full;
use larder_testkit::{
    http::client::{HttpResponse, get, request, send_request},
    poll::POLL_INTERVAL,
    pool::ClientControl,
};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::{
    platform::{ADDED_GROUP, Platform, STALE_GROUP},
    sessions::Sessions,
    traffic::{Traffic, value},
};
use crate::{
    locks::services::{acquire_request, parse_grant, release_request, renew_request},
    support::sink::{Sink, SinkMode},
};

pub(super) const KEYS_PER_GROUP: usize = 200;
const GROUPS: [&str; 4] = ["read", "through", "behind", "plain"];

/// The number of locks that are held throughout.
const HELD_LOCKS: usize = 12;
const LOCK_TTL: Duration = Duration::from_secs(60);

/// The least time between two steps of one client.
const STEP_INTERVAL: Duration = Duration::from_millis(40);

/// The ttl of the values in the plain group, which is longer than any row takes.
const PLAIN_TTL: Duration = Duration::from_secs(600);

pub(super) struct Clients {
    pub(super) traffic: Traffic,
    /// The token of each lock that is held throughout.
    tokens: Vec<String>,
}

impl Clients {
    /// Caches a value for every key, and acquires the locks.
    pub(super) async fn prepare(platform: &Platform) -> Self {
        let traffic = Traffic::new(platform.cluster.balancer.clone());
        let mut clients = Self { traffic, tokens: Vec::new() };
        let origins = [
            ("read", &platform.origin),
            (ADDED_GROUP, &platform.added_origin),
            (STALE_GROUP, &platform.failing_origin),
        ];
        for step in 0..KEYS_PER_GROUP {
            for (group, origin) in origins {
                origin.set(&key(group, step), &value_of(step));
                clients.traffic.checker.record(&key(group, step), Some(value_of(step)));
            }
            tokio::join!(join_all(GROUPS.map(|group| clients.put(group, step))), clients.get(STALE_GROUP, step));
        }
        platform.failing_origin.set_mode(SinkMode::Failing);
        clients.sessions().fill().await;
        assert!(platform.all_have_evicted().await, "the evicting group is not full");
        // A new cluster grants no locks during its registry's first lease.
        for number in 0..4 * HELD_LOCKS {
            while clients.acquire(&key("first", number)).await.is_none() {
                assert!(
                    platform.has_lease() && clients.traffic.failed.borrow_mut().pop().unwrap().contains("no-authority")
                );
                sleep(POLL_INTERVAL).await;
            }
        }
        for name in (0..HELD_LOCKS).map(|number| key("held", number)) {
            let token = clients.acquire(&name).await.unwrap_or_default();
            clients.tokens.push(token);
        }
        clients.get_all().await;
        // The requests so far are not part of the row.
        clients.traffic.control = ClientControl::default();
        clients
    }

    pub(super) async fn get_all(&self) {
        tokio::join!(self.get_all_of(&GROUPS), self.get_all_of(&[STALE_GROUP]), async {
            self.sessions().get_all().await;
        });
    }

    pub(super) async fn get_all_of(&self, groups: &[&str]) {
        for step in 0..KEYS_PER_GROUP {
            join_all(groups.iter().map(|group| self.get(group, step))).await;
        }
    }

    /// Runs one client for each group, one for Redis and one for locks, until they are stopped.
    ///
    /// Nobody reads the stale values meanwhile. A miss waits only briefly for the previous owner, and the origin is down.
    pub(super) async fn run(&self, uses_added_group: bool) {
        let added = uses_added_group.then_some(ADDED_GROUP);
        let clients = GROUPS.into_iter().chain(["locks", "sessions"]).chain(added).map(async |group| {
            let mut pace = interval(STEP_INTERVAL);
            pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
            for step in self.traffic.control.steps().map(|step| KEYS_PER_GROUP + step) {
                pace.tick().await;
                if group == "locks" {
                    self.use_locks(step).await;
                } else if group == "sessions" {
                    self.sessions().step(step).await;
                } else {
                    // Odd keys are not written again, so that no loss is hidden.
                    self.put(group, 2 * step).await;
                    self.get(group, 7 * step).await;
                }
            }
        });
        join_all(clients).await;
    }

    /// Waits until each client has had time for several more steps.
    pub(super) async fn wait_for_requests(&self) {
        self.traffic.control.wait_for_requests(250).await;
    }

    /// Waits until the origin has every acknowledged write.
    pub(super) async fn wait_for_origin(&self, origin: &Sink) {
        let written = (0..KEYS_PER_GROUP).flat_map(|step| [key("through", step), key("behind", step)]);
        self.traffic.checker.wait_for_origin(origin, &Vec::from_iter(written)).await;
    }

    fn sessions(&self) -> Sessions<'_> {
        Sessions { traffic: &self.traffic }
    }

    async fn get(&self, group: &str, step: usize) {
        let sent = Instant::now();
        let Some(response) = self.send(group, get(&path(group, step)), &[200, 404]).await else { return };
        let left = response.headers.get("larder-ttl-ms").map(|ms| ms.to_str().unwrap().parse().unwrap());
        let found = (response.status == 200).then(|| response.text());
        self.traffic.check(&key(group, step), found, left.map(Duration::from_millis), sent);
    }

    async fn put(&self, group: &str, step: usize) {
        if matches!(group, "read" | ADDED_GROUP) {
            return;
        }
        // With an origin, a reload may give a value a new expiry.
        let ttl = (group == "plain").then_some(PLAIN_TTL);
        let sent = Instant::now();
        let ttl_ms = ttl.map(|ttl| ttl.as_millis().to_string());
        let headers = Vec::from_iter(ttl_ms.as_deref().map(|ms| ("larder-ttl-ms", ms)));
        let put = request(Method::PUT, &path(group, step), &headers, value_of(step));
        let response = self.send(group, put, &[204]).await;
        let checker = &self.traffic.checker;
        match (response, ttl) {
            (Some(_), Some(ttl)) => checker.record_with_ttl(&key(group, step), value_of(step), ttl, sent),
            (Some(_), None) => checker.record(&key(group, step), Some(value_of(step))),
            (None, _) => checker.record_unknown(&key(group, step), Some(value_of(step))),
        }
    }

    async fn use_locks(&self, step: usize) {
        let (held, brief) = (key("held", step % HELD_LOCKS), format!("brief{step}"));
        let renewal = renew_request(&held, &self.tokens[step % HELD_LOCKS]);
        self.send("locks", renewal, &[200]).await;
        if let Some(token) = self.acquire(&brief).await {
            self.send("locks", release_request(&brief, &token), &[204]).await;
        }
    }

    async fn acquire(&self, name: &str) -> Option<String> {
        Some(parse_grant(&self.send("locks", acquire_request(name, LOCK_TTL, Duration::ZERO), &[200]).await?).0)
    }

    /// Sends a request to a ready node, and records a failure unless the response has one of `statuses`.
    async fn send(&self, group: &str, request: Request<Full<Bytes>>, statuses: &[u16]) -> Option<HttpResponse> {
        let node = self.traffic.next_node(group).await;
        let what = format!("{} {} at {}", request.method(), request.uri(), node.client_address);
        let sent = Instant::now();
        let result = send_request(node.client_address, request).await;
        self.traffic.control.record(sent.elapsed());
        let failure = match result {
            Ok(response) if statuses.contains(&response.status) => return Some(response),
            Ok(response) => format!("{} {}", response.header("date"), response.text()),
            Err(error) => error.to_string(),
        };
        self.traffic.failed.borrow_mut().push(format!("{what}: {failure}"));
        None
    }
}

fn key(group: &str, step: usize) -> String {
    format!("{group}{}", step % KEYS_PER_GROUP)
}

/// Most values are small, to keep the rows short. The large ones are more than the reloads that a row may cost.
fn value_of(step: usize) -> String {
    let len = match step % KEYS_PER_GROUP {
        1 => 1_000_000,
        2..8 => 100_000,
        8..20 => 10_000,
        _ => 100,
    };
    value(step, len)
}

fn path(group: &str, step: usize) -> String {
    format!("/v1/groups/{group}/keys/{}", key(group, step))
}
