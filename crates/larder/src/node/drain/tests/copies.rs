//! Drains whose copies take longer than the timeout (H3).

use larder_core::{
    PeerService, Value, Version,
    claim::{ControlCall, ControlMessage, ControlReply},
    internal::{BackupOp, MoveOp, PageRequest},
    peer::{PeerResponse, PeerWrite, ReceivedGet},
};

use super::*;

const SHORT_TIMEOUT: Duration = Duration::from_secs(4);

/// Five values fill a page, so a copy of all takes half a minute.
const VALUES: u64 = 100;
const VALUE_LEN: usize = 60_000;
const PAGE_TIME: Duration = Duration::from_millis(1_500);

const WARNING: &str = "some slots still lack a copy";

/// Delays each page of a copy.
struct SlowLink(Arc<dyn PeerService>);

impl PeerService for SlowLink {
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        self.0.serve_get(request)
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        self.0.write(request)
    }

    fn control(&self, request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        let has_values = match &request.call {
            ControlCall::Backup { op: BackupOp::Update(update), .. } => !update.page.entries.is_empty(),
            call => matches!(call, ControlCall::Move { op: MoveOp::Fetch(_, PageRequest::Next { .. }), .. }),
        };
        Box::pin(async move {
            if has_values {
                sleep(PAGE_TIME).await;
            }
            self.0.control(request).await
        })
    }
}

impl Running {
    fn owned_and_held(&self) -> (u64, u64) {
        (self.group.store_stats().main.items, self.group.copies().unwrap().stats().held_values)
    }
}

impl Cluster {
    /// Returns the owner of an unsharded group, its backup and a third node, all behind slow links.
    async fn with_slow_copies() -> (Self, [Running; 3]) {
        let cluster = Self {
            min_members: 2,
            network: FakeNetwork::with_claims(),
            list: watch::Sender::default(),
            starts: 1.into(),
        };
        let mut nodes = ["a", "b", "c"].map(|name| cluster.start(name));
        for running in &mut nodes {
            let settings = GroupConfig { keeps_copies: true, is_unsharded: true, ..GroupConfig::default() };
            running.group = running.node.open_group("copied", settings, None).unwrap();
        }
        sleep(10 * SECOND).await;
        for key in 0..VALUES {
            let value = Value::new(vec![0; VALUE_LEN]);
            nodes[0].group.put(key.to_string(), value, None, Condition::Always, TIMEOUT).await.unwrap();
        }
        for running in &nodes {
            cluster.network.add(running.listing.name, Arc::new(SlowLink(running.node.service(Protocol::Grpc))));
        }
        nodes.sort_by_key(|running| std::cmp::Reverse(running.owned_and_held()));
        (cluster, nodes)
    }

