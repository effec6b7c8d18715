//! Tests for `LARDER_*` variables.

use std::{ffi::OsString, os::unix::ffi::OsStringExt};

use super::*;

fn parse(text: &str, variables: &[&'static str], flags: &[&str]) -> Result<Settings, ValidationErrors> {
    let pairs = variables.iter().map(|pair| pair.split_once('=').unwrap());
    Settings::parse_from(
        None,
        text,
        &Vec::from_iter(pairs.map(|(name, value)| (name, value.into()))),
        &overrides(flags),
    )
}

/// Asserts that `variables` have the effect of `flags`, and draw no warning.
#[track_caller]
fn assert_same(text: &str, variables: &[&'static str], flags: &[&str]) {
    assert_eq!(parse(text, variables, &[]).unwrap(), parse(text, &[], flags).unwrap());
}

#[test]
fn flags_beat_variables_which_beat_the_file() {
    let text = "[node]\nname = 'file'\nzone = 'file'\nworkers = 1";
    let variables = ["LARDER_NODE_NAME=variable", "LARDER_NODE_ZONE=variable", "LARDER_NODE_WORKERS="];
    let node = parse(text, &variables, &["node.name=flag"]).unwrap().node;
    assert_eq!((node.name.as_deref(), &*node.zone, node.workers), (Some("flag"), "variable", 1));
}

#[test]
fn variable_finds_its_group_or_adds_one() {
    assert_same("[groups.a-b_c]", &["LARDER_GROUPS_A_B_C_TTL=5m"], &["groups.a-b_c.ttl=5m"]);
    assert_same("[groups.a_negative]", &["LARDER_GROUPS_A_NEGATIVE_TTL=5m"], &["groups.a_negative.ttl=5m"]);
    assert_same("", &["LARDER_GROUPS_A_B_NEGATIVE_TTL=5m"], &["groups.a_b.negative_ttl=5m"]);
    assert_same("", &["LARDER_GROUPS_a-B_TTL=5m"], &["groups.a-b.ttl=5m"]);
    let new_group = ["LARDER_GROUPS_B_ORIGIN_KIND=none", "LARDER_GROUPS_B_TTL=5m"];
    assert_same("[groups.a]", &new_group, &["groups.b.origin.kind=none", "groups.b.ttl=5m"]);
    let of_flag = parse("", &["LARDER_GROUPS_A_B_TTL=5m"], &["groups.a-b.policy=lru"]).unwrap();
    assert!(of_flag.groups["a-b"].ttl.is_some());
}

#[test]
fn variables_set_lists_tables_and_the_names_in_tables() {
    for seeds in ["LARDER_CLUSTER_SEEDS=[::1]:1, b:2", "LARDER_CLUSTER_SEEDS=['[::1]:1', 'b:2']\n"] {
        assert_same(
            "cluster.discovery = 'gossip'\ncluster.min_members = 2",
            &[seeds],
            &["cluster.seeds=['[::1]:1', 'b:2']"],
        );
    }
    assert_same(
        "tracing.headers.Authorization = 'old'",
        &["LARDER_TRACING_HEADERS_AUTHORIZATION=new", "LARDER_TRACING_HEADERS_X_FORWARDED_PORT=1"],
        &["tracing.headers={ Authorization = 'new', x-forwarded-port = '1' }"],
    );
    assert_same(
        "",
        &["LARDER_GROUPS_A_ORIGIN_OPTIONS_AWS_REGION=x", "LARDER_GROUPS_A_ORIGIN={ kind = 'object', url = 's3://b' }"],
        &["groups.a.origin={ kind = 'object', url = 's3://b', options.aws_region = 'x' }"],
    );
}

#[test]
fn variables_of_kubernetes_and_of_the_commands_change_nothing() {
    let variables = [
        "LARDER_PORT=tcp://10.0.0.1:5273",
        "LARDER_NODE_PORT=tcp://10.0.0.1:5273",
        "LARDER_NODE_SERVICE_HOST=10.0.0.1",
        "LARDER_CLUSTER_PORT_5275_UDP_ADDR=10.0.0.1",
        "LARDER_TRACING_SERVICE_PORT=4318",
        "LARDER_GROUPS_SERVICE_PORT_WRITE=80",
        "LARDER_NODE=a:5273",
        "LARDER_ADMIN=a:5276",
        "LARDER_TOKEN=x",
        "LARDER_LOG=info",
        "LARDER_CA=ca.pem",
        "LARDER_FENCE=1",
    ];
    assert_same("", &variables, &[]);
}

#[test]
fn misspelt_variable_is_only_a_warning() {
    let warnings = parse("", &["LARDER_NODE_WORKER=2"], &[]).unwrap().warnings();
    assert_eq!(
        warnings,
        ["LARDER_NODE_WORKER matches no configuration key and is ignored; did you mean LARDER_NODE_WORKERS?"]
    );
    for variable in ["LARDER_GROUPS_A_NEGATIV_TTL=5m", "LARDER_GROUPS_A_ORIGIN_TTL=300", "LARDER_GROUPS_B_ORIGIN_URL=x"]
    {
        assert_eq!(parse("[groups.a]", &[variable], &[]).unwrap().warnings().len(), 1, "{variable}");
    }
    for variable in
        ["LARDER_GROUPS_TTL=1s", "LARDER_GROUPS__TTL=1s", "LARDER_GROUPS_A.É_TTL=1s", "LARDER_SECURITY_TOKENS_NAME=a"]
    {
        assert_eq!(parse("", &[variable], &[]).unwrap().warnings().len(), 1, "{variable}");
    }
}

#[test]
fn error_names_the_variable() {
    let errors = parse("[groups.a-b]\n[groups.a_b]", &["LARDER_NODE_WORKERS=x", "LARDER_GROUPS_A_B_TTL=1s"], &[]);
    assert_eq!(
        errors.unwrap_err().to_string(),
        "LARDER_GROUPS_A_B_TTL: this matches groups.a-b.ttl and groups.a_b.ttl: use the file or --set instead\n\
         LARDER_NODE_WORKERS: node.workers: expected a whole number from 0 to 1024, but found \"x\""
    );
    let binary = ["LARDER_NODE_ZONE", "LARDER_OTHER"].map(|name| (name, OsString::from_vec(vec![0xff])));
    let errors = Settings::parse_from(None, "", &binary, &[]).unwrap_err();
    assert_eq!(errors.to_string(), "LARDER_NODE_ZONE: node.zone: expected UTF-8 text");
}

#[test]
fn redis_variables_open_the_port() {
    let variables = ["LARDER_REDIS_LISTEN=localhost:1", "LARDER_REDIS_GROUPS=a,db1"];
    assert_same("[groups.a]", &variables, &["redis.listen=127.0.0.1:1", "redis.groups=['a', 'db1']"]);
    assert!(parse("", &["LARDER_REDIS_GROUP=a"], &[]).unwrap().warnings()[0].contains("LARDER_REDIS_GROUPS?"));
}
