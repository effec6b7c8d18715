//! Benchmarks Redis and memcached over raw TCP, so that no client library adds overhead.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use larder_bench::Keys;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    keys::{self, Dataset},
    sides::{self, ExitResult, Target},
    turn::LocalGets,
};
use crate::clock::Stopwatch;

type WireResult<T> = Result<T, Box<dyn std::error::Error>>;

/// How long to wait for the server to accept connections.
const START_TIMEOUT: Duration = Duration::from_secs(10);

const START_RETRY_AFTER: Duration = Duration::from_millis(10);

/// The number of pipelined writes per batch when preloading.
const LOAD_BATCH: u64 = 100;

#[derive(Clone, Copy)]
pub(crate) enum WireProtocol {
    Redis,
    Memcached,
}

impl WireProtocol {
    /// Returns the command that starts the server, single-threaded and without persistence.
    fn command(self, port: u16) -> Command {
        let port = port.to_string();
        let arguments = match self {
            Self::Redis => [
                "redis-server",
                "--bind",
                "127.0.0.1",
                "--save",
                "",
                "--appendonly",
                "no",
                "--io-threads",
                "1",
                "--port",
            ]
            .to_vec(),
            Self::Memcached => {
                ["memcached", "-l", "127.0.0.1", "-U", "0", "-t", "1", "-m", "2048", "-u", "nobody", "-p"].to_vec()
            }
        };
        let mut command = Command::new(arguments[0]);
        command.args(&arguments[1..]).arg(port).stdin(Stdio::null()).stdout(Stdio::null());
        command
    }

    fn write_get(self, out: &mut Vec<u8>, index: u64) {
        let key = keys::key(index);
        match self {
            Self::Redis => {
                out.extend_from_slice(b"*2\r\n$3\r\nGET\r\n$16\r\n");
                out.extend_from_slice(&key);
            }
            Self::Memcached => {
                out.extend_from_slice(b"get ");
                out.extend_from_slice(&key);
            }
        }
        out.extend_from_slice(b"\r\n");
    }

    fn write_set(self, out: &mut Vec<u8>, index: u64, value_len: usize) {
        let key = keys::key(index);
        let key = keys::text(&key);
        let head = match self {
            Self::Redis => format!("*3\r\n$3\r\nSET\r\n$16\r\n{key}\r\n${value_len}\r\n"),
            Self::Memcached => format!("set {key} 0 0 {value_len}\r\n"),
        };
        out.extend_from_slice(head.as_bytes());
        out.extend_from_slice(&keys::value(index, value_len));
        out.extend_from_slice(b"\r\n");
    }

    fn stored_reply(self) -> &'static [u8] {
        match self {
            Self::Redis => b"+OK\r\n",
            Self::Memcached => b"STORED\r\n",
        }
    }

    /// Returns the stats request, the name of the hit counter, and the response's terminator.
    fn statistics(self) -> (&'static [u8], &'static str, &'static [u8]) {
        match self {
            Self::Redis => (b"INFO stats\r\n", "keyspace_hits:", b"\r\n\r\n"),
            Self::Memcached => (b"stats\r\n", "STAT get_hits ", b"END\r\n"),
        }
    }
}

/// The framing around each value in a response.
struct ResponseFormat {
    wire: WireProtocol,
    value_len: usize,
    /// The bytes before the value. For memcached, only those after the key.
    head: Vec<u8>,
    len: usize,
}

impl ResponseFormat {
    fn new(wire: WireProtocol, value_len: usize) -> Self {
        let (head, key_len, tail_len) = match wire {
            WireProtocol::Redis => (format!("${value_len}\r\n"), 0, 2),
            WireProtocol::Memcached => {
                (format!(" 0 {value_len}\r\n"), b"VALUE ".len() + keys::KEY_LEN, b"\r\nEND\r\n".len())
            }
        };
        let len = key_len + head.len() + value_len + tail_len;
        Self { wire, value_len, head: head.into_bytes(), len }
    }

    /// Returns whether a response is correct for the key at `index`. It must have the expected length.
    fn is_expected_response(&self, index: u64, response: &[u8]) -> bool {
        let rest = match self.wire {
            WireProtocol::Redis => Some(response),
            WireProtocol::Memcached => {
                response.strip_prefix(b"VALUE ").and_then(|rest| rest.strip_prefix(&keys::key(index)))
            }
        };
        let value = rest.and_then(|rest| rest.strip_prefix(&self.head[..]));
        value.is_some_and(|value| keys::is_expected_value(index, self.value_len, &value[..self.value_len]))
    }
}

/// A server process that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _result = self.0.kill();
        let _result = self.0.wait();
    }
}

