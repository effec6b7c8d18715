//! An etcd or Consul that is down is a problem, whether it holds the member list or only the locks. So is a
//! Redis that holds the locks.

use larder_testkit::servers::{ConsulServer, EtcdServer, RedisServer, Server};

use super::{
    problems::{assert_says, named},
    wait_until,
};
use crate::registries::{Registry, by_each_registry, start};

const METRIC: &str = r#"larder_problems{kind="registry"}"#;

by_each_registry!(outage_is_a_problem_until_it_ends);

async fn outage_is_a_problem_until_it_ends(mut registry: impl Registry) {
    let for_members = registry.discovery_settings();
    let for_locks = for_members.replace("discovery =", "locks =");
    let (member, locker) = (start("a", &for_members, "").await, start("b", &for_locks, "").await);
    registry.kill();
    assert_says(&named(&member, "registry").await, "detail", "the member list can't be read from");
    assert_says(&named(&locker, "registry").await, "detail", "locks can't be read from");
    assert_eq!(member.metric(METRIC).await, 1);
    registry.restart();
    for node in [&member, &locker] {
        wait_until("the end of the problem", async || node.metric(METRIC).await == 0).await;
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn outage_of_the_redis_for_locks_is_a_problem_until_it_ends() {
    let mut redis = RedisServer::start();
    let node = start("a", &format!("locks = \"redis\"\nredis = \"{}\"", redis.url()), "").await;
    redis.kill();
    assert_says(&named(&node, "registry").await, "detail", "Redis can't grant locks");
    redis.restart();
    wait_until("the end of the problem", async || node.metric(METRIC).await == 0).await;
}
