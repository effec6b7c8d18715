//! Tests the Redis origin against a real server.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

#[cfg(feature = "journal")]
#[path = "support/behind.rs"]
mod behind;
#[path = "redis/changes.rs"]
mod changes;
#[path = "redis/servers.rs"]
mod servers;

use std::{
    io::{BufRead, BufReader},
    net::SocketAddr,
    path::PathBuf,
    process::{Child, Command, Stdio},
    thread,
};

use larder_core::{
    Error, Key, LoadError, Loaded, Loader, Store, UpdateError, loader_contract, store_contract,
    testing::{
        loader::{LoaderFixture, SECRET, request},
        needs::needs,
        store::{self, delete, put},
    },
};
use larder_origin::{RedisConfig, RedisOrigin};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket},
};

/// The log messages that signal readiness, for a server and for a Sentinel.
const READY: [&str; 2] = ["eady to accept connections", "Sentinel ID is"];

fn key(name: impl AsRef<[u8]>) -> Key {
    Key::copy_from(name.as_ref()).unwrap()
}

/// Reserves a port on 127.0.0.1, the IP that Redis announces, until dropped. The socket is bound but not listening, so
/// connections are refused and the OS won't assign the port elsewhere, yet a server can listen on it.
struct ReservedPort(TcpSocket);

impl ReservedPort {
    fn reserve() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        // Redis sets `SO_REUSEADDR` too, which lets both sockets bind.
        socket.set_reuseaddr(true).unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        Self(socket)
    }

    fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
}

/// A `redis-server` process listening on a Unix socket and a loopback port.
struct RedisServer {
    dir: TempDir,
    address: SocketAddr,
    /// Keeps other tests off the server's ports, also while it is stopped.
    ports: Vec<ReservedPort>,
    /// Extra command-line arguments.
    args: Vec<String>,
    child: Option<Child>,
}

impl RedisServer {
    fn start() -> Self {
        Self::start_with(&[])
    }

    fn start_with(args: &[&str]) -> Self {
        let mut all = vec!["--save", "", "--appendonly", "no", "--masterauth", SECRET];
        all.extend(args);
        Self::start_in(tempfile::tempdir().unwrap(), all)
    }

