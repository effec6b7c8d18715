use std::collections::HashMap;

use hickory_resolver::proto::{
    op::{Message, OpCode, ResponseCode},
    rr::{
        DNSClass, RData, Record, RecordType,
        rdata::{A, AAAA, SRV},
    },
    serialize::binary::{BinDecodable, BinEncodable},
};
use larder_testkit::log::LogCapture;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, UdpSocket},
};

use super::{lookup::service_address, *};

/// How long to wait for a DNS change to take effect on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// How many ports to try for one that is free for both TCP and UDP. Few UDP ports are in use, so the first nearly
/// always is.
const PORTS_TRIED_MAX: usize = 100;

/// Binds the same port for TCP and UDP, as a name server does. The system assigns ports for each protocol separately,
/// so the number that it picks for one may be in use for the other.
async fn bind_both_protocols(mut bind_tcp: impl FnMut() -> TcpSocket) -> (TcpSocket, UdpSocket) {
    for _ in 0..PORTS_TRIED_MAX {
        let tcp = bind_tcp();
        match UdpSocket::bind(tcp.local_addr().unwrap()).await {
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {}
            udp => return (tcp, udp.unwrap()),
        }
    }
    panic!("none of {PORTS_TRIED_MAX} ports was free for both TCP and UDP");
}

fn bind_any_tcp_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}

/// How the fake name server responds to a query.
#[derive(Clone)]
enum ScriptedReply {
    Records(Vec<RData>),
    Code(ResponseCode),
    NoReply,
    Garbage,
}

/// A fake name server with scripted replies. It returns NXDOMAIN for all other queries.
#[derive(Clone)]
struct FakeNameServer {
    address: SocketAddr,
    replies: Arc<Mutex<HashMap<RecordType, ScriptedReply>>>,
    /// Replies for one name, which take precedence.
    named_replies: Arc<Mutex<HashMap<(String, RecordType), ScriptedReply>>>,
    query_count: watch::Sender<u64>,
    open_connections: watch::Sender<usize>,
    /// The server's TCP port. It refuses connections until [`with_tcp`](Self::with_tcp) listens on it.
    tcp: Arc<Mutex<Option<TcpSocket>>>,
    /// Whether to close TCP connections without replying.
    closes_tcp: Arc<AtomicBool>,
}

impl FakeNameServer {
    async fn start() -> Self {
        let (tcp, socket) = bind_both_protocols(bind_any_tcp_port).await;
        let server = Self {
            address: socket.local_addr().unwrap(),
            replies: Arc::default(),
            named_replies: Arc::default(),
            query_count: watch::Sender::new(0),
            open_connections: watch::Sender::new(0),
            tcp: Arc::new(Mutex::new(Some(tcp))),
            closes_tcp: Arc::default(),
        };
        tokio::spawn(server.clone().serve(socket));
        server
    }

    async fn serve(self, socket: UdpSocket) {
        let mut bytes = [0; 4096];
        loop {
            let (len, from) = socket.recv_from(&mut bytes).await.unwrap();
            let request = Message::from_bytes(&bytes[..len]).unwrap();
            let response = self.respond(&request).map(|response| truncate_like_consul(&request, response));
            self.query_count.send_modify(|queries| *queries += 1);
            if let Some(response) = response {
                socket.send_to(&response, from).await.unwrap();
            }
        }
    }

    fn respond(&self, request: &Message) -> Option<Vec<u8>> {
        let query = request.queries[0].clone();
        let mut response = Message::response(request.metadata.id, request.metadata.op_code);
        response.add_query(query.clone());
        let named = self.named_replies.lock().get(&(query.name().to_ascii(), query.query_type())).cloned();
        match named.or_else(|| self.replies.lock().get(&query.query_type()).cloned()) {
            Some(ScriptedReply::Records(records)) => {
                response.add_answers(records.into_iter().map(|data| {
                    let mut record = Record::from_rdata(query.name().clone(), 60, data);
                    record.dns_class = DNSClass::IN;
                    record
                }));
            }
            Some(ScriptedReply::Code(code)) => response.metadata.response_code = code,
            Some(ScriptedReply::NoReply) => return None,
            Some(ScriptedReply::Garbage) => return Some(vec![7; 40]),
            None => response.metadata.response_code = ResponseCode::NXDomain,
        }
        Some(response.to_bytes().unwrap())
    }

    fn set_reply(&self, kind: RecordType, reply: ScriptedReply) {
        self.replies.lock().insert(kind, reply);
    }

