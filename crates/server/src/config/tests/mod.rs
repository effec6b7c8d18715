//! Tests for parsing valid configurations, and shared helpers.

mod choices;
mod defaults;
mod effective;
mod encodings;
mod environment;
mod errors;
mod flags;
mod proxy;
mod redis;
mod secrets;
mod security;

use std::time::Duration;

use larder_core::Ring;

use super::{error::ERRORS_MAX, origin::DirectoryOriginConfig, *};

/// Returns the errors in `text`, one per line.
fn error_text(text: &str) -> String {
    Settings::parse(text, &[]).unwrap_err().to_string()
}

/// Reads a file, without the variables of this process.
fn load_file(path: &Path) -> Result<Settings, ValidationErrors> {
    Settings::parse_from(Some(path), &read_file(path)?, &[], &[])
}

fn overrides(pairs: &[&str]) -> Vec<Override> {
    pairs.iter().map(|pair| pair.parse().unwrap()).collect()
}

#[test]
fn an_empty_configuration_is_one_group_without_an_origin() {
    let config = Settings::parse("", &[]).unwrap();
    assert_eq!(config.groups.keys().collect::<Vec<_>>(), ["default"]);
    let group = &config.groups["default"];
    assert_eq!(group.origin, OriginConfig::None);
    assert_eq!((group.capacity, group.max_value), (256 << 20, 8 << 20));
    assert_eq!((group.ttl, group.hot_lease), (None, Duration::from_secs(1)));
    assert_eq!(config.node.peer.to_string(), "127.0.0.1:5274");
    assert_eq!((config.cluster.discovery, config.cluster.ring), (DiscoveryKind::None, Ring::Slots));
    assert_eq!(config, Settings::parse("[node]\n[groups]", &[]).unwrap());
}

#[test]
fn configured_group_replaces_the_default_group() {
    let config = Settings::parse("[groups.users]", &[]).unwrap();
    assert_eq!(config.groups.keys().collect::<Vec<_>>(), ["users"]);
}

#[test]
fn members_are_allowed_when_discovery_is_none() {
    let config = Settings::parse("[cluster]\ndiscovery = 'none'\nmembers = ['a=x:1']", &[]).unwrap();
    assert_eq!(config.cluster.members.len(), 1);
}

#[test]
fn non_loopback_gossip_is_allowed_with_key_or_insecure() {
    let key = "gossip_key = 'AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8='";
    let gossip = "[cluster]\nname = 'c'\ndiscovery = 'gossip'\nmin_members = 2\ngossip = '10.0.0.1:0'\n\
                  seeds = ['web1:5275', '[::1]:5275']";
    for rest in [key, "[security]\ninsecure = true"] {
        let config = Settings::parse(&format!("{gossip}\n{rest}"), &[]).unwrap();
        assert_eq!(config.cluster.seeds, ["web1:5275", "[::1]:5275"]);
        assert!(!format!("{config:?}").contains("AAEC"), "the key should be redacted");
    }
}

#[test]
fn locks_key_selects_the_backend() {
    for (settings, backend) in [
        ("", LockBackendKind::Cluster),
        ("locks = 'cluster'", LockBackendKind::Cluster),
        ("locks = 'etcd'\netcd = ['http://x:1']\netcd_prefix = '/here/'", LockBackendKind::Etcd),
        ("locks = 'consul'\nconsul = 'http://x:1'\nconsul_session_ttl_min = '1s'", LockBackendKind::Consul),
        ("locks = 'redis'\nredis = 'rediss://me:hunter2@x:1/2'", LockBackendKind::Redis),
        ("locks = 'redis'\nredis = 'env:PATH'", LockBackendKind::Redis),
    ] {
        let parsed = Settings::parse(&format!("[cluster]\n{settings}"), &[]);
        if settings.contains("env:") {
            let errors = parsed.unwrap_err().to_string();
            assert!(
                errors.starts_with("line 3: cluster.redis: expected the URL"),
                "the reference should be resolved: {errors}"
            );
            continue;
        }
        let cluster = parsed.unwrap().cluster;
        assert_eq!(cluster.locks, backend, "{settings}");
        assert!(!format!("{cluster:?}").contains("hunter2"), "the password should be redacted");
    }
}

#[test]
fn insecure_allows_public_listeners_and_port_0_can_be_shared() {
    let text = "[node]\nlisten = '0.0.0.0:0'\npeer = '127.0.0.1:0'\nadmin = 'localhost:0'\n[security]\ninsecure = true";
    let config = Settings::parse(text, &[]).unwrap();
    assert_eq!(config.node.admin.to_string(), "127.0.0.1:0");
    assert_eq!(config.node.listen.to_string(), "0.0.0.0:0");
    assert!(Settings::parse("node.listen = '[::ffff:127.0.0.1]:1'", &[]).is_ok());
}

