//! What the layer stores and reuses, on one node with paused time.

use std::{
    io::Read,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    Router,
    body::{Body, Bytes, to_bytes},
    extract::Request,
    http::{HeaderMap, HeaderName, StatusCode, Uri, header},
    response::Response,
    routing::any,
};
use flate2::{Compression, read::GzEncoder};
use futures_util::future::join_all;
use larder::{
    ByteSize, CacheLayer, ErrorKind, Node,
    core::testing::clock::TokioClock,
    untyped::{Group, Key, loader_fn},
};
use tokio::time::{Instant, advance, sleep, timeout};
use tower_service::Service;

pub(super) const FRESH: &str = "x-cache-control: max-age=60";
pub(super) const SECOND: Duration = Duration::from_secs(1);

/// A cached handler that responds with the number of its run. It copies each request header `x-NAME` to the response
/// as `NAME`, except that `status` sets the status, `seconds` a delay and `len` the body's length. With `gzip`, it
/// compresses the body and sends it that many times. The header `seen` has the URI and the cookies that it got.
pub(super) struct App {
    router: Router,
    pub(super) cache: CacheLayer,
    pub(super) pages: Group,
    runs: Arc<AtomicUsize>,
    pub(super) node: Node,
}

pub(super) struct Outcome {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    /// The run of the handler that produced the body.
    pub(super) run: Option<usize>,
    pub(super) body: Bytes,
}

impl Outcome {
    pub(super) fn cache_status(&self) -> &str {
        self.headers["cache-status"].to_str().unwrap().strip_prefix("larder; ").unwrap()
    }
}

impl App {
    pub(super) async fn start(configure: impl FnOnce(CacheLayer) -> CacheLayer) -> Self {
        let node = Node::builder().clock(TokioClock::new()).start().await.unwrap();
        Self::on(node, &Arc::default(), |pages| configure(CacheLayer::new(pages).unwrap()))
    }

    /// The nodes of a cluster share `runs`.
    pub(super) fn on(node: Node, runs: &Arc<AtomicUsize>, layer: impl FnOnce(&Group) -> CacheLayer) -> Self {
        let pages = node.plain_group("pages").open().unwrap();
        let (cache, counter) = (layer(&pages), runs.clone());
        let handler = any(move |uri: Uri, request: HeaderMap| handle(counter.fetch_add(1, Relaxed) + 1, uri, request));
        let inner = Router::new().route("/{*path}", handler).layer(cache.clone());
        Self { router: inner.clone().nest("/nested", inner), cache, pages, runs: runs.clone(), node }
    }

    pub(super) fn run_count(&self) -> usize {
        self.runs.load(Relaxed)
    }

    /// Sends a method, a path and any header lines.
    pub(super) async fn send(&self, head: &str) -> Outcome {
        let mut lines = head.lines();
        let (method, uri) = lines.next().unwrap().split_once(' ').unwrap();
        let headers = lines.map(|line| line.split_once(": ").unwrap());
        let request =
            headers.fold(Request::builder().method(method).uri(uri), |to, (name, value)| to.header(name, value));
        // Like a body that a middleware has wrapped, this one does not tell its length.
        let body =
            Body::from_stream(Body::from(if head.contains("content-length") { "a" } else { "" }).into_data_stream());
        let (parts, body) = self.router.clone().call(request.body(body).unwrap()).await.unwrap().into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        Outcome {
            status: parts.status.as_u16(),
            headers: parts.headers,
            run: str::from_utf8(&body).ok().and_then(|body| body.parse().ok()),
            body,
        }
    }

    /// Sends each request in turn, asking for a lifetime unless it has its own, and checks which run answered it.
    pub(super) async fn expect(&self, requests: &[(&str, usize)]) {
        for (step, (head, run)) in requests.iter().enumerate() {
            let head = if head.contains("x-cache-control") { head.to_string() } else { format!("{head}\n{FRESH}") };
            assert_eq!(self.send(&head).await.run, Some(*run), "step {step}: {head}");
        }
    }
}

