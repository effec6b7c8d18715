//! Sends thousands of malformed requests, generated from seeds, over real sockets.
//!
//! `LARDER_FUZZ_ROUNDS` sets how many connections are tried.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use fastrand::Rng;
use http::StatusCode;
use http_body_util::BodyExt;
use larder_server::http::{HttpLimits, Request, Response, serve};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    time::timeout,
};

use crate::{
    http_api::client::{RawResponse, get},
    support::malformed_requests::{Script, generate_script, run_rounds},
};

const ROUNDS: u64 = 2_000;

const CONCURRENT_CONNECTIONS: usize = 128;

/// The body timeout. The handler must enforce it, because the listener doesn't.
const BODY_TIME_MAX: Duration = Duration::from_secs(2);

/// The time limit for one connection, far above the listener's timeouts in this test.
const ROUND_TIME_MAX: Duration = Duration::from_secs(30);

/// A request that is only embedded where a correct parser would not treat it as one.
const SMUGGLED: &str = "GET /smuggled HTTP/1.1\r\nHost: h\r\n\r\n";

fn valid_request(rng: &mut Rng, id: usize, body: &str) -> String {
    match rng.u8(..3) {
        0 => get(&format!("/{id}")),
        1 => format!("PUT /{id} HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n{body}", body.len()),
        _ => format!("\r\nHEAD /{id} HTTP/1.1\r\nX: {}\r\nhost:h\r\n\r\n", "y".repeat(rng.usize(..300))),
    }
}

/// Sends one script and checks the responses.
async fn run_round(seed: u64, address: std::net::SocketAddr) {
    let mut rng = Rng::with_seed(seed);
    let script = generate_script(&mut rng, SMUGGLED, |id| format!("/{id}"), valid_request);
    if let Some(bytes) = script.play(&mut rng, address, true).await {
        check_responses(seed, &script, bytes);
    }
}

fn check_responses(seed: u64, script: &Script, mut bytes: Vec<u8>) {
    let sent = script.bytes.escape_ascii();
    let interim_response = b"HTTP/1.1 100 Continue\r\n\r\n";
    let mut answered = Vec::new();
    let mut refused = None;
    while !bytes.is_empty() {
        assert!(refused.is_none(), "seed {seed}: something follows a refusal; sent {sent}");
        if bytes.starts_with(interim_response) {
            bytes.drain(..interim_response.len());
            continue;
        }
        let response =
            RawResponse::parse(&mut bytes).unwrap_or_else(|| panic!("seed {seed}: half an answer; sent {sent}"));
        match response.status {
            200 => answered.push(response.id()),
            status @ (400 | 431) => refused = Some(status),
            status => panic!("seed {seed}: status {status}; sent {sent}"),
        }
    }
    assert!(answered.len() <= script.len, "seed {seed}: {} answers; sent {sent}", answered.len());
    let expected: Vec<_> = (0..script.valid_count).map(|id| id.to_string()).collect();
    assert!(answered.starts_with(&expected), "seed {seed}: {answered:?} instead of {expected:?}; sent {sent}");
}

impl RawResponse {
    /// Returns the request ID. The handler echoes it in a header, so that it works for HEAD too.
    fn id(&self) -> String {
        let id = self.head.lines().find_map(|line| line.strip_prefix("id: "));
        id.expect("an answer of the handler has one").to_owned()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listener_survives_thousands_of_malformed_connections() {
    let seen = Arc::<Mutex<BTreeSet<String>>>::default();
    let handler = {
        let seen = seen.clone();
        move |request: Request| {
            let seen = seen.clone();
            async move {
                let path = request.uri().path().to_owned();
                let id = path.trim_start_matches('/').to_owned();
                seen.lock().unwrap().insert(path);
                if !matches!(timeout(BODY_TIME_MAX, request.into_body().collect()).await, Ok(Ok(_))) {
                    // Send no body, so that responses to GET and HEAD parse the same way.
                    let mut refusal = Response::default();
                    *refusal.status_mut() = StatusCode::BAD_REQUEST;
                    return refusal;
                }
                let mut response = Response::default();
                if let Ok(id) = id.parse() {
                    response.headers_mut().insert("id", id);
                }
                response
            }
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let limits = HttpLimits {
        head_time_max: Duration::from_secs(2),
        idle_time_max: Duration::from_secs(2),
        ..HttpLimits::default()
    };
    let server = tokio::spawn(serve(listener, handler, limits, async {
        let _ = stopped.await;
    }));

    run_rounds(ROUNDS, CONCURRENT_CONNECTIONS, ROUND_TIME_MAX, |seed| run_round(seed, address)).await;
    assert!(!seen.lock().unwrap().contains("/smuggled"));
    round_trip(address).await;
    stop.send(()).unwrap();
    assert_eq!(server.await.unwrap(), 0);
}

async fn round_trip(address: std::net::SocketAddr) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(get("/7").as_bytes()).await.unwrap();
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await.unwrap();
    assert_eq!(RawResponse::parse(&mut bytes).expect("an answer").id(), "7");
}