    /// Drains a node, and returns how long that took.
    async fn stop_with_overtime(&self, running: Running, copy_overtime: Duration) -> Duration {
        let start = Instant::now();
        let close_ports = async |until| {
            assert!(Instant::now() < until, "the requests in flight get no time");
            self.network.kill(running.listing.name);
        };
        let drain = Drain { timeout: SHORT_TIMEOUT, copy_overtime, ..drain(&running.node, &*running.listing) };
        let budget = drain.run(close_ports, || ()).await;
        assert!(budget.end <= start + SHORT_TIMEOUT + copy_overtime);
        start.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn drain_outlasts_its_timeout_until_its_values_have_a_second_copy() {
    let (cluster, [owner, heir, third]) = Cluster::with_slow_copies().await;
    let log = LogCapture::start();
    let took = cluster.stop_with_overtime(owner, COPY_OVERTIME_MAX).await;
    assert_eq!([heir.owned_and_held(), third.owned_and_held()], [(VALUES, 0), (0, VALUES)]);
    assert!((28..35).contains(&took.as_secs()), "{took:?}");
    assert_eq!(log.count(WARNING), 0);
}

#[tokio::test(start_paused = true)]
async fn draining_backup_stays_with_the_only_copy_if_the_owner_crashes() {
    let (cluster, [owner, backup, third]) = Cluster::with_slow_copies().await;
    let crash = async {
        sleep(SECOND).await;
        let listing = owner.listing.clone();
        cluster.network.kill(listing.name);
        owner.node.close_groups(&["copied".into()]).unwrap();
        drop(owner);
        sleep(SHORT_TIMEOUT).await;
        listing.set(None);
    };
    tokio::join!(cluster.stop_with_overtime(backup, COPY_OVERTIME_MAX), crash);
    assert_eq!(third.owned_and_held(), (VALUES, 0));
}

#[tokio::test(start_paused = true)]
async fn wait_for_copies_ends_at_its_limit() {
    for overtime in [Duration::ZERO, 3 * SECOND] {
        let (cluster, [owner, _heir, _third]) = Cluster::with_slow_copies().await;
        let log = LogCapture::start();
        let took = cluster.stop_with_overtime(owner, overtime).await;
        assert!((overtime + 3 * SECOND..overtime + SHORT_TIMEOUT).contains(&took), "{took:?}");
        assert_eq!(log.count(WARNING), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_copies_outlasts_a_short_stall_but_not_a_long_one() {
    for (stall, warnings) in [(5 * SECOND, 0), (30 * SECOND, 1)] {
        let (cluster, [owner, heir, third]) = Cluster::with_slow_copies().await;
        let log = LogCapture::start();
        let stalled = async {
            let names = [heir.listing.name, third.listing.name];
            sleep(SECOND).await;
            names.iter().for_each(|name| cluster.network.hold(name));
            sleep(stall).await;
            names.iter().for_each(|name| cluster.network.release(name));
        };
        let stopped = async {
            cluster.stop_with_overtime(owner, COPY_OVERTIME_MAX).await;
            third.owned_and_held()
        };
        let ((_, held), ()) = tokio::join!(stopped, stalled);
        assert_eq!((log.count(WARNING), held == VALUES), (warnings, warnings == 0), "{stall:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_copies_outlasts_a_view_without_the_other_members() {
    let (cluster, [owner, _heir, third]) = Cluster::with_slow_copies().await;
    let node = owner.node.clone();
    let cut = async {
        sleep(SECOND).await;
        let all = node.view().members().clone();
        let alone = all.iter().filter(|member| member.name == *node.name()).cloned();
        node.change_view(Members::new(alone).unwrap()).unwrap();
        sleep(SHORT_TIMEOUT).await;
        node.change_view(all).unwrap();
    };
    tokio::join!(cluster.stop_with_overtime(owner, COPY_OVERTIME_MAX), cut);
    assert_eq!(third.owned_and_held(), (0, VALUES));
}

/// A registry that takes this long for an announcement.
struct SlowRegistry(Arc<Listing>, Duration);

impl Membership for SlowRegistry {
    fn members(&self) -> watch::Receiver<Members> {
        self.0.members()
    }

    fn announce(&self, state: MemberState) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            sleep(self.1).await;
            self.0.announce(state).await
        })
    }

    fn leave(&self) -> BoxFuture<'_, ()> {
        self.0.leave()
    }
}

impl Cluster {
    /// Drains a node whose announcement takes `delay`, and returns how long the drain took.
    async fn stop_announcing_after(&self, running: Running, delay: Duration) -> Duration {
        let (start, registry) = (Instant::now(), SlowRegistry(running.listing.clone(), delay));
        let drain = Drain { timeout: SHORT_TIMEOUT, ..drain(&running.node, &registry) };
        drain.run(async |_| self.network.kill(running.listing.name), || ()).await;
        start.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_copies_outlasts_a_late_announcement() {
    let (cluster, [owner, heir, third]) = Cluster::with_slow_copies().await;
    cluster.stop_announcing_after(owner, 2 * SHORT_TIMEOUT).await;
    assert_eq!([heir.owned_and_held(), third.owned_and_held()], [(VALUES, 0), (0, VALUES)]);
}

#[tokio::test(start_paused = true)]
async fn whole_cluster_stops_in_time_without_its_registry() {
    let (cluster, nodes) = Cluster::with_slow_copies().await;
    let took = join_all(nodes.map(|running| cluster.stop_announcing_after(running, COPY_OVERTIME_MAX))).await;
    assert!(took.iter().all(|took| *took <= SHORT_TIMEOUT), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn whole_cluster_stops_without_waiting_for_copies() {
    let (cluster, nodes) = Cluster::with_slow_copies().await;
    let stop = async |(running, turn): (Running, u32)| {
        sleep(SECOND / 2 * turn).await;
        cluster.stop_with_overtime(running, COPY_OVERTIME_MAX).await
    };
    let took = join_all(nodes.into_iter().zip(0..).map(stop)).await;
    assert!(took.iter().all(|took| *took < SHORT_TIMEOUT), "{took:?}");
}