    fn set_addresses(&self, last: &[u8]) {
        self.set_reply(
            RecordType::A,
            ScriptedReply::Records(last.iter().map(|last| RData::A(A::new(10, 0, 0, *last))).collect()),
        );
    }

    /// Also serves queries over TCP.
    async fn with_tcp(self) -> Self {
        let listener = self.tcp.lock().take().unwrap().listen(16).unwrap();
        let server = self.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let server = server.clone();
                server.open_connections.send_modify(|open| *open += 1);
                tokio::spawn(async move {
                    while let Ok(len) = stream.read_u16().await {
                        let mut bytes = vec![0; len.into()];
                        stream.read_exact(&mut bytes).await.unwrap();
                        server.query_count.send_modify(|queries| *queries += 1);
                        if server.closes_tcp.load(Ordering::Relaxed) {
                            break;
                        }
                        let response = server.respond(&Message::from_bytes(&bytes).unwrap()).unwrap();
                        stream.write_u16(response.len().try_into().unwrap()).await.unwrap();
                        stream.write_all(&response).await.unwrap();
                    }
                    server.open_connections.send_modify(|open| *open -= 1);
                });
            }
        });
        self
    }

    async fn start_membership(&self, name: &str) -> Dns {
        let name = name.parse().unwrap();
        let every = Duration::from_millis(20);
        Dns::start(DnsConfig { every, server: Some(self.address), ..DnsConfig::new(name) }).await.unwrap()
    }

    /// Starts a membership that has the search domains `one` and `two`, and looks up only on request.
    async fn start_searching(&self, name: &str) -> Dns {
        let mut servers = NameServers::new(Some(self.address)).unwrap();
        servers.search = ["one.", "two."].map(|domain| domain.parse().unwrap()).into();
        let config = DnsConfig { every: Duration::from_secs(3_600), ..DnsConfig::new(name.parse().unwrap()) };
        Dns::with_servers(config, servers, None).await
    }

    fn set_reply_for(&self, name: &str, kind: RecordType, reply: ScriptedReply) {
        self.named_replies.lock().insert((name.to_owned(), kind), reply);
    }

    /// Waits until the server has received two more queries.
    async fn wait_for_queries(&self) {
        let mut queries = self.query_count.subscribe();
        let target = *queries.borrow_and_update() + 2;
        timeout(TEST_TIMEOUT, queries.wait_for(|queries| *queries >= target))
            .await
            .expect("the server receives queries")
            .unwrap();
    }
}

/// Truncates a UDP response as Consul does: to the client's payload limit, to three records without EDNS, and without
/// setting the truncation flag.
fn truncate_like_consul(request: &Message, response: Vec<u8>) -> Vec<u8> {
    let len_max = request.edns.as_ref().map_or(512, |edns| usize::from(edns.max_payload()));
    let Ok(mut message) = Message::from_bytes(&response) else { return response };
    if request.edns.is_none() {
        message.answers.truncate(3);
    }
    while message.to_bytes().unwrap().len() > len_max {
        message.answers.pop();
    }
    message.to_bytes().unwrap()
}

fn list(dns: &Dns) -> Vec<String> {
    dns.members().borrow().iter().map(|member| member.address.to_string()).collect()
}

async fn wait_for_members(dns: &Dns, expected: &[&str]) {
    let mut members = dns.members();
    let same = |members: &Members| members.iter().map(|member| &*member.address).eq(expected.iter().copied());
    let arrived = timeout(TEST_TIMEOUT, members.wait_for(same)).await.is_ok();
    assert!(arrived, "expected {expected:?}, got {:?}", list(dns));
}

#[tokio::test]
async fn each_address_becomes_a_member_named_after_it() {
    let server = FakeNameServer::start().await;
    server.set_addresses(&[2, 1]);
    let dns = server.start_membership("larder.test:5274").await;
    let members = dns.members().borrow().clone();
    let named = [Member::new("10.0.0.1:5274", "10.0.0.1:5274"), Member::new("10.0.0.2:5274", "10.0.0.2:5274")];
    assert_eq!(members, Members::new(named).unwrap());
    server.set_addresses(&[3, 1, 2]);
    wait_for_members(&dns, &["10.0.0.1:5274", "10.0.0.2:5274", "10.0.0.3:5274"]).await;
    server.set_addresses(&[3]);
    wait_for_members(&dns, &["10.0.0.3:5274"]).await;
}

