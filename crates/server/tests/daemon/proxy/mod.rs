//! The proxy's port, with real sockets on both sides. The library's tests cover the rules of caching.

mod clients;
mod misses;
mod rules;
mod sites;

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::Request,
    response::Response,
};
use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream};
use http::{HeaderName, Method};
use http_body_util::Full;
use larder_testkit::{
    certificates::{Authority, YEAR},
    daemon::{Daemon, FREE_PORTS, output_of, run_larder},
    http::client::{self, HttpResponse, RequestError, request, within},
    loopback::ReservedPort,
    poll::poll_until,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{RwLock, watch},
};

use crate::{
    console::problems::{assert_says, named, wait_for_detail},
    gossip::{join_with, start_three_nodes, wait_until_settled},
};

/// Generous, to allow for busy machines.
const TIME_MAX: Duration = Duration::from_secs(60);

const FRESH: (&str, &str) = ("reply-cache-control", "max-age=600");

/// An application that responds with the request as it got it. It copies each header `reply-NAME` to the response as
/// `NAME`, and takes its status from `status`.
struct Site {
    address: SocketAddr,
    /// The number of requests for each target.
    requests: Arc<Mutex<HashMap<String, usize>>>,
    is_held: watch::Sender<bool>,
}

impl Site {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let site = Self {
            address: listener.local_addr().unwrap(),
            requests: Arc::default(),
            is_held: watch::Sender::new(false),
        };
        let (requests, is_held) = (site.requests.clone(), site.is_held.clone());
        let app = Router::new().fallback(async move |request: Request| {
            *requests.lock().unwrap().entry(request.uri().to_string()).or_default() += 1;
            is_held.subscribe().wait_for(|is_held| !is_held).await.unwrap();
            Self::echo(request).await
        });
        tokio::spawn(axum::serve(listener, app).into_future());
        site
    }

    async fn echo(request: Request) -> Response {
        let ((head, body), mut response) = (request.into_parts(), Response::builder());
        let mut text = format!("{} {}\n", head.method, head.uri);
        for (name, value) in &head.headers {
            text += &format!("{name}: {}\n", value.to_str().unwrap());
            if let Some(name) = name.as_str().strip_prefix("reply-") {
                response = response.header(name.parse::<HeaderName>().unwrap(), value);
            } else if name == "status" {
                response = response.status(value.as_bytes());
            }
        }
        // Without a length, as most applications send their pages.
        let pieces = [text.into(), to_bytes(body, usize::MAX).await.unwrap()];
        response.body(Body::from_stream(stream::iter(pieces).map(Ok::<_, std::io::Error>))).unwrap()
    }

    fn request_count(&self) -> usize {
        self.requests.lock().unwrap().values().sum()
    }
}

fn table(upstream: SocketAddr, rest: &str) -> String {
    format!("[proxy]\nlisten = '127.0.0.1:0'\nupstream = 'http://{upstream}'\n{rest}\n")
}

async fn start_proxy(upstream: SocketAddr, rest: &str) -> Daemon {
    Daemon::start(&format!("{FREE_PORTS}access_log = true\n{}", table(upstream, rest))).await
}

/// Sends `request` for the site's host, `larder`.
async fn send_request(address: SocketAddr, mut request: Request<Full<Bytes>>) -> Result<HttpResponse, RequestError> {
    request.headers_mut().insert("host", "larder".parse().unwrap());
    client::send_request(address, request).await
}

async fn get(node: &Daemon, path: &str, headers: &[(&str, &str)]) -> HttpResponse {
    send_request(node.proxy_address.unwrap(), request(Method::GET, path, headers, "")).await.unwrap()
}

fn is_hit(response: &HttpResponse) -> bool {
    response.header("cache-status").starts_with("larder; hit")
}

/// Reads up to the first occurrence of `end`, and returns all that in lower case.
async fn read_until(socket: &mut TcpStream, end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        text.push(within(TIME_MAX, end, socket.read_u8()).await.unwrap().into());
    }
    text.to_lowercase()
}