async fn handle(run: usize, uri: Uri, request: HeaderMap) -> Response {
    let number = |name| request.get(name).map(|value| value.to_str().unwrap().parse::<u16>().unwrap());
    sleep(SECOND * number("x-seconds").unwrap_or(0).into()).await;
    let mut body = format!("{run:00$}", number("x-len").unwrap_or(1).into()).into_bytes();
    if let Some(times) = number("x-gzip") {
        let mut member = Vec::new();
        GzEncoder::new(&*body, Compression::fast()).read_to_end(&mut member).unwrap();
        body = member.repeat(times.into());
    }
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = StatusCode::from_u16(number("x-status").unwrap_or(200)).unwrap();
    for (name, value) in &request {
        if let Some(name) = name.as_str().strip_prefix("x-") {
            response.headers_mut().append(name.parse::<HeaderName>().unwrap(), value.clone());
        }
    }
    let cookie = request.get(header::COOKIE).map_or("-", |cookie| cookie.to_str().unwrap());
    response.headers_mut().insert("seen", format!("{uri} {cookie}").parse().unwrap());
    if request.contains_key(header::IF_NONE_MATCH) {
        (*response.status_mut(), *response.body_mut()) = (StatusCode::NOT_MODIFIED, Body::empty());
    }
    response
}

#[tokio::test(start_paused = true)]
async fn response_is_reused_with_its_age_until_it_expires() {
    let app = App::start(|cache| cache).await;
    let request = format!("GET /a\n{FRESH}\nx-age: 10\nx-link: b\nx-link: c");
    assert_eq!(app.send(&request).await.headers["cache-status"], "larder; fwd=uri-miss; stored");
    advance(SECOND * 30).await;
    let hit = app.send("GET /a").await;
    assert_eq!((hit.run, hit.headers.get_all("link").iter().count()), (Some(1), 2));
    assert_eq!([&hit.headers["age"], &hit.headers["cache-status"]], ["40", "larder; hit; ttl=20"]);
    let head = app.send("HEAD /a").await;
    assert_eq!((head.run, &head.headers["age"], &head.headers["content-length"]), (None, &40.into(), &1.into()));
    advance(SECOND * 20).await;
    app.expect(&[("GET /a", 2), ("GET /a", 2)]).await;
}

#[tokio::test(start_paused = true)]
async fn expires_may_spell_gmt_as_utc_but_not_use_another_zone() {
    for (zone, expected) in
        [("GMT", "hit; ttl=60"), ("UTC", "hit; ttl=60"), ("+0000", "hit; ttl=60"), ("+0100", "fwd=uri-miss")]
    {
        let app = App::start(|cache| cache).await;
        let date = format!("x-date: Fri, 31 Dec 9999 08:00:00 {zone}");
        let expires = format!("x-expires: Fri, 31 Dec 9999 08:01:00 {zone}");
        app.send(&format!("GET /a\n{date}\n{expires}")).await;
        assert_eq!(app.send("GET /a").await.cache_status(), expected, "{zone}");
    }
}

#[tokio::test(start_paused = true)]
async fn host_query_prefix_and_long_paths_have_their_own_entries() {
    let app = App::start(|cache| cache).await;
    let long = ["a", "b"].map(|end| format!("GET /{}{end}", "a".repeat(5_000)));
    let requests = ["GET /a", "GET /a?b", "GET /nested/a", "GET /a\nhost: one", "GET http://two/a", &long[0], &long[1]];
    let requests: Vec<_> = requests.into_iter().zip(1..).collect();
    app.expect(&requests).await;
    app.expect(&requests).await;
    app.expect(&[("GET /a\nhost: TWO", 5)]).await;
    App::start(CacheLayer::ignore_host).await.expect(&[("GET /a\nhost: one", 1), ("GET /a\nhost: two", 1)]).await;
}

#[tokio::test(start_paused = true)]
async fn responses_and_requests_that_cannot_be_shared_store_nothing() {
    let app = App::start(|cache| cache.max_body(ByteSize::b(100))).await;
    let unshared = [
        "x-cache-control: private, max-age=60",
        "x-cache-control: public",
        "x-set-cookie: a=b",
        "x-vary: *",
        "x-status: 500",
        "x-len: 101",
        "authorization: secret",
        "cache-control: no-store",
        "range: bytes=0-",
        "content-length: 1",
        "host: one\nhost: two",
    ];
    for (index, header) in unshared.into_iter().enumerate() {
        let (plain, run) = (format!("GET /{index}\nhost: one"), index * 3);
        let request = format!("{plain}\n{header}");
        app.expect(&[(&request, run + 1), (&request, run + 2), (&plain, run + 3), (&plain, run + 3)]).await;
    }
    assert_eq!(app.send(&format!("HEAD /head\n{FRESH}")).await.headers["cache-status"], "larder; fwd=uri-miss");
    app.expect(&[("GET /head\nx-len: 100", 35), ("GET /head", 35)]).await;
}