#[tokio::test]
async fn ipv6_is_used_only_without_ipv4_records() {
    let server = FakeNameServer::start().await;
    server.set_reply(RecordType::A, ScriptedReply::Records(Vec::new()));
    let address = RData::AAAA(AAAA::new(0xfd00, 0, 0, 0, 0, 0, 0, 1));
    server.set_reply(RecordType::AAAA, ScriptedReply::Records(vec![address]));
    let dns = server.start_membership("larder.test:5274").await;
    wait_for_members(&dns, &["[fd00::1]:5274"]).await;
    // A dual-stack node counts as one member.
    server.set_addresses(&[1]);
    wait_for_members(&dns, &["10.0.0.1:5274"]).await;
    // A failed A lookup must not cause a fallback to AAAA.
    server.set_reply(RecordType::A, ScriptedReply::Code(ResponseCode::ServFail));
    server.wait_for_queries().await;
    assert_eq!(list(&dns), ["10.0.0.1:5274"]);
}

#[tokio::test]
async fn srv_targets_become_members_with_their_own_ports() {
    let server = FakeNameServer::start().await;
    let service = |host: &str, port| RData::SRV(SRV::new(1, 2, port, Name::from_ascii(host).unwrap()));
    server.set_reply(RecordType::SRV, ScriptedReply::Records(vec![service("b.test.", 2), service("a.test.", 1)]));
    let dns = server.start_membership("_larder._tcp.test").await;
    wait_for_members(&dns, &["a.test:1", "b.test:2"]).await;
    // A target of "." means that the service is not available (RFC 2782). It counts as an empty response.
    server.set_reply(RecordType::SRV, ScriptedReply::Records(vec![service(".", 0)]));
    server.wait_for_queries().await;
    assert_eq!(list(&dns), ["a.test:1", "b.test:2"]);
}

#[tokio::test]
async fn empty_failed_or_missing_response_keeps_the_list() {
    let server = FakeNameServer::start().await;
    server.set_addresses(&[1, 2]);
    let dns = server.start_membership("larder.test:5274").await;
    let mut members = dns.members();
    members.mark_unchanged();
    for reply in [
        ScriptedReply::Records(Vec::new()),
        ScriptedReply::Code(ResponseCode::NXDomain),
        ScriptedReply::Code(ResponseCode::ServFail),
        ScriptedReply::Code(ResponseCode::Refused),
        ScriptedReply::Garbage,
        ScriptedReply::NoReply,
    ] {
        server.set_reply(RecordType::A, reply);
        server.wait_for_queries().await;
        assert!(!members.has_changed().unwrap(), "now it is {:?}", list(&dns));
    }
    server.set_addresses(&[1, 2, 3]);
    wait_for_members(&dns, &["10.0.0.1:5274", "10.0.0.2:5274", "10.0.0.3:5274"]).await;
}

fn ipv4(last: u8) -> ScriptedReply {
    ScriptedReply::Records(vec![RData::A(A::new(10, 0, 0, last))])
}

fn ipv6(last: u16) -> ScriptedReply {
    ScriptedReply::Records(vec![RData::AAAA(AAAA::new(0xfd00, 0, 0, 0, 0, 0, 0, last))])
}

fn service(port: u16) -> ScriptedReply {
    ScriptedReply::Records(vec![RData::SRV(SRV::new(0, 0, port, "a.test.".parse().unwrap()))])
}

#[tokio::test]
async fn failure_is_not_mistaken_for_a_name_without_ipv4_records() {
    let server = FakeNameServer::start().await.with_tcp().await;
    server.set_reply_for("larder.test.", RecordType::AAAA, ipv6(1));
    server.set_reply_for("larder.test.", RecordType::A, ScriptedReply::Code(ResponseCode::ServFail));
    let dns = server.start_searching("larder.test:5274").await;
    assert!(list(&dns).is_empty(), "{:?}", list(&dns));
    for reply in [ipv4(1), ScriptedReply::Code(ResponseCode::ServFail), ScriptedReply::Code(ResponseCode::Refused)] {
        server.set_reply_for("larder.test.", RecordType::A, reply);
        dns.lookup.refresh().await;
        assert_eq!(list(&dns), ["10.0.0.1:5274"]);
    }
}