/// Sends the head of a request, and returns the client's socket, the upstream's, and the head as it arrives there.
async fn connect_through(node: &Daemon, upstream: &TcpListener, head: &str) -> (TcpStream, TcpStream, String) {
    let mut client = TcpStream::connect(node.proxy_address.unwrap()).await.unwrap();
    client.write_all(format!("{head}\r\nhost: h\r\n\r\n").as_bytes()).await.unwrap();
    let (mut server, _) = within(TIME_MAX, "the request", upstream.accept()).await.unwrap();
    let head = read_until(&mut server, "\r\n\r\n").await;
    (client, server, head)
}

#[tokio::test]
async fn requests_and_responses_pass_unchanged_and_reach_nothing_of_larder() {
    let site = Site::start().await;
    let node = start_proxy(
        site.address,
        "[security]\nopen_metrics = true\n[[security.tokens]]\nname = 'a'\ntoken = 'a-long-secret-for-the-api'\nmay = ['read']",
    )
    .await;
    let long = format!("/{}?{}", "a/".repeat(2_048), "q".repeat(4_096));
    for (method, target, status) in [
        ("GET", "/", "200"),
        ("GET", "/v1/groups/pages/keys/k", "302"),
        ("GET", "//a/../%2f%41?b=%zz&&", "401"),
        ("POST", "/metrics", "400"),
        ("PROPFIND", &long, "207"),
        ("OPTIONS", "*", "500"),
    ] {
        let headers = [
            ("status", status),
            ("reply-set-cookie", "a=1"),
            ("reply-set-cookie", "b=2"),
            ("x-forwarded-host", "forged"),
        ];
        let body = if method == "GET" { "" } else { "the body" };
        let sent = request(method.parse().unwrap(), target, &headers, body);
        let response = send_request(node.proxy_address.unwrap(), sent).await.unwrap();
        let text = response.text();
        assert_eq!(
            (response.status.to_string(), text.lines().next()),
            (status.into(), Some(&*format!("{method} {target}")))
        );
        for line in ["host: larder", "x-forwarded-host: larder", "x-forwarded-for: 127.0.0.1", "via: 1.1 larder"] {
            assert!(text.lines().any(|it| it == line) && text.ends_with(body), "{line} in {text}");
        }
        assert_eq!((response.headers.get_all("set-cookie").iter().count(), response.header("via")), (2, "1.1 larder"));
    }
    let [first, second] = [get(&node, &long, &[FRESH]).await, get(&node, &long, &[]).await];
    assert!(is_hit(&second) && first.body == second.body);
    let metrics = node.get_admin("/metrics").await;
    assert_eq!(metrics.sample(r#"larder_proxy_requests_total{cache="hit",status="2xx"}"#), 1);
    assert_eq!(metrics.sample(r#"larder_proxy_upstream_requests_total{result="error"}"#), 1);
    poll_until(TIME_MAX, "the access log", async || {
        node.stderr().contains(r#"host="larder" method=POST path=/metrics status=400"#)
    })
    .await;
}

#[tokio::test]
async fn bodies_events_and_websockets_stream_and_the_endless_ones_end_with_a_drain() {
    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let rest = table(upstream.local_addr().unwrap(), "default_ttl = '1m'");
    let node = Daemon::start(&format!("{FREE_PORTS}drain_timeout = '10m'\n{rest}")).await;

    let upgrade = "GET /chat HTTP/1.1\r\nconnection: keep-alive, Upgrade\r\nupgrade: websocket";
    let (mut chat, mut chat_server, head) = connect_through(&node, &upstream, upgrade).await;
    assert!(head.contains("connection: upgrade\r\n") && head.contains("upgrade: websocket\r\n"), "{head}");
    chat_server.write_all(b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\nhello").await.unwrap();
    assert!(read_until(&mut chat, "hello").await.starts_with("http/1.1 101"));
    chat.write_all(b"\0\nno HTTP\n").await.unwrap();
    read_until(&mut chat_server, "\0\nno HTTP\n").await;

    let (mut events, mut events_server, _) = connect_through(&node, &upstream, "GET /events HTTP/1.1").await;
    events_server.write_all(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\ndata: 1\n\n").await.unwrap();
    read_until(&mut events, "data: 1\n\n").await;

    let (mut upload, mut upload_server, _) =
        connect_through(&node, &upstream, "PUT /file HTTP/1.1\r\ntransfer-encoding: chunked").await;
    upload.write_all(b"4\r\nhalf\r\n").await.unwrap();
    read_until(&mut upload_server, "half").await;

    assert_eq!(node.get_admin("/readyz/proxy").await.status, 200);
    node.signal(rustix::process::Signal::TERM);
    read_until(&mut events, "\r\n0\r\n\r\n").await;
    assert_eq!(node.get_admin("/readyz/proxy").await.status, 503);
    assert_eq!(within(TIME_MAX, "the tunnel's end", chat.read(&mut [0])).await.unwrap(), 0);
    upload.write_all(b"4\r\nrest\r\n0\r\n\r\n").await.unwrap();
    read_until(&mut upload_server, "rest").await;
    upload_server.write_all(b"HTTP/1.1 201 Created\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    read_until(&mut upload, "201 Created").await;
    assert_eq!(within(TIME_MAX, "the drain", node.exit_code()).await, Some(0));
}

#[tokio::test]
async fn download_beyond_the_size_limit_passes_in_bounded_memory() {
    const MIB: usize = 1 << 20;
    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = start_proxy(upstream.local_addr().unwrap(), "default_ttl = '1m'").await;
    let (mut client, mut server, _) = connect_through(&node, &upstream, "GET /file HTTP/1.0").await;
    let before = node.resident_bytes();
    let send = async {
        server.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        tokio::io::copy(&mut tokio::io::repeat(b'a').take(200 * MIB as u64), &mut server).await.unwrap();
        let growth = node.resident_bytes().saturating_sub(before);
        server.shutdown().await.unwrap();
        growth
    };
    let receive = async {
        read_until(&mut client, "\r\n\r\n").await;
        tokio::io::copy(&mut client, &mut tokio::io::sink()).await.unwrap()
    };
    let (growth, len) = tokio::join!(send, receive);
    assert!(len == 200 * MIB as u64 && growth < 64 * MIB, "{len} bytes took {growth}");
}

#[tokio::test]
async fn failures_of_the_upstream_become_502_and_504_and_a_problem() {
    let port = ReservedPort::reserve();
    let node = start_proxy(port.address(), "").await;
    assert_eq!(get(&node, "/", &[]).await.status, 502);
    assert_says(&named(&node, "upstream").await, "detail", "refused");

    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = start_proxy(upstream.local_addr().unwrap(), "").await;
    // Only a safe request is sent again after the connection has closed.
    let (mut client, server, _) = connect_through(&node, &upstream, "POST /a HTTP/1.1").await;
    drop(server);
    read_until(&mut client, "502 Bad Gateway").await;
    let (mut client, server, _) = connect_through(&node, &upstream, "GET /a HTTP/1.1").await;
    drop(server);
    let (mut server, _) = within(TIME_MAX, "the second attempt", upstream.accept()).await.unwrap();
    read_until(&mut server, "\r\n\r\n").await;
    // A truncated body is neither passed off as complete nor cached.
    let truncated = "HTTP/1.1 200 OK\r\ncache-control: max-age=60\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n";
    server.write_all(truncated.as_bytes()).await.unwrap();
    read_until(&mut client, "\r\na\r\n").await;
    drop(server);
    assert_eq!(within(TIME_MAX, "the end", client.read(&mut [0])).await.unwrap(), 0);
    connect_through(&node, &upstream, "GET /a HTTP/1.1").await;

    let node = start_proxy(upstream.local_addr().unwrap(), "timeout = '50ms'").await;
    assert_eq!(get(&node, "/", &[]).await.status, 504);
}

#[tokio::test]
#[ignore = "needs curl"]
async fn http_2_works_with_and_without_tls_and_a_renewed_certificate_is_used() {
    let (site, first, second) = (Site::start().await, Authority::new(), Authority::new());
    let [cert, key] = first.issue("site", &["127.0.0.1"], YEAR);
    let (plain, tls) = (
        start_proxy(site.address, "").await,
        start_proxy(site.address, &format!("cert = {cert:?}\nkey = {key:?}")).await,
    );
    let curl = async |url: String, ca: &Authority| {
        let mut curl = std::process::Command::new("curl");
        curl.args(
            "-q -s --noproxy * --http2-prior-knowledge -w %{http_version} -H cookie:a -H cookie:b -d body".split(' '),
        );
        curl.arg("--cacert").arg(ca.ca()).arg(url);
        String::from_utf8(output_of(curl).await.stdout).unwrap()
    };
    for (scheme, address) in [("http", plain.proxy_address.unwrap()), ("https", tls.proxy_address.unwrap())] {
        let text = curl(format!("{scheme}://{address}/a"), &first).await;
        for part in
            ["POST /a\n", "cookie: a; b\n", &format!("\nhost: {address}\n"), &format!("proto: {scheme}\n"), "\nbody2"]
        {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
    for (renewed, file) in second.issue("site", &["127.0.0.1"], YEAR).into_iter().zip([cert, key]) {
        std::fs::copy(renewed, file).unwrap();
    }
    let url = format!("https://{}/", tls.proxy_address.unwrap());
    poll_until(TIME_MAX, "the renewal", async || curl(url.clone(), &second).await.ends_with("body2")).await;
}

#[tokio::test]
async fn crowd_on_three_nodes_shares_one_request_and_purges_reach_all() {
    let site = Site::start().await;
    let nodes = start_three_nodes(&table(site.address, "trusted_proxies = ['127.0.0.0/8']")).await;
    let headers = [FRESH, ("reply-surrogate-key", "a b"), ("reply-vary", "accept-encoding")];
    site.is_held.send_replace(true);
    let mut clients = Vec::new();
    for node in nodes.iter().cycle().take(300) {
        let lines = String::from_iter(headers.map(|(name, value)| format!("{name}: {value}\r\n")));
        clients.push(TcpStream::connect(node.proxy_address.unwrap()).await.unwrap());
        let head = format!("GET /blog/a?b HTTP/1.1\r\nhost: larder\r\n{lines}\r\n");
        clients.last_mut().unwrap().write_all(head.as_bytes()).await.unwrap();
    }
    site.is_held.send_replace(false);
    for client in &mut clients {
        assert!(read_until(client, "GET /blog/a?b").await.starts_with("http/1.1 200"));
    }
    assert_eq!(site.request_count(), 1);

    let secure = [&headers[..], &[("x-forwarded-proto", "https")]].concat();
    let address = nodes[0].client_address.to_string();
    let purges = [("--url", "https://LARDER/blog/a?b"), ("--prefix", "larder/blog/"), ("--tag", "b")];
    for (round, (flag, name)) in purges.into_iter().enumerate() {
        let output = run_larder(&["invalidate", "pages", flag, name, "--node", &address]).await;
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        let round = round.to_string();
        for (node, headers) in nodes.iter().flat_map(|node| [(node, &headers[..]), (node, &secure)]) {
            let response = get(node, "/blog/a?b", &[headers, &[("round", &round)]].concat()).await;
            assert!(response.text().contains(&format!("round: {round}\n")), "{flag} has left the page");
        }
    }
    assert_eq!(site.request_count(), 1 + 2 * purges.len());
    let output = run_larder(&["invalidate", "pages", "--prefix", "larder/blog", "--node", &address]).await;
    assert!(String::from_utf8_lossy(&output.stderr).contains("ends with a slash"), "{output:?}");
    let output = run_larder(&["invalidate", "pages", "--url", "www.larder/blog/a", "--node", &address]).await;
    let hint = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && hint.contains("no cached page of the host \"www.larder\""), "{output:?}");
}

#[tokio::test]
async fn rolling_restart_under_load_fails_no_request_and_keeps_the_pages() {
    const PAGES: usize = 1_000;
    let site = Site::start().await;
    let config = table(site.address, "");
    let mut nodes = Vec::from(start_three_nodes(&config).await);
    // Like a load balancer, the clients turn away from a node before it stops.
    let addresses = RwLock::new(Vec::from_iter(nodes.iter().map(|node| node.proxy_address.unwrap())));
    let pass = async |round: usize| {
        let callers = (0..4).map(async |caller| {
            for page in (caller..PAGES).step_by(4) {
                let (addresses, path) = (addresses.read().await, format!("/{page}"));
                let address = addresses[(page + round) % addresses.len()];
                let response = send_request(address, request(Method::GET, &path, &[FRESH], "")).await.unwrap();
                assert!(response.status == 200 && response.text().starts_with(&format!("GET {path}\n")));
            }
        });
        join_all(callers).await;
    };
    pass(0).await;
    let restarts = async {
        for name in ["d", "e", "f"] {
            addresses.write().await.remove(0);
            nodes.remove(0).stop_within(TIME_MAX).await;
            nodes.push(join_with(name, &Vec::from_iter(&nodes), &config).await);
            addresses.write().await.push(nodes[2].proxy_address.unwrap());
        }
        wait_until_settled(&Vec::from_iter(&nodes)).await;
    };
    tokio::select! {
        () = restarts => {}
        _ = stream::iter(1..).for_each(async |round| pass(round).await) => {}
    }
    pass(0).await;
    assert!(site.request_count() < PAGES + PAGES / 100, "{} requests", site.request_count());
}

#[tokio::test]
async fn refusal_of_an_upload_that_the_application_has_not_read_reaches_the_client() {
    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = start_proxy(upstream.local_addr().unwrap(), "").await;
    for _ in 0..20 {
        let (client, mut server, _) =
            connect_through(&node, &upstream, "PUT /a HTTP/1.1\r\ncontent-length: 999999999").await;
        let (mut from_proxy, mut to_proxy) = client.into_split();
        let _upload = tokio::spawn(async move { tokio::io::copy(&mut tokio::io::repeat(0), &mut to_proxy).await });
        server.read_exact(&mut vec![0; 1 << 20]).await.unwrap();
        server.write_all(b"HTTP/1.1 413 No\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        drop(server);
        let mut status = [0; 12];
        from_proxy.read_exact(&mut status).await.unwrap();
        assert_eq!(str::from_utf8(&status), Ok("HTTP/1.1 413"));
    }
}

#[tokio::test]
async fn site_is_up_while_the_node_waits_for_its_registry() {
    let (site, [etcd, proxy, admin]) = (Site::start().await, [(); 3].map(|()| ReservedPort::reserve()));
    let config = format!(
        "{}[cluster]\ndiscovery = 'etcd'\nname = 'c'\nmin_members = 1\netcd = ['http://{}']\n{}",
        FREE_PORTS.replace("admin = '127.0.0.1:0'", &format!("admin = '{}'", admin.address())),
        etcd.address(),
        table(site.address, "").replace("127.0.0.1:0", &proxy.address().to_string()),
    );
    let node = Daemon::start_without_waiting(&config);
    let status = async |port: &ReservedPort, path| {
        send_request(port.address(), request(Method::GET, path, &[], "")).await.ok().map(|response| response.status)
    };
    poll_until(TIME_MAX, "the probe", async || status(&admin, "/readyz/proxy").await == Some(200)).await;
    assert_eq!(
        [status(&admin, "/readyz").await, within(TIME_MAX, "a page", status(&proxy, "/")).await],
        [Some(503), Some(200)]
    );

    site.is_held.send_replace(true);
    let stop = async {
        poll_until(TIME_MAX, "the request", async || site.request_count() == 2).await;
        node.signal(rustix::process::Signal::TERM);
        poll_until(TIME_MAX, "the drain", async || TcpStream::connect(proxy.address()).await.is_err()).await;
        site.is_held.send_replace(false);
    };
    assert_eq!(tokio::join!(status(&proxy, "/"), stop).0, Some(200));
}

#[tokio::test]
async fn application_may_listen_on_a_unix_socket() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("app.sock");
    let listener = tokio::net::UnixListener::bind(&path).unwrap();
    tokio::spawn(axum::serve(listener, Router::new().fallback(Site::echo)).into_future());
    let table = format!("[proxy]\nlisten = '127.0.0.1:0'\nupstream = 'unix:{}'\nbuffer_files = 0", path.display());
    let node = Daemon::start(&format!("{FREE_PORTS}{table}")).await;
    assert!(get(&node, "/a", &[]).await.text().starts_with("GET /a\nhost: larder\n"));
}