#[tokio::test(start_paused = true)]
async fn credentials_share_only_what_the_handler_allows() {
    let app = App::start(|cache| cache.default_ttl(SECOND * 60)).await;
    app.expect(&[("GET /a", 1), ("GET /a\nauthorization: x", 2), ("GET /a", 1)]).await;
    app.expect(&[("GET /b\nauthorization: x\nx-cache-control: s-maxage=9", 3), ("GET /b\nauthorization: y", 3)]).await;
    let (anonymous, personal) = ("GET /c\nx-cache-control: ", "GET /c\nx-cache-control: \ncookie: x");
    app.expect(&[(personal, 4), (anonymous, 5), (personal, 6), (anonymous, 5)]).await;
    let app = App::start(|cache| cache.default_ttl(SECOND * 60).vary([header::COOKIE])).await;
    app.expect(&[(personal, 1), (anonymous, 2), (personal, 1)]).await;
}

#[tokio::test(start_paused = true)]
async fn client_can_demand_a_fresher_response_unless_that_is_ignored() {
    let app = App::start(|cache| cache).await;
    assert_eq!(app.send("GET /a\ncache-control: only-if-cached").await.status, 504);
    app.expect(&[("GET /a", 1), ("GET /a\ncache-control: no-cache", 2), ("GET /a\ncache-control: only-if-cached", 2)])
        .await;
    advance(SECOND * 10).await;
    app.expect(&[("GET /a\ncache-control: max-age=11, min-fresh=50", 2), ("GET /a\ncache-control: max-age=9", 3)])
        .await;
    app.expect(&[("GET /a\ncache-control: min-fresh=61", 4), ("GET /a", 4)]).await;
    let app = App::start(CacheLayer::ignore_request_cache_control).await;
    app.expect(&[("GET /a", 1), ("GET /a\ncache-control: no-cache", 1)]).await;
}

#[tokio::test(start_paused = true)]
async fn conditional_request_gets_304_and_still_fills_the_cache() {
    let app = App::start(|cache| cache).await;
    for _ in ["miss", "hit"] {
        let reply = app.send(&format!("GET /a\n{FRESH}\nx-etag: \"v\"\nif-none-match: \"v\"")).await;
        assert_eq!((reply.status, reply.run, reply.headers["etag"].as_bytes()), (304, None, &b"\"v\""[..]));
    }
    app.expect(&[("GET /a\nif-none-match: \"old\"", 1)]).await;
}

#[tokio::test(start_paused = true)]
async fn variants_are_kept_apart_and_invalidated_together() {
    let app = App::start(|cache| cache.vary([header::ACCEPT])).await;
    let variants = ["accept: a\nlang: en", "accept: a\nlang: de", "accept: b\nlang: en", "accept: a"];
    let variants = variants.map(|headers| format!("GET /a\nhost: one\nx-vary: Lang\n{headers}"));
    let from = |first| variants.iter().map(String::as_str).zip(first..).collect::<Vec<_>>();
    app.expect(&from(1)).await;
    app.expect(&[("POST /a\nhost: one\nx-status: 403", 5), ("POST /a\nhost: two", 6), ("OPTIONS /a\nhost: one", 7)])
        .await;
    app.expect(&[("PUT /b\nhost: one\nx-location: http://two/a", 8)]).await;
    app.expect(&from(1)).await;
    app.expect(&[("DELETE /a\nhost: one", 9)]).await;
    app.expect(&from(10)).await;
    app.expect(&[("POST /b\nhost: one\nx-status: 303\nx-location: /a", 14)]).await;
    app.expect(&from(15)).await;
    app.cache.invalidate("one", "/a").await.unwrap();
    app.expect(&from(19)).await;
}

