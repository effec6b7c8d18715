//! Static member lists that differ between the nodes, as during an operator's change. No such list has a majority in
//! common with all others, so there is no quorum.

use futures_util::future::join_all;

use crate::*;

/// A non-owner redirects a request. The requester tries four nodes and then the stand-in, which may forward once.
const HOPS_MAX: u64 = 6;

/// Each node knows the next one.
const CYCLE: &[&[usize]] = &[&[0, 1], &[1, 2], &[2, 0]];

async fn start(nodes: ClusterBuilder, lists: &'static [&[usize]]) -> Cluster {
    let nodes = nodes.without_quorum().discovery(Discovery::Static).first_views(|index| listed(lists[index]));
    let cluster = nodes.start_paused();
    cluster.resume_all_tasks();
    sleep(TIMEOUT).await;
    cluster
}

fn served_requests(cluster: &Cluster) -> u64 {
    cluster.groups.iter().map(|group| group.stats().server_requests.of(Protocol::Grpc).sum()).sum()
}

#[tokio::test(start_paused = true)]
async fn differing_member_lists_cause_no_loops_or_wrong_values() {
    // In the later cases, one node knows all members and the rest know fewer.
    for lists in [CYCLE, &[&[0, 1, 2], &[1, 2], &[2]], &[&[0, 1, 2, 3], &[1, 0, 3], &[2, 3], &[3, 0]]] {
        let cluster = start(Cluster::of(lists.len()).loading(), lists).await;
        let key_of = |caller: usize| format!("key{}", caller % 20);
        let gets = Vec::from_iter((0..300).map(|caller| cluster.spawn_get(caller % lists.len(), &key_of(caller))));
        for (caller, get) in gets.into_iter().enumerate() {
            assert_eq!(text(&get.await.unwrap().unwrap()), format!("{}=0", key_of(caller)), "{lists:?}");
        }
        for number in 0..20 {
            for index in 0..lists.len() {
                let key = format!("hop{number}-{index}");
                let before = served_requests(&cluster);
                cluster.assert_read(index..index + 1, &key, &format!("{key}=0")).await;
                let hops = served_requests(&cluster) - before;
                assert!(hops <= HOPS_MAX, "{lists:?}: {hops} hops");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn write_that_reaches_no_owner_is_rejected_not_forwarded() {
    let cluster = start(Cluster::of(3), CYCLE).await;
    let write_everywhere = async |number| {
        let key = format!("key{number}");
        let mut errors = Vec::new();
        for index in 0..3 {
            errors.extend(cluster.put(index, &key, "v").await.err());
            errors.extend(cluster.delete(index, &key).await.err());
        }
        errors
    };
    let errors = join_all((0..8).map(write_everywhere)).await.concat();
    assert!(!errors.is_empty(), "some writes should find no owner");
    assert!(errors.iter().all(|error| error.kind() == ErrorKind::OwnerUnreachable), "{errors:?}");
    assert!(served_requests(&cluster) <= 8 * 3 * 2 * HOPS_MAX);
}
