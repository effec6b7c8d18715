//! Which callers count as nodes, over each transport and beside Go peers.

use larder_testkit::{
    http::{
        client::{get_key, origin_value, put_key},
        origin::Origin,
    },
    loopback::ReservedPort,
    servers::go::GoNode,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::*;

const KEYS: usize = 40;

/// Returns the configuration of a static member whose peers call it at `address`.
pub(super) fn member(name: &str, address: SocketAddr, transport: &str, members: &[(&str, String)]) -> String {
    let (used, unused) = if transport == "grpc" { ("peer", "listen") } else { ("listen", "peer") };
    let (ip, members) = (address.ip(), members.iter().map(|(name, address)| format!("{name}={address}")));
    format!(
        "[node]\nname = '{name}'\ntransport = '{transport}'\n{used} = '{address}'\n{unused} = '{ip}:0'\nadmin = '{ip}:0'\n\
         [cluster]\ndiscovery = 'static'\nmembers = {:?}\n",
        members.collect::<Vec<_>>()
    )
}

/// Returns the configuration of one of the static members `a`, `b` and `c` at `ports`, with `authority`'s certificate.
fn listed_member(index: usize, ports: &[ReservedPort], authority: &Authority) -> String {
    let members: Vec<_> = ["a", "b", "c"].into_iter().zip(ports.iter().map(|it| it.address().to_string())).collect();
    member(members[index].0, ports[index].address(), "grpc", &members) + &security(authority, "a", "")
}

/// Starts the nodes `a` and `b`, whose certificates `authority` has issued.
pub(super) async fn start_pair(authority: &Authority, transport: &str, groups: &str) -> [Daemon; 2] {
    let (ports, client) = ([ReservedPort::reserve(), ReservedPort::reserve()], Client::trusting(&[&authority.ca()]));
    let members = [("a", ports[0].address().to_string()), ("b", ports[1].address().to_string())];
    let start = async |name, port: &ReservedPort| {
        client
            .start(&(member(name, port.address(), transport, &members) + groups + &security(authority, name, "")))
            .await
    };
    tokio::join!(Box::pin(start("a", &ports[0])), Box::pin(start("b", &ports[1]))).into()
}

async fn put_all(client: &Client, node: &Daemon) {
    for key in (0..KEYS).map(|key| key.to_string()) {
        let response = client.send(node.client_address, put_key(&key, key.clone())).await;
        assert_eq!(response.status, 204, "{response:?}");
    }
}

async fn get_all(client: &Client, node: &Daemon) {
    for key in (0..KEYS).map(|key| key.to_string()) {
        assert_eq!(client.send(node.client_address, get_key(&key)).await.text(), key);
    }
}

#[tokio::test]
async fn nodes_read_and_write_through_each_other_over_each_transport() {
    let (authority, client) = authority_and_client();
    authority.issue("b", &[LOCALHOST], YEAR);
    for transport in ["grpc", "http"] {
        let [a, b] = start_pair(&authority, transport, "[groups.g]\n").await;
        put_all(&client, &a).await;
        get_all(&client, &b).await;
        assert!(client.metric(&b, "larder_cache_items{group=\"g\",tier=\"main\"}").await > 0);
        assert!(!a.stderr().contains("refused:"), "{}", a.stderr());
        let plain = Client::PLAIN.send(a.client_address, get_key("0")).await;
        assert!(plain.status == 400 && plain.text().contains("https://"), "{plain:?}");
    }
}

#[tokio::test]
async fn member_that_leaves_during_the_handshake_is_not_counted_as_refusing() {
    let (authority, client) = authority_and_client();
    let (port, leaving) = (ReservedPort::reserve(), TcpListener::bind((LOCALHOST, 0)).await.unwrap());
    let members = [("a", port.address().to_string()), ("b", leaving.local_addr().unwrap().to_string())];
    let leave_each_handshake = async {
        loop {
            let (mut stream, _) = leaving.accept().await.unwrap();
            stream.shutdown().await.unwrap();
            stream.read_to_end(&mut Vec::new()).await.unwrap();
        }
    };
    let config = member("a", port.address(), "grpc", &members) + "[groups.g]\n" + &security(&authority, "a", "");
    // The node has called each member before it serves.
    let a = tokio::select! {
        never = leave_each_handshake => never,
        a = Box::pin(client.start(&config)) => a,
    };
    assert_eq!(client.metric(&a, &failures("handshake")).await, 0, "{}", a.stderr());
}

#[tokio::test]
async fn listed_member_whose_certificate_lacks_its_host_is_neither_called_nor_served() {
    let (authority, client) = authority_and_client();
    authority.issue("b", &["web.company.test"], YEAR);
    let ports = [ReservedPort::reserve(), ReservedPort::reserve()];
    let members = [("a", ports[0].address().to_string()), ("b", ports[1].address().to_string())];
    let config = |name, port: &ReservedPort| {
        member(name, port.address(), "grpc", &members) + "[groups.g]\n" + &security(&authority, name, "")
    };
    let a = client.start(&config("a", &ports[0])).await;
    let b = Daemon::start_without_waiting(&config("b", &ports[1]));
    assert_eq!(b.exit_code().await, Some(1));
    assert!(b.stderr().contains("b.pem for web.company.test does not bear \"127.0.0.1\""), "{}", b.stderr());
    // By its own rules, this one is a node. It starts alone, because it would wait for the member that refuses it.
    let rules = "[security]\nnode_names = ['web.company.test', '127.0.0.1']\ninsecure = true";
    let listed = config("b", &ports[1]).replace("[security]", rules);
    let b = Daemon::start_unready(&listed.replace(&format!("\"a={}\", ", ports[0].address()), "")).await;
    Client::PLAIN.reload(&b, &listed).await;
    wait_for_log(&a, "the certificate for web.company.test does not bear a member's host").await;
    wait_until("a call to b", async || {
        for key in 0..10 {
            client.send(a.client_address, get_key(key.to_string())).await;
        }
        a.stderr().contains("the peer's certificate for web.company.test does not bear \"127.0.0.1\"")
    })
    .await;
}

#[tokio::test]
async fn added_node_waits_until_the_others_list_its_host_and_loses_no_write() {
    let (authority, client) = authority_and_client();
    authority.issue("b", &["127.0.0.2"], YEAR);
    let ports = [ReservedPort::reserve(), ReservedPort::reserve_at([127, 0, 0, 2])];
    let members = [("a", ports[0].address().to_string()), ("b", ports[1].address().to_string())];
    let config = |name, port: &ReservedPort, members| {
        member(name, port.address(), "grpc", members) + "[groups.g]\n" + &security(&authority, name, "")
    };
    let a = client.start(&config("a", &ports[0], &members[..1])).await;
    put_all(&client, &a).await;
    let admin = ReservedPort::reserve_at([127, 0, 0, 2]);
    let with_admin = format!("admin = '{}'", admin.address());
    let mut b =
        Daemon::start_without_waiting(&config("b", &ports[1], &members).replace("admin = '127.0.0.2:0'", &with_admin));
    wait_for_log(&b, "waiting to start").await;
    for (path, status) in [("/healthz", 200), ("/readyz", 503)] {
        assert_eq!(client.send(admin.address(), get(path)).await.status, status);
    }
    client.reload(&a, &config("a", &ports[0], &members)).await;
    b.wait_for_addresses().await;
    client.wait_until_ready(&b).await;
    get_all(&client, &b).await;
}

#[tokio::test]
async fn node_with_another_authority_takes_no_keys_and_leaves() {
    let ((authority, client), (other, _)) = (authority_and_client(), authority_and_client());
    let config = |name, seeds: &[SocketAddr], authority| {
        let listeners = "listen = '127.0.0.1:0'\npeer = '127.0.0.1:0'";
        crate::gossip::gossip_config(name, listeners, "127.0.0.1:0", seeds, "[groups.g]\n")
            + &security(authority, "a", "")
    };
    let a = client.start(&config("a", &[], &authority)).await;
    let b = Daemon::start_without_waiting(&config("b", &[a.gossip_address.unwrap()], &other));
    wait_for_log(&b, "waiting to start").await;
    assert!(b.stderr().contains("not signed by this node's CA"), "{}", b.stderr());
    put_all(&client, &a).await;
    assert_eq!(within(PATIENCE, "giving up", b.exit_code()).await, Some(1));
    assert!(b.stderr().contains("member \"a\" disagree about certificates"), "{}", b.stderr());
    let invalidate = request(Method::POST, "/v1/groups/g/invalidate", &[], r#"{"tags":["t"]}"#);
    assert_eq!(client.send(a.client_address, invalidate).await.status, 204);
}

#[tokio::test]
async fn node_that_insists_on_tls_waits_for_a_plain_member() {
    let ((authority, _), ports) = (authority_and_client(), [(); 2].map(|()| ReservedPort::reserve()));
    let _a = Daemon::start(listed_member(0, &ports, &authority).split("[security]").next().unwrap()).await;
    let b = Daemon::start_without_waiting(&listed_member(1, &ports, &authority));
    wait_for_log(&b, "accept this node: the member has no TLS: set insecure").await;
}

#[tokio::test]
async fn node_that_changes_over_waits_for_a_strict_member_until_its_own_files_are_corrected() {
    let ((authority, client), (other, _)) = (authority_and_client(), authority_and_client());
    let ports = [(); 2].map(|()| ReservedPort::reserve());
    let _a = client.start(&listed_member(0, &ports, &authority)).await;
    let config = listed_member(1, &ports, &other).replace("[security]", "[security]\ninsecure = true");
    let b = Daemon::start_without_waiting(&config);
    wait_for_log(&b, "accept this node: the other side's certificate is not signed").await;
    for file in ["ca.pem", "a.pem", "a-key.pem"] {
        std::fs::copy(authority.dir().join(file), other.dir().join(file)).unwrap();
    }
    wait_for_log(&b, "serving node=").await;
}

#[tokio::test]
async fn node_waits_for_members_that_it_trusts_but_that_do_not_trust_it() {
    let ((authority, client), (other, _)) = (authority_and_client(), authority_and_client());
    let both = [authority.ca(), other.ca()].map(|path| std::fs::read(path).unwrap()).concat();
    std::fs::write(other.ca(), &both).unwrap();
    let ports = [(); 2].map(|()| ReservedPort::reserve());
    let a = client.start(&listed_member(0, &ports, &authority)).await;
    let b = Daemon::start_without_waiting(&listed_member(1, &ports, &other));
    wait_for_log(&b, "accept this node: the other side does not trust this node's CA").await;
    std::fs::write(authority.ca(), both).unwrap();
    wait_for_log(&b, "serving node=").await;
    drop(a);
}

#[tokio::test]
async fn waiting_nodes_start_once_they_outnumber_a_running_member_with_another_authority() {
    let ((authority, _), (other, foreign_client)) = (authority_and_client(), authority_and_client());
    let ports = [(); 3].map(|()| ReservedPort::reserve());
    let _c = foreign_client.start(&listed_member(2, &ports, &other)).await;
    let a = Daemon::start_without_waiting(&listed_member(0, &ports, &authority));
    wait_for_log(&a, "waiting to start").await;
    let b = Daemon::start_without_waiting(&listed_member(1, &ports, &authority));
    for node in [&a, &b] {
        wait_for_log(node, "serving node=").await;
    }
}

#[tokio::test]
async fn silent_member_with_another_authority_does_not_block_a_node_that_others_accept() {
    let ((authority, _), (other, foreign_client)) = (authority_and_client(), authority_and_client());
    let ports = [(); 3].map(|()| ReservedPort::reserve());
    let config = |index, authority| listed_member(index, &ports, authority);
    let c = foreign_client.start(&config(2, &other)).await;
    let a = Daemon::start_without_waiting(&config(0, &authority));
    wait_for_log(&a, "waiting to start").await;
    c.signal(rustix::process::Signal::STOP);
    let _b = Daemon::start_without_waiting(&config(1, &authority));
    wait_for_log(&a, "serving node=").await;
}

#[tokio::test]
#[ignore = "needs go"]
async fn go_peer_with_a_token_shares_its_loads_over_tls() {
    let ((authority, client), origin, port) = (authority_and_client(), Origin::start().await, ReservedPort::reserve());
    authority.issue("go", &[LOCALHOST], YEAR);
    let mut go =
        GoNode::start_with(&origin.url(), &["-tls", authority.dir().to_str().unwrap(), "-token", &secret("go")]);
    let members = [("a", format!("https://{}", port.address())), ("go", go.url.clone())];
    go.join(&[&members[0].1, &members[1].1]);
    let config = member("a", port.address(), "http", &members) + "ring = 'groupcache'\n" + &origin.group("");
    let a = client.start(&(config + &security(&authority, "a", "") + &token("go", "may = ['read']"))).await;
    let go_address = go.url.trim_start_matches("https://").parse().unwrap();
    for key in (0..KEYS).map(|key| format!("user{key}")) {
        assert_eq!(client.send(a.client_address, get_key(&key)).await.text(), origin_value(&key));
        assert_eq!(client.send(go_address, get(&format!("/get?key={key}"))).await.text(), origin_value(&key));
        assert_eq!(origin.loads(&key), 1, "{key}");
    }
    let from_go = client.metric(&a, "larder_token_requests_total{token=\"go\"}").await;
    assert!((1..KEYS as i64).contains(&from_go), "each node should own some keys: {from_go}");
}