#[tokio::test(start_paused = true)]
async fn response_computed_before_an_invalidation_is_not_stored() {
    // The slow request holds a ticket, creates an index, replaces a response, or replaces a marker.
    for (before, slow) in [("GET /b", ""), ("GET /b", "\nx-vary: a"), ("GET /a", ""), ("GET /a\nx-status: 500", "")] {
        let app = App::start(|cache| cache).await;
        app.expect(&[(before, 1)]).await;
        let write = async {
            sleep(SECOND).await;
            app.expect(&[("PUT /a", 3)]).await;
        };
        let slow = format!("GET /a\nx-seconds: 2\ncache-control: no-cache{slow}");
        let slow = [(&*slow, 2)];
        tokio::join!(app.expect(&slow), write);
        app.expect(&[("GET /a", 4)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_write_still_invalidates() {
    let app = App::start(|cache| cache).await;
    app.expect(&[("GET /a", 1)]).await;
    assert!(timeout(SECOND, app.send("PUT /a\nx-seconds: 2")).await.is_err());
    sleep(SECOND).await;
    app.expect(&[("GET /a", 3)]).await;
}

#[tokio::test(start_paused = true)]
async fn uncacheable_requests_wait_for_one_run_at_most_even_between_writes() {
    let app = App::start(|cache| cache).await;
    let crowd = async || {
        let start = Instant::now();
        join_all((0..6).map(|_| app.send("GET /a\nx-seconds: 2"))).await;
        start.elapsed().as_secs()
    };
    assert_eq!([crowd().await, crowd().await], [4, 2]);
    app.send("PUT /a").await;
    let writes = async {
        for _ in 0..10 {
            sleep(Duration::from_millis(1_300)).await;
            app.send("PUT /a").await;
        }
    };
    assert_eq!(tokio::join!(crowd(), writes).0, 4);
}

#[tokio::test(start_paused = true)]
async fn waiter_takes_over_from_a_handler_that_hangs() {
    let app = App::start(|cache| cache.fill_time(SECOND)).await;
    let waiter = async {
        sleep(SECOND / 2).await;
        timeout(SECOND, app.expect(&[("GET /a", 2)])).await.unwrap();
    };
    tokio::join!(app.expect(&[("GET /a\nx-seconds: 30", 1)]), waiter);
    app.expect(&[("GET /a", 2)]).await;
}

#[tokio::test]
async fn group_with_a_loader_is_rejected() {
    let node = Node::builder().start().await.unwrap();
    let group = node.group("users", loader_fn(|key: Key| async move { Ok::<_, std::io::Error>(Some(key.to_bytes())) }));
    assert_eq!(CacheLayer::new(&group.open().unwrap()).err().unwrap().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn rewritten_uri_is_not_cached_under_the_one_that_the_client_sent() {
    let app = App::start(|cache| cache).await;
    let rewrite = axum::middleware::map_request(async |mut request: Request| {
        *request.uri_mut() = request.headers()["user"].to_str().unwrap().parse().unwrap();
        request
    });
    let app = App { router: Router::new().fallback_service(app.router).layer(rewrite), ..app };
    app.expect(&[("GET /me\nuser: /users/1", 1), ("GET /me\nuser: /users/2", 2), ("GET /me\nuser: /me?id=3", 3)]).await;
}

#[tokio::test(start_paused = true)]
async fn body_that_is_shorter_than_declared_is_not_stored() {
    let app = App::start(|cache| cache).await;
    let short = format!("GET /a\n{FRESH}\nx-Content-Length: 1000");
    assert_eq!(app.send(&short).await.headers["cache-status"], "larder; fwd=uri-miss");
    app.expect(&[("GET /a", 2), ("GET /a", 2)]).await;
}

#[tokio::test(start_paused = true)]
async fn age_of_a_proxied_response_includes_the_time_that_the_handler_took() {
    let app = App::start(|cache| cache).await;
    app.send(&format!("GET /a\n{FRESH}\nx-age: 10\nx-seconds: 8")).await;
    assert_eq!(app.send("GET /a").await.headers["age"], "18");
}

#[tokio::test(start_paused = true)]
async fn waiters_do_not_run_one_after_another_if_every_response_is_overtaken() {
    let (app, started) = (App::start(|cache| cache).await, Instant::now());
    let request = format!("GET /a\n{FRESH}\nx-seconds: 2");
    let writes = async {
        loop {
            sleep(SECOND * 13 / 10).await;
            app.send("PUT /a").await;
        }
    };
    tokio::select! {
        _ = join_all((0..20).map(|_| app.send(&request))) => {}
        () = writes => {}
    }
    assert_eq!(started.elapsed(), 4 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn hit_does_not_wait_until_the_inner_service_is_ready() {
    /// A service that is ready for one request only.
    #[derive(Clone, Default)]
    struct Once(Arc<AtomicUsize>);

    impl Service<Request> for Once {
        type Response = Response;
        type Error = !;
        type Future = std::future::Ready<Result<Response, Self::Error>>;

        fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Self::Error>> {
            if self.0.fetch_add(1, Relaxed) == 0 { Ok(()).into() } else { std::task::Poll::Pending }
        }

        fn call(&mut self, _: Request) -> Self::Future {
            assert_eq!(self.0.load(Relaxed), 1, "the service was asked whether it is ready");
            std::future::ready(Ok(Response::new("1".into())))
        }
    }

    let app = App::start(|cache| cache.default_ttl(60 * SECOND)).await;
    let app =
        App { router: Router::new().fallback_service(tower_layer::Layer::layer(&app.cache, Once::default())), ..app };
    timeout(SECOND, app.expect(&[("GET /a", 1), ("GET /a", 1)])).await.unwrap();
}
