//! Tests the Redis origin against a real server.

mod changes;
mod servers;

use std::time::Duration;

use larder_core::{
    Change, Error, Found, Key, Loaded, Loader, Store, Update, UpdateError, Value, loader_contract, store_contract,
    testing::{
        loader::{LoaderFixture, SECRET},
        store::{self, delete, put},
    },
};
use larder_origin::{RedisConfig, RedisOrigin};
use larder_testkit::{
    log::LogCapture,
    proxy::{Mode, Proxy},
    servers::{RedisServer, Server},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use crate::{
    behind_contract::behind_contract,
    loads::{key, load},
};

struct RedisFixture {
    origin: RedisOrigin,
    server: RedisServer,
}

impl RedisFixture {
    fn new() -> Self {
        let server = RedisServer::with_password(&[]);
        let origin = RedisOrigin::new(RedisConfig::new(server.socket_url(SECRET)).prefix("p:")).unwrap();
        Self { origin, server }
    }
}

impl LoaderFixture for RedisFixture {
    fn loader(&self) -> &dyn Loader {
        &self.origin
    }

    fn put(&self, key: &Key, value: &[u8]) -> bool {
        self.server.run::<String>(&[b"SET", &[b"p:", key.as_bytes()].concat(), value]) == "OK"
    }

    fn fail(&self, key: &Key) -> bool {
        self.server.run::<i64>(&[b"SADD", &[b"p:", key.as_bytes()].concat(), SECRET.as_bytes()]) == 1
    }
}

/// Redis rejects no put: SET accepts any key and value, and overwrites any type.
impl store::StoreFixture for RedisFixture {
    fn store(&self) -> &dyn Store {
        &self.origin
    }

    fn loader(&self) -> &dyn Loader {
        &self.origin
    }

    fn fail_temporarily(&self, _: &Key) -> bool {
        self.server.run::<String>(&[b"CONFIG", b"SET", b"maxmemory", b"1"]) == "OK"
    }
}

loader_contract!(
    #[ignore = "needs redis"]
    contract,
    RedisFixture::new()
);
store_contract!(
    #[ignore = "needs redis"]
    writes,
    RedisFixture::new()
);
behind_contract!(
    #[ignore = "needs redis"]
    behind_writes,
    RedisFixture::new()
);

#[tokio::test]
#[ignore = "needs redis"]
async fn requests_fail_while_the_server_is_down_and_recover_afterwards() {
    let mut redis = RedisFixture::new();
    for _ in 0..2 {
        redis.origin.update(put(&key("k"), "v", 1)).await.unwrap();
        assert_eq!(load(&redis.origin, "k").await.unwrap(), Loaded::value("v"));
        assert_eq!(redis.server.run::<String>(&[b"GET", b"p:k"]), "v");
        redis.server.kill();
        // The first load may fail differently, because it discovers the broken connection.
        let _result = load(&redis.origin, "k").await;
        let error = load(&redis.origin, "k").await.unwrap_err().to_string();
        assert!(error.contains("can't be reached"), "{error}");
        for update in [put(&key("k"), "v", 1), delete(&key("k"), 1)] {
            let result = redis.origin.update(update).await;
            assert!(matches!(result, Err(UpdateError::Unreached(_))), "{result:?}");
        }
        let _old = std::fs::remove_file(redis.server.socket());
        redis.server.restart();
    }
}

/// Idle connections get closed by Redis's `timeout`, by managed services and by restarts.
#[tokio::test]
#[ignore = "needs redis"]
async fn closed_idle_connection_does_not_fail_a_request() {
    let redis = RedisFixture::new();
    let close = || assert!(redis.server.run::<i64>(&[b"CLIENT", b"KILL", b"TYPE", b"normal", b"SKIPME", b"yes"]) > 0);
    redis.origin.update(put(&key("k"), "v", 1)).await.unwrap();
    for number in 2..12 {
        close();
        assert_eq!(load(&redis.origin, "k").await.unwrap(), Loaded::value("v"));
        // Advance only the client's clock.
        tokio::time::pause();
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        tokio::time::resume();
        close();
        redis.origin.update(put(&key("k"), "v", number)).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn write_without_permission_is_retryable() {
    let redis = RedisFixture::new();
    redis.origin.update(put(&key("k"), "v", 1)).await.unwrap();
    assert_eq!(redis.server.run::<String>(&[b"ACL", b"SETUSER", b"default", b"resetkeys", b"%R~*"]), "OK");
    for update in [put(&key("k"), "new", 2), delete(&key("k"), 3)] {
        let result = redis.origin.update(update).await;
        assert!(matches!(result, Err(UpdateError::Unreached(_))), "{result:?}");
    }
    assert_eq!(load(&redis.origin, "k").await.unwrap(), Loaded::value("v"));
}

#[tokio::test]
#[ignore = "needs redis"]
async fn wrong_type_error_affects_only_its_key() {
    let redis = RedisFixture::new();
    redis.server.run::<i64>(&[b"SADD", b"p:set", b"member"]);
    let error = load(&redis.origin, "set").await.unwrap_err();
    assert!(error.downcast_ref::<Error>().unwrap().is_about_one_key(), "{error}");
    assert_eq!(redis.server.run::<String>(&[b"ACL", b"SETUSER", b"default", b"-get"]), "OK");
    let error = load(&redis.origin, "set").await.unwrap_err();
    assert!(!error.downcast_ref::<Error>().unwrap().is_about_one_key(), "{error}");
}

/// Simulates a host name that moves to the new primary by renaming the socket.
#[tokio::test]
#[ignore = "needs redis"]
async fn client_reconnects_when_the_server_becomes_a_replica() {
    let (redis, other) = (RedisFixture::new(), RedisServer::with_password(&[]));
    redis.origin.update(put(&key("k"), "old", 1)).await.unwrap();
    let (host, port) = (other.address().ip().to_string(), other.address().port().to_string());
    assert_eq!(redis.server.run::<String>(&[b"REPLICAOF", host.as_bytes(), port.as_bytes()]), "OK");
    std::fs::rename(other.socket(), redis.server.socket()).unwrap();
    redis.origin.update(put(&key("k"), "new", 2)).await.unwrap();
    assert_eq!(load(&redis.origin, "k").await.unwrap(), Loaded::value("new"));
    assert_eq!(redis.server.run::<String>(&[b"GET", b"p:k"]), "new");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn wrong_password_fails_without_being_revealed() {
    let server = RedisServer::with_password(&[]);
    let origin = RedisOrigin::new(RedisConfig::new(server.socket_url("12345"))).unwrap();
    let error = load(&origin, "k").await.unwrap_err().to_string();
    assert!(error.contains("Redis") && !error.contains("12345"), "{error}");
    let result = origin.update(put(&key("k"), "v", 1)).await;
    assert!(matches!(result, Err(UpdateError::Unreached(_))), "{result:?}");
}

#[tokio::test]
async fn write_without_a_reply_has_an_unknown_outcome() {
    // The mock server completes the handshake, then disconnects when it receives a SET.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut received = Vec::new();
            while !received.windows(3).any(|bytes| bytes == b"SET")
                || received.windows(7).any(|bytes| bytes == b"SETINFO")
            {
                if stream.read_buf(&mut received).await.unwrap() == 0 {
                    break;
                }
                if received.windows(7).any(|bytes| bytes == b"SETINFO") {
                    let len = received.windows(7).filter(|bytes| *bytes == b"SETINFO").count();
                    stream.write_all(&b"+OK\r\n".repeat(len)).await.unwrap();
                    received.clear();
                }
            }
        }
    });
    let origin = RedisOrigin::new(RedisConfig::new(format!("redis://{address}"))).unwrap();
    for _ in 0..3 {
        let result = origin.update(put(&key("k"), "v", 1)).await;
        assert!(matches!(result, Err(UpdateError::Unknown(_))), "{result:?}");
    }
}

#[test]
fn invalid_url_is_rejected_and_the_password_is_hidden() {
    for url in ["", "127.0.0.1", "http://h", "redis://", "rediss://h#insecure", "redis://h:port", "redis://a,b"] {
        let error = RedisOrigin::new(RedisConfig::new(url)).unwrap_err();
        assert_eq!(error.setting(), "url", "{url}");
    }
    let config = RedisConfig::new(format!("redis://:{SECRET}@h"));
    let shown = format!("{config:?} {:?}", RedisOrigin::new(config.clone()).unwrap());
    assert!(!shown.contains(SECRET), "{shown}");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn expiry_is_read_if_allowed_and_written_if_wanted() {
    let (server, log, hour) = (RedisServer::start(), LogCapture::start(), Duration::from_secs(3_600));
    let round_trip = async |origin: &RedisOrigin| {
        let change = Change::Put(Value::from("v").with_expiry(Some(hour)));
        origin.update(Update { change, ..put(&key("k"), "v", 1) }).await.unwrap();
        let Found::Value(value) = load(origin, "k").await.unwrap().found else { panic!("the key is missing") };
        value.expiry()
    };
    let [plain, expiring] =
        [false, true].map(|is_on| RedisOrigin::new(RedisConfig::new(server.url()).write_ttl(is_on)).unwrap());
    assert_eq!(round_trip(&plain).await, None);
    assert!((hour / 2..=hour).contains(&round_trip(&expiring).await.unwrap()));
    server.cli(&["ACL", "SETUSER", "default", "-pttl"]);
    assert_eq!([round_trip(&expiring).await, round_trip(&expiring).await], [Some(Duration::ZERO); 2]);
    assert_eq!(log.count("refuses PTTL"), 1);
}

#[tokio::test]
#[ignore = "needs redis"]
async fn connection_that_a_firewall_forgot_is_replaced() {
    let server = RedisServer::start();
    let firewall = Proxy::before(server.address()).await;
    let config = RedisConfig::new(firewall.url().replace("http", "redis"));
    let [writer, reader] = [(); 2].map(|()| RedisOrigin::new(config.clone()).unwrap());
    let write_and_read = async |text: &'static str| {
        writer.update(put(&key("k"), text, 1)).await.unwrap();
        assert_eq!(load(&reader, "k").await.unwrap(), Loaded::value(text));
    };
    write_and_read("fig").await;
    firewall.set(Mode::Forget);
    crate::let_connections_idle().await;
    tokio::time::timeout(Duration::from_secs(30), write_and_read("plum")).await.unwrap();
}