#[tokio::test]
async fn failure_does_not_let_a_later_search_domain_replace_the_list() {
    for (name, kind, ours, theirs) in [
        ("larder:5274", RecordType::A, ipv4(1), ipv4(2)),
        ("larder:5274", RecordType::AAAA, ipv6(1), ipv6(2)),
        ("_larder", RecordType::SRV, service(1), service(2)),
    ] {
        let (server, host) = (FakeNameServer::start().await, name.trim_end_matches(":5274"));
        server.set_reply_for(&format!("{host}.one."), kind, ours);
        server.set_reply_for(&format!("{host}.two."), kind, theirs);
        let dns = server.start_searching(name).await;
        let before = list(&dns);
        assert_eq!(before.len(), 1);
        for failure in [ScriptedReply::Code(ResponseCode::ServFail), ScriptedReply::NoReply] {
            // A timeout takes seconds, so one kind stands for all.
            if matches!(failure, ScriptedReply::Code(_)) || kind == RecordType::A {
                server.set_reply_for(&format!("{host}.one."), kind, failure);
                dns.lookup.refresh().await;
                assert_eq!(list(&dns), before, "{kind}");
            }
        }
    }
}

#[tokio::test]
async fn search_domain_that_always_fails_does_not_hide_the_members() {
    let server = FakeNameServer::start().await.with_tcp().await;
    server.set_reply_for("larder.one.", RecordType::A, ScriptedReply::Code(ResponseCode::Refused));
    server.set_reply_for("larder.two.", RecordType::A, ipv4(1));
    let dns = server.start_searching("larder:5274").await;
    assert_eq!(list(&dns), ["10.0.0.1:5274"]);
    server.set_reply_for("larder.two.", RecordType::A, ipv4(2));
    dns.lookup.refresh().await;
    assert_eq!(list(&dns), ["10.0.0.2:5274"]);
}

#[tokio::test]
async fn no_connection_stays_open_between_lookups() {
    let server = FakeNameServer::start().await.with_tcp().await;
    server.set_addresses(&[1]);
    let dns = server.start_searching("larder.test:5274").await;
    assert!(dns.lookup.last_tcp_response.lock().is_some());
    let mut open = server.open_connections.subscribe();
    timeout(TEST_TIMEOUT, open.wait_for(|open| *open == 0)).await.expect("the connection is closed").unwrap();
}

#[tokio::test]
async fn reordered_records_do_not_notify_watchers() {
    let server = FakeNameServer::start().await;
    server.set_addresses(&[1, 2, 3]);
    let dns = server.start_membership("larder.test:5274").await;
    let mut members = dns.members();
    members.mark_unchanged();
    for order in [[3, 2, 1], [2, 1, 3]] {
        server.set_addresses(&order);
        server.wait_for_queries().await;
        assert!(!members.has_changed().unwrap());
    }
}

#[tokio::test]
async fn refresh_queries_immediately_and_has_a_timeout() {
    let server = FakeNameServer::start().await;
    server.set_addresses(&[1]);
    let name = "larder.test:5274".parse().unwrap();
    let every = Duration::from_secs(3_600);
    let dns = Dns::start(DnsConfig { every, server: Some(server.address), ..DnsConfig::new(name) }).await.unwrap();
    server.set_addresses(&[1, 2]);
    dns.look().await;
    wait_for_members(&dns, &["10.0.0.1:5274", "10.0.0.2:5274"]).await;
    server.set_reply(RecordType::A, ScriptedReply::NoReply);
    timeout(TEST_TIMEOUT, dns.look()).await.unwrap();
}

#[tokio::test]
async fn node_starts_despite_dns_failure_and_finds_members_later() {
    let server = FakeNameServer::start().await;
    server.set_reply(RecordType::A, ScriptedReply::Code(ResponseCode::ServFail));
    let dns = server.start_membership("larder.test:5274").await;
    assert_eq!(list(&dns), [""; 0]);
    server.set_addresses(&[1]);
    wait_for_members(&dns, &["10.0.0.1:5274"]).await;
}

#[tokio::test]
async fn dropping_the_membership_stops_lookups() {
    let server = FakeNameServer::start().await;
    server.set_addresses(&[1]);
    let dns = server.start_membership("larder.test:5274").await;
    let mut members = dns.members();
    drop(dns);
    let ended = timeout(TEST_TIMEOUT, async { while members.changed().await.is_ok() {} });
    assert!(ended.await.is_ok(), "it still looks names up");
}

