//! Measures gossip overhead and convergence time by cluster size. All members run in one process, over loopback UDP.
//!
//! Run it with `cargo xtask bench gossip`. Bandwidth is the amount one member sends; it receives the same amount.
//! Convergence time runs from a member's join announcement, leave announcement or crash until every member's list
//! reflects it.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

use std::{
    env,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use larder_bench::Scaled;
use larder_cluster::gossip::{Gossip, GossipConfig, GossipTraffic, KEY_LEN};
use larder_core::{Member, MemberState, Membership, testing::clock::TokioClock};
use rustix::time::{ClockId, clock_gettime};
use tokio::{net::UdpSocket, time::sleep};

const SIZES: Scaled<&[usize]> = Scaled::new(&[3, 10, 30, 60, 100], &[3]);

/// How long to measure traffic in an idle cluster.
const QUIET_TIME: Scaled<Duration> = Scaled::new(Duration::from_secs(10), Duration::from_secs(1));

/// How many times each event (join, leave, crash) is measured.
const ROUNDS: Scaled<usize> = Scaled::new(3, 1);

fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    println!(
        "members | datagrams a s | KiB/s | mean B | longest B | cpu % of a core | flaps | join ms | leave ms | crash ms"
    );
    let requested_sizes: Vec<usize> = env::args().filter_map(|size| size.parse().ok()).collect();
    for size in if requested_sizes.is_empty() { SIZES.get().to_vec() } else { requested_sizes } {
        println!("{}", runtime.block_on(measure(size)));
    }
}

async fn measure(size: usize) -> String {
    let clock = Arc::new(TokioClock::new());
    let mut members = GossipCluster { nodes: Vec::new(), clock, next: 0 };
    for _ in 0..size {
        members.start().await;
    }
    members.wait_for_member_count(size).await;
    let (lists, before, busy) = (members.lists(), members.traffic(), cpu_time());
    let quiet_time = QUIET_TIME.get();
    sleep(quiet_time).await;
    let (after, busy) = (members.traffic(), cpu_time() - busy);
    let flaps = lists.iter().filter(|list| list.has_changed().unwrap()).count();
    let per_member_rate = |read: fn(&GossipTraffic) -> u64| {
        let count = |traffic: &[GossipTraffic]| traffic.iter().map(read).sum::<u64>() as f64;
        (count(&after) - count(&before)) / size as f64 / quiet_time.as_secs_f64()
    };
    let (datagrams, bytes) = (per_member_rate(|traffic| traffic.sent), per_member_rate(|traffic| traffic.sent_bytes));
    let longest = after.iter().map(|traffic| traffic.longest).max().unwrap();
    let cpu = 100.0 * busy.as_secs_f64() / quiet_time.as_secs_f64() / size as f64;

    let (mut joins, mut leaves, mut crashes) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS.get() {
        let start = Instant::now();
        // Exclude the time the new member spends on discovery before it announces itself.
        let startup_time = members.start().await;
        members.wait_for_member_count(size + 1).await;
        joins.push(start.elapsed().saturating_sub(startup_time));
        let (start, leaving) = (Instant::now(), members.nodes.pop().unwrap());
        tokio::join!(leaving.leave(), members.wait_for_member_count(size));
        leaves.push(start.elapsed());
        members.start().await;
        members.wait_for_member_count(size + 1).await;
        let start = Instant::now();
        drop(members.nodes.pop());
        members.wait_for_member_count(size).await;
        crashes.push(start.elapsed());
    }
    let spread = |mut times: Vec<Duration>| {
        times.sort();
        format!("{} to {}", times[0].as_millis(), times[times.len() - 1].as_millis())
    };
    format!(
        "{size} | {datagrams:.1} | {:.1} | {:.0} | {longest} | {cpu:.2} | {flaps} | {} | {} | {}",
        bytes / 1024.0,
        bytes / datagrams,
        spread(joins),
        spread(leaves),
        spread(crashes),
    )
}

struct GossipCluster {
    nodes: Vec<Gossip>,
    clock: Arc<TokioClock>,
    /// A counter for numbering new members.
    next: u32,
}

impl GossipCluster {
    /// Starts a member with the first two as its seeds. Returns the time it took before announcing itself as serving.
    async fn start(&mut self) -> Duration {
        let start = Instant::now();
        self.next += 1;
        let name = format!("larder-{:04}.example", self.next);
        let me = Member {
            incarnation: self.next,
            http: format!("{name}:5273").into(),
            ..Member::new(name.as_str(), format!("{name}:5274"))
        };
        let seeds = self.nodes.iter().take(2).map(|node| node.address().to_string()).collect();
        let key = Some([1; KEY_LEN]);
        let config = GossipConfig { seeds, key, seed: self.next.into(), ..GossipConfig::new(me, self.clock.clone()) };
        let socket = UdpSocket::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
        let node = Gossip::start(config, socket).await.unwrap();
        node.announce(MemberState::Joining).await.unwrap();
        let startup_time = start.elapsed();
        node.announce(MemberState::Serving).await.unwrap();
        self.nodes.push(node);
        startup_time
    }

    /// Waits until every node lists exactly `count` members, all serving.
    async fn wait_for_member_count(&self, count: usize) {
        join_all(self.nodes.iter().map(async |node| {
            let mut list = node.members();
            let all_serve = |list: &larder_core::Members| {
                list.len() == count && list.iter().all(|member| member.state == MemberState::Serving)
            };
            list.wait_for(all_serve).await.unwrap();
        }))
        .await;
    }

    fn lists(&self) -> Vec<tokio::sync::watch::Receiver<larder_core::Members>> {
        self.nodes.iter().map(Gossip::members).collect()
    }

    fn traffic(&self) -> Vec<GossipTraffic> {
        self.nodes.iter().map(Gossip::traffic).collect()
    }
}

fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.cast_unsigned(), time.tv_nsec.try_into().unwrap())
}
