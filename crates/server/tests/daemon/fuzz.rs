//! Sends a daemon many malformed requests, generated from seeds. It must not crash, respond twice, or parse a body as a
//! request.
//!
//! `LARDER_FUZZ_ROUNDS` sets how many connections are tried.

use std::{net::SocketAddr, time::Duration};

use fastrand::Rng;
use larder_testkit::{daemon::Daemon, http::client::get};

use crate::support::{
    malformed_requests::{Script, generate_script, run_rounds},
    raw_response::RawResponse,
};

const ROUNDS: u64 = 600;

const CONCURRENT_CONNECTIONS: usize = 64;

/// The time limit for one connection.
const ROUND_TIME_MAX: Duration = Duration::from_secs(20);

const SMUGGLED_PATH: &str = "/v1/groups/default/keys/smuggled";

/// A request that is only embedded where a correct parser would not treat it as one.
const SMUGGLED: &str = "PUT /v1/groups/default/keys/smuggled HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n";

/// Generates a valid client request: a put, or a get whose response contains `id`.
fn valid_client_request(rng: &mut Rng, id: usize, body: &str) -> String {
    if rng.bool() {
        return format!(
            "\r\nGET {} HTTP/1.1\r\nX: {}\r\nhost:localhost\r\n\r\n",
            target(id),
            "y".repeat(rng.usize(..300))
        );
    }
    let len = body.len();
    format!("PUT /v1/groups/default/keys/{id} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len}\r\n\r\n{body}")
}

/// Generates a valid admin request. It has no body, because an unread body closes the connection.
fn valid_admin_request(rng: &mut Rng, _: usize, _: &str) -> String {
    let path = rng.choice(["/healthz", "/readyz", "/metrics"]).expect("some");
    format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")
}

/// Returns a path in an unknown group. The error response contains `id`.
fn target(id: usize) -> String {
    format!("/v1/groups/n{id}/keys/k")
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
    let round = |seed| async move {
        let mut rng = Rng::with_seed(seed);
        let script = generate_script(&mut rng, SMUGGLED, target, valid_request);
        if let Some(bytes) = script.play(&mut rng, address, false).await {
            check_responses(seed, &script, bytes, is_expected);
        }
    };
    run_rounds(ROUNDS, CONCURRENT_CONNECTIONS, ROUND_TIME_MAX, round).await;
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
