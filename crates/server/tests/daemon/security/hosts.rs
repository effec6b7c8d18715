//! The hosts for which a node without tokens answers.

use hyper::client::conn::http2::handshake;
use hyper_util::rt::{TokioExecutor, TokioIo};
use larder_testkit::http::client::{get_key, put_key, send_request};

use super::*;

const FOREIGN: &str = "page.example:5273";

fn for_host(host: Option<&str>, mut request: Request<Full<Bytes>>) -> Request<Full<Bytes>> {
    request.headers_mut().remove("host");
    request.headers_mut().extend(host.map(|host| (http::header::HOST, host.parse().unwrap())));
    request
}

/// Returns the statuses of a request to the client port and of one to the admin port.
async fn statuses(node: &Daemon, host: Option<&str>) -> [u16; 2] {
    let get = |path| {
        let mut request = for_host(host, get(path));
        if host.is_none() {
            // HTTP/1.1 requires the header.
            *request.version_mut() = http::Version::HTTP_10;
        }
        request
    };
    let client = node.send(get("/v1/groups")).await;
    let admin = send_request(node.admin_address, get("/v1/dead-letters")).await.unwrap();
    [client.status, admin.status]
}

#[tokio::test]
async fn node_without_tokens_answers_only_for_its_own_hosts() {
    let cluster = "[cluster]\ndiscovery = 'static'\nmembers = ['a=listed.test:1']";
    let node = Daemon::start(&format!("[node]\n{FREE_PORTS}name = 'a'\nadvertise = 'cache.test'\n{cluster}")).await;
    let machine = rustix::system::uname().nodename().to_str().unwrap().to_owned();
    let addresses = ["127.0.0.1", "127.0.0.1:5273", "192.0.2.1:80", "[::1]", "[::1]:5273", "[fe80::1%25lo]:1", ""];
    let names = ["localhost", "LocalHost.:5273", "a:1", "Cache.test:5273", "listed.test", &machine];
    for host in addresses.into_iter().chain(names).map(Some).chain([None]) {
        assert_eq!(statuses(&node, host).await, [200; 2], "{host:?}");
    }
    for host in [FOREIGN, "localhost.page.example", "127.0.0.1.page.example", "www.cache.test", "[page.example]", "."] {
        assert_eq!(statuses(&node, Some(host)).await, [403; 2], "{host}");
    }
    assert_eq!(node.send(get("http://page.example/v1/groups")).await.status, 403, "the host is in the target");
}

#[tokio::test]
async fn request_for_a_foreign_host_changes_nothing_and_is_logged() {
    let node = Daemon::start(&format!("[node]\n{FREE_PORTS}access_log = true\n[groups.g]")).await;
    let put = node.send(for_host(Some(FOREIGN), put_key("k", "v"))).await;
    assert_eq!(put.problem(), (403, "forbidden".into()));
    assert!(put.text().contains("node.advertise"), "{put:?}");
    for (method, path) in [(Method::POST, "/v1/drain"), (Method::GET, "/metrics"), (Method::GET, "/")] {
        let sent = for_host(Some(FOREIGN), request(method, path, &[], ""));
        assert_eq!(send_request(node.admin_address, sent).await.unwrap().status, 403, "{path}");
    }
    assert_eq!(node.send(for_host(Some(FOREIGN), get("/_groupcache/g/k"))).await.status, 403);
    assert_eq!(node.send(get_key("k")).await.problem(), (404, "not-found".into()));
    assert_eq!(node.readiness_status().await, 200);
    wait_for_log(&node, "status=403").await;
}

#[tokio::test]
async fn page_that_posts_to_an_ip_address_is_known_by_its_origin() {
    let node = Daemon::start(&format!("[node]\n{FREE_PORTS}[groups.g]")).await;
    for (origin, status) in [("http://page.example", 403), ("null", 403), ("http://0.0.0.0:5273", 200)] {
        let post = request(Method::POST, "/v1/groups/g/increment/k", &[("origin", origin)], "{}");
        assert_eq!(node.send(for_host(Some("0.0.0.0:5273"), post)).await.status, status, "{origin}");
    }
    assert_eq!(node.send(get_key("k")).await.text(), "1");
}

#[tokio::test]
async fn insecure_or_a_first_token_admits_every_host() {
    let insecure = Daemon::start(&format!("[node]\n{FREE_PORTS}[security]\ninsecure = true")).await;
    assert_eq!(statuses(&insecure, Some(FOREIGN)).await, [200; 2]);

    let node = Daemon::start(&format!("[node]\n{FREE_PORTS}")).await;
    assert_eq!(statuses(&node, Some(FOREIGN)).await, [403; 2]);
    Client::PLAIN.reload(&node, &format!("[node]\n{FREE_PORTS}{}", token("all", "may = ['read']"))).await;
    assert_eq!(statuses(&node, Some(FOREIGN)).await, [401; 2]);
    assert_eq!(Client::PLAIN.send(node.client_address, for_host(Some(FOREIGN), get("/v1/groups"))).await.status, 200);
}

#[tokio::test]
async fn http2_is_checked_too_and_the_certificates_names_are_the_nodes_own() {
    let (authority, client) = authority_and_client();
    authority.issue("named", &[LOCALHOST, "cache.test"], YEAR);
    let with_token = security(&authority, "named", "");
    let (tls, _) = with_token.split_once("[[security.tokens]]").unwrap();
    let node = client.start(&format!("[node]\n{FREE_PORTS}{tls}")).await;
    let mut config = ClientConfig::clone(client.0.as_ref().unwrap().config());
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    for (address, path) in [(node.client_address, "/v1/groups"), (node.admin_address, "/v1/dead-letters")] {
        let stream = connector.connect(address.ip().into(), TcpStream::connect(address).await.unwrap()).await.unwrap();
        let (mut sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        for (host, status) in [(FOREIGN, 403), ("cache.test:5273", 200), ("localhost", 200)] {
            let response = sender.send_request(for_host(None, get(&format!("https://{host}{path}")))).await.unwrap();
            assert_eq!(response.status(), status, "{host}{path}");
        }
    }
}
