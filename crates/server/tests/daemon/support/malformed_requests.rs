//! Generates malformed HTTP requests from a seed, and sends them.

use std::{net::SocketAddr, time::Duration};

use fastrand::Rng;
use larder_testkit::env::env_number;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};

/// The limit on chunks per script. Low enough that the listener never times out while they are sent.
const PIECES_MAX: usize = 20;

const HOSTILE_HEADERS: &[&str] = &[
    "Content-Length: 3\r\nTransfer-Encoding: chunked\r\n",
    "Transfer-Encoding: chunked\r\nContent-Length: 3\r\n",
    "Content-Length: 0\r\nContent-Length: 36\r\n",
    "Content-Length: 0\r\ncontent-length: 0\r\n",
    "Content-Length: 0,36\r\n",
    "Content-Length: +0\r\n",
    "Content-Length: -0\r\n",
    "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
    "Transfer-Encoding: chunked, gzip\r\n",
    "Transfer-Encoding : chunked\r\n",
    "X: y\r\n\tContent-Length: 36\r\n",
    "X: y\nContent-Length: 36\r\n",
    "X: a\0b\r\n",
    "Host: other\r\n",
];

const SPECIAL: &[u8] = b"\0\r\n\t :;,+-#%/?0159afxX\x7f\x80\xff";

/// The bytes to send on one connection, and bounds on the number of responses.
pub(crate) struct Script {
    pub(crate) bytes: Vec<u8>,
    /// An upper bound on the number of requests.
    pub(crate) len: usize,
    /// The number of leading requests that are valid and must get a response.
    pub(crate) valid_count: usize,
}

impl Script {
    /// Sends the script in random chunks and returns the responses, or `None` if the client chose to disconnect early.
    /// With `may_stay_open`, the client sometimes leaves closing the connection to the server.
    pub(crate) async fn play(&self, rng: &mut Rng, address: SocketAddr, may_stay_open: bool) -> Option<Vec<u8>> {
        let mut stream = TcpStream::connect(address).await.expect("the server is there");
        stream.set_nodelay(true).unwrap();
        let (mut read, mut write) = stream.split();
        let pieces = if rng.bool() { 1 } else { rng.usize(2..PIECES_MAX) };
        let disconnects_early = rng.u8(..20) == 0;
        let keeps_open = may_stay_open && rng.u8(..80) == 0;
        let writing = async {
            for piece in self.bytes.chunks(self.bytes.len().div_ceil(pieces)) {
                // An error means that the server closed the connection. Its responses are read below.
                if write.write_all(piece).await.is_err() {
                    break;
                }
                tokio::task::yield_now().await;
            }
            if !keeps_open {
                let _ = write.shutdown().await;
            }
        };
        if disconnects_early {
            writing.await;
            return None;
        }
        let mut bytes = Vec::new();
        let _ = tokio::join!(writing, read.read_to_end(&mut bytes));
        Some(bytes)
    }
}

/// Runs `round` once for each seed. `LARDER_FUZZ_ROUNDS` overrides `rounds`.
pub(crate) async fn run_rounds<F>(rounds: u64, concurrency: usize, time_max: Duration, round: impl Fn(u64) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut running = JoinSet::<()>::new();
    for seed in 0..env_number("LARDER_FUZZ_ROUNDS").unwrap_or(rounds) {
        if running.len() == concurrency {
            running.join_next().await.expect("some").expect("a good round");
        }
        let round = round(seed);
        running.spawn(async move { timeout(time_max, round).await.unwrap_or_else(|_| panic!("seed {seed} hangs")) });
    }
    running.join_all().await;
}

/// Generates a few pipelined requests. `valid_count` builds a valid request from an ID and a body, and `target` builds
/// the path of a malformed one. `smuggled` is only embedded where a correct parser would not treat it as a request.
pub(crate) fn generate_script(
    rng: &mut Rng,
    smuggled: &str,
    target: impl Fn(usize) -> String,
    good: impl Fn(&mut Rng, usize, &str) -> String,
) -> Script {
    let mut script = Script { bytes: Vec::new(), len: rng.usize(1..5), valid_count: 0 };
    let mut intact = true;
    for id in 0..script.len {
        // After a malformed request the framing is undefined, so stop embedding the smuggled request.
        let body = if intact { smuggled } else { "a plain body" };
        match rng.u8(..10) {
            0..5 => {
                script.bytes.extend(good(rng, id, body).bytes());
                script.valid_count += usize::from(intact);
            }
            5..7 => {
                let headers = *rng.choice(HOSTILE_HEADERS).expect("some");
                let target = target(id);
                script.bytes.extend(
                    format!("POST {target} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n0\r\n\r\n{body}").bytes(),
                );
                intact = false;
            }
            7 => {
                script.bytes.extend(chunked(rng, &target(id)).bytes());
                intact = false;
            }
            _ => {
                let mut bytes = good(rng, id, "a plain body").into_bytes();
                mutate(rng, &mut bytes);
                script.bytes.extend(bytes);
                intact = false;
            }
        }
    }
    script
}

fn chunked(rng: &mut Rng, target: &str) -> String {
    let size = *rng
        .choice(&["5", "05", "5;x=y", "5 ", "-5", "+5", "5,5", "0x5", "ffffffffffffffff", "10000000000000005"])
        .expect("some");
    let end = *rng.choice(&["0\r\n\r\n", "0\r\nT: t\r\n\r\n", "0\n\n", "0\r\n", ""]).expect("some");
    format!("POST {target} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n{size}\r\nhello\r\n{end}")
}

fn mutate(rng: &mut Rng, bytes: &mut Vec<u8>) {
    for _ in 0..rng.usize(1..4) {
        let at = rng.usize(..bytes.len());
        let special = *rng.choice(SPECIAL).expect("some");
        match rng.u8(..4) {
            0 => bytes[at] = special,
            1 => bytes.insert(at, special),
            2 => {
                bytes.drain(at..(at + rng.usize(1..6)).min(bytes.len()));
            }
            _ => bytes.truncate(at + 1),
        }
        if bytes.is_empty() {
            bytes.push(special);
        }
    }
}