pub(crate) fn serve(wire: WireProtocol, dataset: Dataset) -> ExitResult {
    let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    let mut command = wire.command(port);
    let program = command.get_program().to_string_lossy().into_owned();
    let server = Server(command.spawn().map_err(|error| format!("{program} could not be started: {error}"))?);
    let address = format!("127.0.0.1:{port}");
    let mut connection = connect(&address)?;
    load(wire, &mut connection, dataset)?;
    sides::run_external_server_control(server.0.id(), &address, || read_hit_count(wire, &mut connection))
}

#[expect(
    clippy::disallowed_methods,
    reason = "this process has nothing else to do, and the server does not signal readiness"
)]
fn connect(address: &str) -> WireResult<TcpStream> {
    let watch = Stopwatch::start();
    loop {
        match TcpStream::connect(address) {
            Ok(connection) => return Ok(connection),
            Err(error) if watch.elapsed() > START_TIMEOUT => return Err(error.into()),
            Err(_) => std::thread::sleep(START_RETRY_AFTER),
        }
    }
}

fn load(wire: WireProtocol, connection: &mut TcpStream, dataset: Dataset) -> WireResult<()> {
    let mut out = Vec::new();
    for first in (0..dataset.keys).step_by(LOAD_BATCH as usize) {
        let batch = first..dataset.keys.min(first + LOAD_BATCH);
        let mut responses = vec![0; wire.stored_reply().len() * batch.clone().count()];
        out.clear();
        batch.for_each(|index| wire.write_set(&mut out, index, dataset.value_len));
        connection.write_all(&out)?;
        connection.read_exact(&mut responses)?;
        if responses.chunks(wire.stored_reply().len()).any(|response| response != wire.stored_reply()) {
            return Err("the server rejected a write during preloading".into());
        }
    }
    Ok(())
}

fn read_hit_count(wire: WireProtocol, connection: &mut TcpStream) -> WireResult<u64> {
    let (request, name, end) = wire.statistics();
    connection.write_all(request)?;
    let mut response = Vec::new();
    let mut part = [0; 4096];
    while !response.ends_with(end) {
        match connection.read(&mut part)? {
            0 => return Err("a server ended early".into()),
            len => response.extend_from_slice(&part[..len]),
        }
    }
    let response = String::from_utf8(response)?;
    let count =
        response.lines().find_map(|line| line.strip_prefix(name)).ok_or("the server's stats have no hit counter")?;
    Ok(count.trim().parse()?)
}

/// Runs the client with one connection per caller. Each sends `pipeline` gets and reads all responses before sending
/// more.
pub(crate) async fn run_client(wire: WireProtocol, pipeline: usize, target: &Target) -> ExitResult {
    let idle: Arc<Mutex<Vec<PipelinedConnection>>> = Arc::default();
    let server = target.clone();
    target
        .run_batched_trials(pipeline as u64, LocalGets::default, move |index| {
            let (idle, server) = (idle.clone(), server.clone());
            async move {
                let connection = idle.lock().pop();
                let mut connection = match connection {
                    Some(connection) => connection,
                    None => match PipelinedConnection::open(wire, pipeline, &server).await {
                        Ok(connection) => connection,
                        Err(_) => return false,
                    },
                };
                let is_right = connection.get(index).await.unwrap_or(false);
                if is_right {
                    idle.lock().push(connection);
                }
                is_right
            }
        })
        .await
}

struct PipelinedConnection {
    stream: tokio::net::TcpStream,
    frame: ResponseFormat,
    pipeline: usize,
    keys: Keys,
    requested: Vec<u64>,
    out: Vec<u8>,
    responses: Vec<u8>,
}

impl PipelinedConnection {
    async fn open(wire: WireProtocol, pipeline: usize, target: &Target) -> std::io::Result<Self> {
        let stream = tokio::net::TcpStream::connect(&*target.address).await?;
        stream.set_nodelay(true)?;
        let keys = Keys::new(target.distribution, target.dataset.keys, u64::from(stream.local_addr()?.port()));
        let frame = ResponseFormat::new(wire, target.dataset.value_len);
        Ok(Self { stream, frame, pipeline, keys, requested: Vec::new(), out: Vec::new(), responses: Vec::new() })
    }

    /// Gets a batch of keys, starting with `index`. Returns whether all values are correct.
    async fn get(&mut self, index: u64) -> std::io::Result<bool> {
        self.requested.clear();
        self.requested.push(index);
        self.requested.extend(self.keys.by_ref().take(self.pipeline - 1));
        self.out.clear();
        self.requested.iter().for_each(|index| self.frame.wire.write_get(&mut self.out, *index));
        self.stream.write_all(&self.out).await?;
        let len = self.frame.len * self.pipeline;
        self.responses.clear();
        self.responses.reserve(len);
        while self.responses.len() < len {
            if self.stream.read_buf(&mut self.responses).await? == 0 {
                return Ok(false);
            }
        }
        let mut responses = self.requested.iter().zip(self.responses.chunks(self.frame.len));
        Ok(self.responses.len() == len
            && responses.all(|(index, response)| self.frame.is_expected_response(*index, response)))
    }
}
