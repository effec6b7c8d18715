//! A value that its origin meant for one caller reaches only that caller (G8).

use std::collections::HashSet;

use larder_core::Reuse;
use parking_lot::Mutex;

use crate::*;

const LOAD_TIME: Duration = Duration::from_millis(100);
const CALLERS: usize = 30;

/// Gives each load another number, marked `no_store`. With its first ttl of zero, the numbers are private.
struct TicketOrigin {
    loads: AtomicUsize,
    ttl: Mutex<Duration>,
}

impl Loader for TicketOrigin {
    fn load(&self, _: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async {
            let (number, ttl) = (self.loads.fetch_add(1, Relaxed), *self.ttl.lock());
            sleep(LOAD_TIME).await;
            let value = Value::from(number.to_string()).with_reuse(Reuse { no_store: true, ..Reuse::default() });
            Ok(Loaded::value(value).with_ttl(ttl))
        })
    }
}

async fn start(config: &GroupConfig) -> (Cluster, Arc<TicketOrigin>) {
    let origin = Arc::new(TicketOrigin { loads: AtomicUsize::new(0), ttl: Mutex::default() });
    (Cluster::of(3).loader(origin.clone()).config(config).start().await, origin)
}

fn count_distinct(answers: &[Answer]) -> usize {
    answers.iter().map(text).collect::<HashSet<_>>().len()
}

/// Spreads concurrent gets over `nodes`. Returns how many values they got, and how many loads in a row that took.
async fn burst(cluster: &Cluster, nodes: &[usize]) -> (usize, u128) {
    let start = Instant::now();
    let get = async |caller: usize| cluster.get(nodes[caller % nodes.len()], "k").await.unwrap();
    (count_distinct(&join_all((0..CALLERS).map(get)).await), start.elapsed().as_millis() / LOAD_TIME.as_millis())
}

#[tokio::test(start_paused = true)]
async fn each_caller_gets_its_own_value_and_later_callers_wait_for_no_other() {
    let (cluster, origin) = start(&GroupConfig::default()).await;
    // The first callers can be turned away twice: their shared request at the owner, and then they at their own node.
    assert_eq!(burst(&cluster, &[0, 1, 2]).await, (CALLERS, 3));
    assert_eq!(burst(&cluster, &[0, 1, 2]).await, (CALLERS, 1));
    assert_eq!(origin.loads.load(Relaxed), 2 * CALLERS);
    assert!(cluster.groups.iter().all(|group| group.stats().loads_deduped.sum() == 0));
}

#[tokio::test(start_paused = true)]
async fn get_many_and_stand_ins_share_no_private_value() {
    for is_owner_down in [false, true] {
        let (cluster, _origin) = start(&GroupConfig::default()).await;
        let [owner, stand_in, third] = cluster.roles("k");
        if is_owner_down {
            cluster.power_off(owner);
        }
        let nodes = [if is_owner_down { stand_in } else { owner }, stand_in, third];
        let get_many = async |node: usize| cluster.groups[node].get_many(&["k"; 4], TIMEOUT).await.unwrap();
        let answers = join_all(nodes.repeat(2).into_iter().map(get_many)).await;
        assert_eq!(count_distinct(&answers.into_iter().flatten().map(Result::unwrap).collect::<Vec<_>>()), 24);
    }
}

#[tokio::test(start_paused = true)]
async fn callers_share_loads_again_after_a_value_that_is_not_private() {
    let (cluster, origin) = start(&GroupConfig::default()).await;
    let owner = cluster.owner("k");
    burst(&cluster, &[owner]).await;
    // A ttl that the load outlasts does not make a value private.
    *origin.ttl.lock() = LOAD_TIME / 2;
    cluster.get(owner, "k").await.unwrap();
    assert_eq!(burst(&cluster, &[owner]).await, (1, 1));
}

#[tokio::test(start_paused = true)]
async fn private_value_of_a_refresh_is_never_served_stale() {
    let (cluster, origin) =
        start(&GroupConfig { stale_while_revalidate: 100 * TIMEOUT, ..GroupConfig::default() }).await;
    *origin.ttl.lock() = TIMEOUT;
    cluster.get(0, "k").await.unwrap();
    *origin.ttl.lock() = Duration::ZERO;
    sleep(TIMEOUT).await;
    assert!(matches!(cluster.get(0, "k").await.unwrap().outcome, Outcome::Stale { .. }));
    sleep(2 * LOAD_TIME).await;
    assert_eq!(text(&cluster.get(0, "k").await.unwrap()), "2");
}