    /// Starts a Sentinel, which needs a writable configuration file.
    fn sentinel(config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("sentinel.conf"), config).unwrap();
        Self::start_in(dir, vec!["--sentinel"])
    }

    fn start_in(dir: TempDir, args: Vec<&str>) -> Self {
        let args = args.into_iter().map(str::to_owned).collect();
        let port = ReservedPort::reserve();
        let mut server = Self { dir, address: port.address(), ports: vec![port], args, child: None };
        server.restart();
        server
    }

    fn restart(&mut self) {
        let mut command = Command::new("redis-server");
        if self.args == ["--sentinel"] {
            command.arg("sentinel.conf");
        }
        command.args(["--bind", "127.0.0.1", "--port", &self.address.port().to_string(), "--unixsocket", "socket"]);
        command.args(["--requirepass", SECRET]).args(&self.args);
        command.current_dir(self.dir.path()).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("redis-server can be started");
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
        self.child = Some(child);
        let is_ready = |line: &String| READY.iter().any(|ready| line.contains(ready));
        let mut log = Vec::new();
        let has_started = lines.by_ref().inspect(|line| log.push(line.clone())).any(|line| is_ready(&line));
        assert!(has_started, "redis-server ended:\n{}", log.join("\n"));
        thread::spawn(move || lines.for_each(drop));
    }

    fn stop(&mut self) {
        let mut child = self.child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    fn address(&self) -> SocketAddr {
        self.address
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("socket")
    }

    fn url(&self, password: &str) -> String {
        format!("redis+unix://{}?pass={password}", self.socket().display())
    }

    fn try_admin(&self) -> redis::RedisResult<redis::Connection> {
        redis::Client::open(self.url(SECRET))?.get_connection()
    }

    fn admin(&self) -> redis::Connection {
        self.try_admin().unwrap()
    }

    fn try_run<T: redis::FromRedisValue>(&self, args: &[&[u8]]) -> redis::RedisResult<T> {
        let mut command = redis::Cmd::new();
        for arg in args {
            command.arg(*arg);
        }
        command.query(&mut self.try_admin()?)
    }

    fn run<T: redis::FromRedisValue>(&self, args: &[&[u8]]) -> T {
        self.try_run(args).unwrap()
    }

    /// Runs a command with space-separated arguments.
    fn exec(&self, line: &str) {
        self.run::<()>(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }

    /// Returns true if the command succeeds and its reply contains `part`.
    fn reply_contains(&self, line: &str, part: &str) -> bool {
        self.try_run::<String>(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
            .is_ok_and(|result| result.contains(part))
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        if self.child.is_some() {
            self.stop();
        }
    }
}

struct RedisFixture {
    origin: RedisOrigin,
    server: RedisServer,
}

impl RedisFixture {
    fn new() -> Self {
        let server = RedisServer::start();
        let origin = RedisOrigin::new(RedisConfig::new(server.url(SECRET)).prefix("p:")).unwrap();
        Self { origin, server }
    }

    fn run<T: redis::FromRedisValue>(&self, args: &[&[u8]]) -> T {
        self.server.run(args)
    }
}

impl LoaderFixture for RedisFixture {
    fn loader(&self) -> &dyn Loader {
        &self.origin
    }

    fn put(&self, key: &Key, value: &[u8]) -> bool {
        self.run::<String>(&[b"SET", &[b"p:", key.as_bytes()].concat(), value]) == "OK"
    }

    fn hang(&self, _: &Key) -> bool {
        false
    }

    fn fail(&self, key: &Key) -> bool {
        self.run::<i64>(&[b"SADD", &[b"p:", key.as_bytes()].concat(), SECRET.as_bytes()]) == 1
    }
}

impl store::StoreFixture for RedisFixture {
    fn store(&self) -> &dyn Store {
        &self.origin
    }

    fn loader(&self) -> &dyn Loader {
        &self.origin
    }

    /// Not possible: SET accepts any key and value, and overwrites any type.
    fn reject(&self, _: &Key) -> bool {
        false
    }

    fn fail_temporarily(&self, _: &Key) -> bool {
        self.run::<String>(&[b"CONFIG", b"SET", b"maxmemory", b"1"]) == "OK"
    }

    fn disconnect_on_put(&self, _: &Key) -> bool {
        false
    }

    fn hang(&self, _: &Key) -> bool {
        false
    }
}

loader_contract!(needs "redis", contract, RedisFixture::new());
store_contract!(needs "redis", writes, RedisFixture::new());
#[cfg(feature = "journal")]
behind::behind_contract!(needs "redis", behind_writes, RedisFixture::new());

async fn load(origin: &RedisOrigin, name: &str) -> Result<Loaded, LoadError> {
    origin.load(request(&key(name))).await
}

#[tokio::test]
async fn requests_fail_while_the_server_is_down_and_recover_afterwards() {
    if !needs("redis") {
        return;
    }
    let mut redis = RedisFixture::new();
    for _ in 0..2 {
        redis.origin.update(put(&key("k"), "v", 1)).await.unwrap();
        assert_eq!(load(&redis.origin, "k").await.unwrap(), Loaded::value("v"));
        assert_eq!(redis.run::<String>(&[b"GET", b"p:k"]), "v");
        redis.server.stop();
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
async fn closed_idle_connection_does_not_fail_a_request() {
    if !needs("redis") {
        return;
    }
    let redis = RedisFixture::new();
    let close = || assert!(redis.run::<i64>(&[b"CLIENT", b"KILL", b"TYPE", b"normal", b"SKIPME", b"yes"]) > 0);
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
async fn write_without_permission_is_retryable() {
    if !needs("redis") {
        return;
    }
    let redis = RedisFixture::new();
    redis.origin.update(put(&key("k"), "v", 1)).await.unwrap();
    assert_eq!(redis.run::<String>(&[b"ACL", b"SETUSER", b"default", b"resetkeys", b"%R~*"]), "OK");
    for update in [put(&key("k"), "new", 2), delete(&key("k"), 3)] {
        let result = redis.origin.update(update).await;
        assert!(matches!(result, Err(UpdateError::Unreached(_))), "{result:?}");
    }
    assert_eq!(load(&redis.origin, "k").await.unwrap(), Loaded::value("v"));
}

#[tokio::test]
async fn wrong_type_error_affects_only_its_key() {
    if !needs("redis") {
        return;
    }
    let redis = RedisFixture::new();
    redis.run::<i64>(&[b"SADD", b"p:set", b"member"]);
    let error = load(&redis.origin, "set").await.unwrap_err();
    assert!(error.downcast_ref::<Error>().unwrap().is_about_one_key(), "{error}");
    assert_eq!(redis.run::<String>(&[b"ACL", b"SETUSER", b"default", b"-get"]), "OK");
    let error = load(&redis.origin, "set").await.unwrap_err();
    assert!(!error.downcast_ref::<Error>().unwrap().is_about_one_key(), "{error}");
}

/// Simulates a host name that moves to the new primary by renaming the socket.
#[tokio::test]
async fn client_reconnects_when_the_server_becomes_a_replica() {
    if !needs("redis") {
        return;
    }
    let (redis, other) = (RedisFixture::new(), RedisServer::start());
    redis.origin.update(put(&key("k"), "old", 1)).await.unwrap();
    let (host, port) = (other.address().ip().to_string(), other.address().port().to_string());
    assert_eq!(redis.run::<String>(&[b"REPLICAOF", host.as_bytes(), port.as_bytes()]), "OK");
    std::fs::rename(other.socket(), redis.server.socket()).unwrap();
    redis.origin.update(put(&key("k"), "new", 2)).await.unwrap();
    assert_eq!(load(&redis.origin, "k").await.unwrap(), Loaded::value("new"));
    assert_eq!(redis.run::<String>(&[b"GET", b"p:k"]), "new");
}

#[tokio::test]
async fn wrong_password_fails_without_being_revealed() {
    if !needs("redis") {
        return;
    }
    let server = RedisServer::start();
    let origin = RedisOrigin::new(RedisConfig::new(server.url("12345"))).unwrap();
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
