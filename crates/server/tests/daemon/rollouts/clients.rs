//! [`Clients`]: uses all groups and locks through the nodes that are ready, and never repeats a request.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Method, Request};
use http_body_util::Full;
use larder_testkit::{
    http::client::{HttpResponse, get, request, send_request},
    poll::POLL_INTERVAL,
};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::deployment::{ADDED_GROUP, Deployment};
use crate::locks::services::{acquire_request, parse_grant, release_request, renew_request};

pub(super) const KEYS_PER_GROUP: usize = 200;
const GROUPS: [&str; 4] = ["read", "through", "behind", "plain"];

/// The number of locks that are held throughout.
const HELD_LOCKS: usize = 12;
const LOCK_TTL: Duration = Duration::from_secs(60);

/// The least time between two steps of one client.
const STEP_INTERVAL: Duration = Duration::from_millis(40);

pub(super) struct Clients<'a> {
    deployment: &'a Deployment,
    /// The last acknowledged value of each key, and the token of each lock.
    expected: RefCell<HashMap<String, String>>,
    pub(super) requests: Cell<usize>,
    pub(super) failed: RefCell<Vec<String>>,
    pub(super) lost: RefCell<Vec<String>>,
}

impl<'a> Clients<'a> {
    /// Caches a value for every key, and acquires the locks.
    pub(super) async fn prepare(deployment: &'a Deployment) -> Self {
        let clients = Self {
            deployment,
            expected: RefCell::default(),
            requests: Cell::new(0),
            failed: RefCell::default(),
            lost: RefCell::default(),
        };
        for step in 0..KEYS_PER_GROUP {
            for (group, origin) in [("read", &deployment.origin), (ADDED_GROUP, &deployment.added_origin)] {
                origin.set(&key(group, step), "row");
                clients.expected.borrow_mut().insert(key(group, step), "row".to_owned());
            }
            join_all(GROUPS.map(|group| clients.put(group, step))).await;
        }
        // A new cluster grants no locks during its registry's first lease.
        for number in 0..4 * HELD_LOCKS {
            while clients.acquire(&key("first", number)).await.is_none() {
                assert!(deployment.has_lease() && clients.failed.borrow_mut().pop().unwrap().contains("no-authority"));
                sleep(POLL_INTERVAL).await;
            }
        }
        for name in (0..HELD_LOCKS).map(|number| key("held", number)) {
            let token = clients.acquire(&name).await.unwrap_or_default();
            clients.expected.borrow_mut().insert(name, token);
        }
        clients.get_all().await;
        clients
    }

    pub(super) async fn get_all(&self) {
        self.get_all_of(&GROUPS).await;
    }

    pub(super) async fn get_all_of(&self, groups: &[&str]) {
        for step in 0..KEYS_PER_GROUP {
            join_all(groups.iter().map(|group| self.get(group, step))).await;
        }
    }

    /// Runs one client for each group and one for locks, until `event` has completed.
    pub(super) async fn run_during(&self, event: impl Future<Output = ()>) {
        let is_over = Cell::new(false);
        let added = self.deployment.adds_group.get().then_some(ADDED_GROUP);
        let clients = GROUPS.into_iter().chain(["locks"]).chain(added).map(async |group| {
            let mut pace = interval(STEP_INTERVAL);
            pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
            for step in (KEYS_PER_GROUP..).take_while(|_| !is_over.get()) {
                pace.tick().await;
                if group == "locks" {
                    self.use_locks(step).await;
                } else {
                    // Odd keys are not written again, so that no loss is hidden.
                    self.put(group, 2 * step).await;
                    self.get(group, 7 * step).await;
                }
            }
        });
        let event = async {
            event.await;
            is_over.set(true);
        };
        tokio::join!(join_all(clients), event);
    }

    /// Waits until each client has had time for several more steps.
    pub(super) async fn wait_for_requests(&self) {
        let enough = self.requests.get() + 200;
        while self.requests.get() < enough {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the origin has every acknowledged write.
    pub(super) async fn wait_for_origin(&self) {
        let mut written = self.expected.borrow().clone();
        written.retain(|key, _| key.starts_with("through") || key.starts_with("behind"));
        self.deployment
            .origin
            .wait_for_rows("the last writes", |rows| written.iter().all(|(key, value)| rows.get(key) == Some(value)))
            .await;
    }

    async fn get(&self, group: &str, step: usize) {
        let key = key(group, step);
        let Some(response) = self.send(group, get(&path(group, step)), &[200, 404]).await else { return };
        if self.expected.borrow().get(&key).is_some_and(|value| value != response.text()) {
            self.lost.borrow_mut().push(format!("{key} is {} {:.20}", response.status, response.text()));
        }
    }

    async fn put(&self, group: &str, step: usize) {
        if matches!(group, "read" | ADDED_GROUP) {
            return;
        }
        self.expected.borrow_mut().remove(&key(group, step));
        if self.send(group, request(Method::PUT, &path(group, step), &[], step.to_string()), &[204]).await.is_some() {
            self.expected.borrow_mut().insert(key(group, step), step.to_string());
        }
    }

    async fn use_locks(&self, step: usize) {
        let (held, brief) = (key("held", step % HELD_LOCKS), format!("brief{step}"));
        let renewal = renew_request(&held, &self.expected.borrow()[&held]);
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
        let node = loop {
            match self.deployment.next_ready(group).await {
                Some(node) => break node,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        let what = format!("{} {} at {node}", request.method(), request.uri());
        self.requests.update(|count| count + 1);
        let failure = match send_request(node, request).await {
            Ok(response) if statuses.contains(&response.status) => return Some(response),
            Ok(response) => format!("{} {}", response.header("date"), response.text()),
            Err(error) => error.to_string(),
        };
        self.failed.borrow_mut().push(format!("{what}: {failure}"));
        None
    }
}

fn key(group: &str, step: usize) -> String {
    format!("{group}{}", step % KEYS_PER_GROUP)
}

fn path(group: &str, step: usize) -> String {
    format!("/v1/groups/{group}/keys/{}", key(group, step))
}
