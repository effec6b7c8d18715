//! Sends a daemon many malformed requests, generated from seeds. It must not crash, respond twice, or parse a body as a
//! request.
//!
//! `LARDER_FUZZ_ROUNDS` sets how many connections are tried.

use std::{net::SocketAddr, time::Duration};

use fastrand::Rng;
use larder_testkit::{env::env_number, http::client::get};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};

use crate::{
    process::Daemon,
    support::{
        malformed_requests::{Script, generate_script},
        raw_response::RawResponse,
    },
};

const ROUNDS: u64 = 600;

const CONCURRENT_CONNECTIONS: usize = 64;

/// The limit on the number of chunks that a script is split into.
const PIECES_MAX: usize = 20;

/// The time limit for one connection.
const ROUND_TIME_MAX: Duration = Duration::from_secs(20);

const SMUGGLED_PATH: &str = "/v1/groups/default/keys/smuggled";

/// A request that is only embedded where a correct parser would not treat it as one.
const SMUGGLED: &str = "PUT /v1/groups/default/keys/smuggled HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\n\r\n";

/// Generates a valid client request: a put, or a get whose response contains `id`.
fn valid_client_request(rng: &mut Rng, id: usize, body: &str) -> String {
    if rng.bool() {
        return format!("\r\nGET {} HTTP/1.1\r\nX: {}\r\nhost:h\r\n\r\n", target(id), "y".repeat(rng.usize(..300)));
    }
    let len = body.len();
    format!("PUT /v1/groups/default/keys/{id} HTTP/1.1\r\nHost: h\r\nContent-Length: {len}\r\n\r\n{body}")
}

/// Generates a valid admin request. It has no body, because an unread body closes the connection.
fn valid_admin_request(rng: &mut Rng, _: usize, _: &str) -> String {
    let path = rng.choice(["/healthz", "/readyz", "/metrics"]).expect("some");
    format!("GET {path} HTTP/1.1\r\nHost: h\r\n\r\n")
}

/// Returns a path in an unknown group. The error response contains `id`.
fn target(id: usize) -> String {
    format!("/v1/groups/n{id}/keys/k")
}

/// Sends a script and returns the bytes received, or `None` if the client disconnected without reading.
async fn play(rng: &mut Rng, script: &Script, address: SocketAddr) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect(address).await.expect("the daemon is there");
    stream.set_nodelay(true).unwrap();
    let (mut read, mut write) = stream.split();
    let pieces = if rng.bool() { 1 } else { rng.usize(2..PIECES_MAX) };
    let piece = script.bytes.len().div_ceil(pieces);
    let writing = async {
        for piece in script.bytes.chunks(piece) {
            // An error means that the daemon closed the connection. Its responses are read below.
            if write.write_all(piece).await.is_err() {
                break;
            }
            tokio::task::yield_now().await;
        }
        let _ = write.shutdown().await;
    };
    if rng.u8(..20) == 0 {
        writing.await;
        return None;
    }
    let mut bytes = Vec::new();
    let _ = tokio::join!(writing, read.read_to_end(&mut bytes));
    Some(bytes)
}

fn check_responses(seed: u64, script: &Script, mut bytes: Vec<u8>, is_expected: fn(usize, &RawResponse) -> bool) {
    let sent = script.bytes.escape_ascii();
    let interim_response = b"HTTP/1.1 100 Continue\r\n\r\n";
    let mut responses: Vec<RawResponse> = Vec::new();
    while !bytes.is_empty() {
        if bytes.starts_with(interim_response) {
            bytes.drain(..interim_response.len());
            continue;
        }
        let after_last = responses.last().is_some_and(RawResponse::closes_connection);
        assert!(!after_last, "seed {seed}: something follows the last answer; sent {sent}");
        let response =
            RawResponse::parse(&mut bytes).unwrap_or_else(|| panic!("seed {seed}: half an answer; sent {sent}"));
        assert!(response.status < 500, "seed {seed}: {response:?}; sent {sent}");
        responses.push(response);
    }
    assert!(responses.len() <= script.len, "seed {seed}: {} answers; sent {sent}", responses.len());
    assert!(responses.len() >= script.valid_count, "seed {seed}: only {} answers; sent {sent}", responses.len());
    for (id, response) in responses.iter().take(script.valid_count).enumerate() {
        assert!(is_expected(id, response), "seed {seed}, request {id}: {response:?}; sent {sent}");
    }
}

async fn fuzz(
    daemon: &Daemon,
    address: SocketAddr,
    valid_request: fn(&mut Rng, usize, &str) -> String,
    is_expected: fn(usize, &RawResponse) -> bool,
) {
    let rounds = env_number("LARDER_FUZZ_ROUNDS").unwrap_or(ROUNDS);
    let mut running = JoinSet::new();
    for seed in 0..rounds {
        if running.len() == CONCURRENT_CONNECTIONS {
            running.join_next().await.expect("some").expect("a good round");
        }
        running.spawn(async move {
            let mut rng = Rng::with_seed(seed);
            let script = generate_script(&mut rng, SMUGGLED, target, valid_request);
            let played = timeout(ROUND_TIME_MAX, play(&mut rng, &script, address)).await;
            if let Some(bytes) = played.unwrap_or_else(|_| panic!("seed {seed} hangs")) {
                check_responses(seed, &script, bytes, is_expected);
            }
        });
    }
    while let Some(result) = running.join_next().await {
        result.expect("a good round");
    }
    assert_eq!(daemon.send(get(SMUGGLED_PATH)).await.status, 404, "a body was taken for a request");
    assert_eq!(daemon.readiness_status().await, 200);
    assert!(!daemon.stderr().contains("panicked"), "{}", daemon.stderr());
}

#[tokio::test]
async fn client_listener_survives_malformed_requests() {
    let daemon = Daemon::start_default().await;
    fuzz(&daemon, daemon.client_address, valid_client_request, |id, response| match response.status {
        204 => true,
        404 => response.text().contains(&format!("n{id}")),
        _ => false,
    })
    .await;
}

#[tokio::test]
async fn admin_listener_survives_malformed_requests() {
    let daemon = Daemon::start_default().await;
    fuzz(&daemon, daemon.admin_address, valid_admin_request, |_, response| response.status == 200).await;
}