#[test]
fn invalid_dns_name_is_rejected() {
    for text in ["", "larder", "larder:", "larder:0", "larder:x", ":5274", "_larder._tcp.x:y", "a b:1", "[::1]:1"] {
        let error = text.parse::<DnsName>().unwrap_err();
        assert!(error.is_invalid() && error.message().contains("HOST:PORT"), "{text}: {error}");
    }
    for text in ["larder.default.svc:5274", "_larder._tcp.example.com"] {
        assert_eq!(text.parse::<DnsName>().unwrap().to_string(), text);
    }
}

#[tokio::test]
async fn fake_server_skips_a_port_that_is_free_for_one_protocol_only() {
    let (half_free, occupant) = bind_both_protocols(bind_any_tcp_port).await;
    let mut first = Some(half_free);
    let (tcp, udp) = bind_both_protocols(|| first.take().unwrap_or_else(bind_any_tcp_port)).await;
    assert_eq!(tcp.local_addr().unwrap(), udp.local_addr().unwrap());
    assert_ne!(udp.local_addr().unwrap(), occupant.local_addr().unwrap());
}

#[tokio::test]
async fn response_too_long_for_udp_arrives_complete_over_tcp() {
    let server = FakeNameServer::start().await.with_tcp().await;
    server.set_addresses(&(0..200).collect::<Vec<_>>());
    let dns = server.start_membership("larder.test:5274").await;
    assert_eq!(list(&dns).len(), 200);
}

#[tokio::test]
async fn no_fallback_to_udp_after_tcp_has_worked() {
    let server = FakeNameServer::start().await.with_tcp().await;
    server.set_addresses(&(0..200).collect::<Vec<_>>());
    let dns = server.start_membership("larder.test:5274").await;
    let mut members = dns.members();
    members.mark_unchanged();
    server.closes_tcp.store(true, Ordering::Relaxed);
    for _ in 0..3 {
        server.wait_for_queries().await;
    }
    assert!(!members.has_changed().unwrap(), "now there are {}", list(&dns).len());
    server.closes_tcp.store(false, Ordering::Relaxed);
    server.set_addresses(&[1]);
    wait_for_members(&dns, &["10.0.0.1:5274"]).await;
}

#[tokio::test]
async fn udp_uses_edns_for_responses_over_512_bytes() {
    let server = FakeNameServer::start().await;
    server.set_addresses(&(0..40).collect::<Vec<_>>());
    let dns = server.start_membership("larder.test:5274").await;
    assert_eq!(list(&dns).len(), 40);
}

#[tokio::test]
#[ignore = "needs resolver"]
async fn system_resolvers_use_edns_too() {
    assert!(NameServers::new(None).unwrap().options.edns0);
}

#[tokio::test]
async fn node_missing_from_dns_logs_one_warning() {
    let log = LogCapture::start();
    let server = FakeNameServer::start().await;
    server.set_addresses(&[1, 2]);
    let config = DnsConfig {
        every: Duration::from_millis(20),
        server: Some(server.address),
        ..DnsConfig::new("larder.test:5274".parse().unwrap())
    };
    let dns = Dns::start_as(config, "10.0.0.3:5274").await.unwrap();
    assert_eq!(log.count("but not this node"), 1);
    server.wait_for_queries().await;
    server.set_addresses(&[1, 2, 3]);
    wait_for_members(&dns, &["10.0.0.1:5274", "10.0.0.2:5274", "10.0.0.3:5274"]).await;
    assert_eq!((log.count("but not this node"), log.count("now lists this node")), (1, 1));
}

#[test]
fn fuzz_service_records() {
    let mut response = Message::response(1, OpCode::Query);
    let (name, service) = (Name::from_ascii("_larder._tcp.test.").unwrap(), |target| SRV::new(0, 0, 5274, target));
    for target in ["a-1.larder.test.", "b.larder.test.", "."] {
        let data = RData::SRV(service(Name::from_ascii(target).unwrap()));
        response.add_answer(Record::from_rdata(name.clone(), 60, data));
    }
    for case in larder_core::testing::fuzz::cases(&[response.to_bytes().unwrap()], 3_000) {
        let answers = Message::from_bytes(&case.bytes).map(|response| response.answers).unwrap_or_default();
        let addresses: Vec<_> = answers.iter().filter_map(|record| service_address(&record.data)).collect();
        assert!(addresses == ["a-1.larder.test:5274", "b.larder.test:5274"] || !case.is_intact);
        for address in addresses {
            assert!(address.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte)), "{address:?}");
        }
    }
}