#[test]
fn origin_flag_configures_the_default_group() {
    let origin =
        |url: &str| Settings::parse("", &[Override::origin(url).unwrap()]).unwrap().groups["default"].origin.clone();
    let OriginConfig::Http(http) = origin("http://x:9000/users/{key}?a='b'") else { panic!("not http") };
    assert_eq!(http.url.reveal(), "http://x:9000/users/{key}?a='b'");
    let OriginConfig::Sqlite(sqlite) =
        origin("sqlite:/x/users.db?select=SELECT body FROM users WHERE id = $1 AND a = '\"?'")
    else {
        panic!("not sqlite")
    };
    assert_eq!(
        (sqlite.url.as_str(), sqlite.select.as_str()),
        ("/x/users.db", "SELECT body FROM users WHERE id = $1 AND a = '\"?'")
    );
    let OriginConfig::Postgres(postgres) = origin(
        "postgres://me:pw@db/users?sslmode=disable&select=SELECT body FROM users WHERE id = $1 OR id = '?select='",
    ) else {
        panic!("not postgres")
    };
    assert_eq!(postgres.url.reveal(), "postgres://me:pw@db/users?sslmode=disable");
    assert_eq!(postgres.select, "SELECT body FROM users WHERE id = $1 OR id = '?select='");
    let OriginConfig::Redis(redis) = origin("redis://:pw@x:6379/2") else { panic!("not redis") };
    assert_eq!((redis.url.reveal(), redis.prefix.as_str()), ("redis://:pw@x:6379/2", ""));
    for (url, path) in [("directory:x", "x"), ("./x y", "./x y"), ("/", "/"), (".", "."), ("a/b:c", "a/b:c")] {
        assert_eq!(origin(url), OriginConfig::Directory(DirectoryOriginConfig { path: path.into() }), "{url}");
    }
    for url in ["", "users", "s3://b/{key}", "sqlite:x.db", "postgres:x", "postgres://db/users"] {
        assert!(Override::origin(url).is_err(), "{url}");
    }
    let found = Settings::parse("", &[Override::origin("http://x/users").unwrap()]).unwrap_err().to_string();
    assert!(found.starts_with("--origin: groups.default.origin.url: expected an http://"), "{found}");
}

#[test]
fn journal_is_used_only_when_state_must_be_durable() {
    let data_dir = |text: &str| {
        let origin = "origin = { kind = 'directory', path = '.' }";
        Settings::parse(&format!("{text}\n{origin}"), &[]).unwrap().journal_dir()
    };
    assert_eq!(data_dir("node.data_dir = '/x'\n[groups.a]\nwrite = 'behind'"), Some("/x".into()));
    assert_eq!(data_dir("node.data_dir = 'x'\n[groups.a]\nwrite = 'through'"), Some("x".into()));
    assert_eq!(data_dir("[groups.a]\nwrite = 'through'"), None);
    assert_eq!(data_dir("node.data_dir = 'x'\n[groups.a]"), Some("x".into()), "needed for fencing tokens");
    let by_etcd = "cluster = { locks = 'etcd', etcd = ['http://127.0.0.1:2379'] }";
    assert_eq!(data_dir(&format!("node.data_dir = 'x'\n{by_etcd}\n[groups.a]")), None);
    assert_eq!(data_dir("[groups.a]"), None);
}

#[test]
fn default_name_is_host_name_and_peer_port() {
    let config = Settings::parse("", &[]).unwrap();
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    assert_eq!(config.node.name(1234), format!("{host}-1234"));
    assert_eq!(config.node.advertised("[::1]:5".parse().unwrap()), "[::1]:5");
    assert_eq!(config.node.advertised("0.0.0.0:5".parse().unwrap()), format!("{host}:5"));
    let config = Settings::parse("node.advertise = 'fe80::1'", &[]).unwrap();
    assert_eq!(config.node.advertised("0.0.0.0:5".parse().unwrap()), "[fe80::1]:5");
}

#[test]
fn clusters_on_one_machine_may_stay_on_loopback() {
    let discoveries = [
        "discovery = 'etcd'\nname = 'c'",
        "discovery = 'gossip'\nseeds = ['127.0.0.1:5375', '[::1]:5275', 'localhost:5275']",
        "discovery = 'static'\nmembers = ['a=127.0.0.1:5274', 'b=127.0.0.1:5374']",
    ];
    for (discovery, advertise) in
        discoveries.iter().flat_map(|discovery| ["", "advertise = '127.0.0.1'"].map(|it| (discovery, it)))
    {
        let config = format!("[node]\nname = 'a'\n{advertise}\n[cluster]\nmin_members = 2\n{discovery}");
        assert!(Settings::parse(&config, &[]).is_ok(), "{config}");
    }
}
