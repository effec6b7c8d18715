//! Tests for `[redis]` and the groups that it implies.

use super::*;

fn with_port(text: &str) -> Result<Settings, ValidationErrors> {
    Settings::parse(text, &overrides(&["redis.listen=127.0.0.1:6379"]))
}

#[test]
fn default_databases_have_no_origin() {
    for (text, databases) in [
        ("", ["default", "db1"]),
        ("[groups.users]", ["default", "db1"]),
        ("groups.default.origin.kind = 'none'", ["default", "db1"]),
        ("groups.default.origin = { kind = 'directory', path = '.' }", ["db0", "db1"]),
    ] {
        let daemon = with_port(text).unwrap();
        assert_eq!(daemon.redis.databases(), databases, "{text}");
        assert!(databases.iter().all(|name| daemon.groups[*name].origin == OriginConfig::None), "{text}");
        assert_eq!(Settings::parse(&daemon.effective_toml(), &[]), Ok(daemon));
    }
}

#[test]
fn only_the_unset_keys_of_databases_get_other_defaults() {
    let text = "[redis]\ngroups = ['a', 'b']\nprefixes = ['c']\n\
                [groups.a]\n[groups.b]\nmax_value = '1MiB'\n[groups.c]";
    let groups = Settings::parse(text, &[]).unwrap().groups;
    let settings = Vec::from_iter(groups.values().map(|group| group.max_value >> 20));
    assert_eq!(settings, [64, 1, 8]);
}

#[test]
fn each_mistake_in_the_redis_table_is_reported_once() {
    let http_cluster =
        "node = { name = 'a', transport = 'http' }\n[cluster]\ndiscovery = 'static'\nmembers = ['a=a:1']";
    let routed_origin = "redis = { cluster_listen = '127.0.0.1:1', groups = ['a'] }\n\
                         groups.a.origin = { kind = 'directory', path = '.' }";
    for (text, expected) in [
        ("redis.groups = ['pages']", "redis.groups: there is no group \"pages\": add [groups.pages]"),
        ("redis.prefixes = ['user']\n[groups.users]", "there is no group \"user\"; did you mean \"users\"?"),
        ("redis.groups = ['db1', 'db1']", "redis.groups: \"db1\" is repeated"),
        ("redis.groups = []", "every client starts in database 0"),
        ("redis.groups = ['A']", "redis.groups[0]: expected"),
        ("groups.db1 = 5", "groups.db1: expected a table"),
        ("node.admin = '127.0.0.1:6379'", "is also used by node.admin"),
        ("redis.cluster_listen = '127.0.0.1:6379'", "is also used by redis.listen"),
        ("redis.cluster_advertise = 'a:6380'", "set redis.cluster_listen too"),
        ("redis = { cluster_listen = '127.0.0.1:1', cluster_advertise = 'a' }", "expected a host and a port"),
        ("redis.cluster_listen = '127.0.0.1:1'\ngroups.default.sharded = false", "remove groups.default.sharded"),
        (routed_origin, "move \"a\" from redis.groups to redis.prefixes"),
        (http_cluster, "set node.transport to \"grpc\""),
    ] {
        let errors = with_port(text).unwrap_err().to_string();
        assert!(errors.contains(expected) && errors.lines().count() == 1, "{text}: {errors}");
    }
    assert!(
        error_text("redis.listen = '0.0.0.0:6379'").contains("redis.listen: 0.0.0.0:6379 is not a loopback address")
    );
    assert!(error_text("redis.cluster_listen = '0.0.0.0:6380'").contains("0.0.0.0:6380 is not a loopback address"));
}

#[test]
fn group_that_writes_is_warned_of_until_it_says_what_del_does() {
    let is_warned_of = |prefixes: &str, settings: &str| {
        let text = format!(
            "redis.prefixes = {prefixes}\n[groups.a]\norigin = {{ kind = 'directory', path = '.' }}\n{settings}"
        );
        with_port(&text).unwrap().warnings().iter().any(|warning| warning.contains("groups.a.redis_del"))
    };
    assert!(is_warned_of("['a']", "write = 'through'"));
    assert!(!is_warned_of("['a']", "write = 'through'\nredis_del = 'invalidate'"));
    assert!(!is_warned_of("['a']", "") && !is_warned_of("[]", "write = 'through'"));
}
