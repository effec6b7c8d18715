//! Tests for the keys that a cluster must state, because no default is safe.

use super::*;

const GOSSIP: &str = "[cluster]\ndiscovery = 'gossip'\nmin_members = 2\n";

fn is_valid(text: &str) -> bool {
    Settings::parse(text, &[]).is_ok()
}

#[test]
fn cluster_that_removes_members_must_choose_its_quorum() {
    for discovery in ["'gossip'", "'dns'\ndns_name = 'larder:5274'", "'etcd'", "'consul'"] {
        let text = format!("[cluster]\nname = 'c'\ndiscovery = {discovery}\n");
        let message = error_text(&text);
        assert!(message.starts_with("line 1: cluster.min_members: this key is missing"), "{message}");
        for advice in ["min_members = 2 for three", "min_members = 3 for five", "With min_members = 1, both sides"] {
            assert!(message.contains(advice), "{message}");
        }
        assert!(is_valid(&format!("{text}min_members = 1")), "{discovery}");
    }
    assert!(is_valid("node.name = 'a'\n[cluster]\ndiscovery = 'static'\nmembers = ['a=a:1', 'b=b:1']"));
}

#[test]
fn cluster_in_a_registry_needs_a_name_or_a_place_of_its_own() {
    for (registry, own_place) in [("etcd", "etcd_prefix = '/shop/'"), ("consul", "consul_service = 'shop'")] {
        let text = format!("[cluster]\ndiscovery = '{registry}'\nmin_members = 2\n");
        assert!(error_text(&text).starts_with("line 1: cluster.name: another deployment"), "{registry}");
        assert!(is_valid(&format!("{text}name = 'shop'")) && is_valid(&format!("{text}{own_place}")), "{registry}");
        assert!(is_valid(&format!("{GOSSIP}locks = '{registry}'")), "{registry}");
    }
}

#[test]
fn gossip_needs_a_name_beyond_loopback_or_with_a_key() {
    let key = format!("gossip_key = '{}='", "A".repeat(43));
    for lines in [&*key, "gossip = '10.0.0.1:5275'\n[security]\ninsecure = true"] {
        let error = error_text(&format!("{GOSSIP}{lines}"));
        for advice in ["line 1: cluster.name: ", "under [cluster]", "--set cluster.name=", "LARDER_CLUSTER_NAME="] {
            assert!(error.contains(advice), "{error}");
        }
        assert!(is_valid(&format!("{GOSSIP}name = 'shop'\n{lines}")), "{lines}");
    }
    assert!(is_valid(GOSSIP));
}

#[test]
fn redis_database_without_an_origin_must_choose_its_sharding_in_a_cluster() {
    let undecided = |rest: &str| {
        let errors = Settings::parse(&format!("{GOSSIP}[redis]\nlisten = '127.0.0.1:1'\n{rest}"), &[]).err();
        let errors = errors.map(|errors| errors.to_string()).unwrap_or_default();
        Vec::from_iter(errors.lines().map(|line| {
            assert!(line.contains("sharded = false and copies = 2") && line.contains("sharded = true"), "{line}");
            line.split_once("groups.").unwrap().1.split_once(".sharded").unwrap().0.to_owned()
        }))
    };
    assert_eq!(undecided(""), ["db1", "default"]);
    assert_eq!(undecided("[groups.default]\nsharded = true"), ["db1"]);
    assert_eq!(undecided("cluster_listen = '127.0.0.1:2'"), ["db1"]);
    assert_eq!(undecided("groups = ['a', 'b']\n[groups.a]\n[groups.b]\nsharded = false"), ["a"]);
    assert_eq!(undecided("groups = ['a']\n[groups.a]\norigin = { kind = 'directory', path = '.' }"), [""; 0]);
    assert!(is_valid("redis.listen = '127.0.0.1:1'"));
}

#[test]
fn values_that_exist_nowhere_else_are_saved_by_default() {
    let groups = "[proxy]\nlisten = '127.0.0.1:1'\nupstream = 'http://127.0.0.1:2'\n[groups.pages]\n[groups.plain]\n\
                  [groups.copied]\ncopies = 2\n[groups.cold]\nwarm_restart = false\n\
                  [groups.loaded]\norigin = { kind = 'directory', path = '.' }";
    let listed = "[cluster]\ndiscovery = 'static'\nmembers = ['a=a:1', 'b=b:1']\n";
    for cluster in ["", listed, GOSSIP] {
        let config = Settings::parse(&format!("node.name = 'a'\n{cluster}{groups}"), &[]).unwrap();
        let saved = config.groups.iter().filter(|(name, group)| config.restarts_warm(name, group));
        assert_eq!(Vec::from_iter(saved.map(|(name, _)| name)), ["copied", "plain"], "{cluster}");
    }
}
