//! Nodes find each other with each source of members.

use larder::{
    cluster::{
        dns::DnsConfig,
        gossip::{Gossip, GossipConfig},
    },
    setup::{Member, SystemClock},
};
use larder_testkit::servers::{ConsulServer, EtcdServer, Server};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, UdpSocket},
};

use super::*;

/// Does what a program does: starts, opens its group and gets its keys, without waiting for anything in between.
async fn start_and_get(builder: NodeBuilder, origin: &CountingOrigin) -> Node {
    let node = builder.start().await.unwrap();
    get_all(&origin.open(&node)).await;
    node
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn first_gets_of_gossiping_nodes_that_start_together_cost_one_load() {
    let (a, b) = (UdpSocket::bind(ANY_PORT).await.unwrap(), UdpSocket::bind(ANY_PORT).await.unwrap());
    let (seeds, origin) = ([a.local_addr().unwrap(), b.local_addr().unwrap()], CountingOrigin::default());
    let start = |name, socket, key: &[u8]| {
        let builder = Node::builder().name(name).cluster("shop").listen(ANY_PORT);
        start_and_get(builder.gossip_on(socket, seeds).gossip_key(key), &origin)
    };
    // The same key, raw and in base64.
    let base64 = format!("{}=\n", "A".repeat(43));
    let _nodes = tokio::join!(start("a", a, &[0; 32]), start("b", b, base64.as_bytes()));
    assert_eq!(origin.loads(), KEYS);
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn first_gets_of_listed_nodes_cost_one_load_if_one_starts_a_moment_later() {
    // Until this socket listens, it refuses connections like a process that has not started.
    let ((a, address), b) = (bind().await, TcpSocket::new_v4().unwrap());
    b.bind(ANY_PORT.parse().unwrap()).unwrap();
    let members = [format!("a={address}"), format!("b={}", b.local_addr().unwrap())];
    let origin = CountingOrigin::default();
    let start =
        |name, listener| start_and_get(Node::builder().name(name).listen_on(listener).members(&members), &origin);
    let _nodes = tokio::join!(start("a", a), async {
        sleep(Duration::from_millis(100)).await;
        start("b", b.listen(16).unwrap()).await
    });
    assert_eq!(origin.loads(), KEYS);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn nodes_meet_in_etcd_and_hand_over() {
    let etcd = EtcdServer::start();
    let start =
        |name| Node::builder().name(name).cluster("c").min_members(1).listen(ANY_PORT).etcd([etcd.url()]).start();
    let (a, b) = tokio::try_join!(start("a"), start("b")).unwrap();
    assert_one_load_and_handover(&a, &b).await;
}

#[tokio::test]
#[ignore = "needs consul"]
async fn nodes_meet_in_consul_and_hand_over() {
    let consul = ConsulServer::start();
    let start =
        |name| Node::builder().name(name).cluster("c").min_members(1).listen(ANY_PORT).consul(consul.url()).start();
    let (a, b) = tokio::try_join!(start("a"), start("b")).unwrap();
    assert_one_load_and_handover(&a, &b).await;
}

#[tokio::test]
async fn node_with_a_listener_announces_itself_through_the_programs_membership() {
    let a = gossiping("a", None).start().await.unwrap();
    let (listener, address) = bind().await;
    let me = Member { incarnation: 7, ..Member::new("b", address.to_string()) };
    let seeds = vec![a.gossip_address().unwrap().to_string()];
    let config = GossipConfig { seeds, ..GossipConfig::new(me, Arc::new(SystemClock)) };
    let gossip = Gossip::start(config, UdpSocket::bind(ANY_PORT).await.unwrap()).await.unwrap();
    let b = Node::builder().name("b").listen_on(listener).membership(gossip).min_members(1).start().await.unwrap();
    assert_one_load_and_handover(&a, &b).await;
}

/// Answers every DNS query over TCP with A records for 127.0.0.1 and 127.0.0.2 (RFC 1035, section 4).
async fn serve_dns(listener: TcpListener) {
    while let Ok((mut stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            while let Ok(len) = stream.read_u16().await {
                let mut message = vec![0; len.into()];
                stream.read_exact(&mut message).await.unwrap();
                // Keep the header and the question: a name that ends in a zero, a type and a class.
                message.truncate(12 + message[12..].iter().position(|byte| *byte == 0).unwrap() + 5);
                message[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 2, 0, 0, 0, 0]);
                for host in [1, 2] {
                    message.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, host]);
                }
                stream.write_u16(message.len().try_into().unwrap()).await.unwrap();
                stream.write_all(&message).await.unwrap();
            }
        });
    }
}

#[tokio::test]
#[cfg(target_os = "linux")]
#[ignore = "needs an idle machine"]
async fn nodes_listed_in_dns_are_named_after_their_addresses() {
    let ((dns, server), (first, address)) = (bind().await, bind().await);
    tokio::spawn(serve_dns(dns));
    let name = format!("nodes.larder.test.:{}", address.port()).parse().unwrap();
    let config = DnsConfig { server: Some(server), ..DnsConfig::new(name) };
    let origin = CountingOrigin::default();
    let (a, _b) = tokio::join!(
        start_and_get(Node::builder().listen_on(first).min_members(1).dns_with(config.clone()), &origin),
        start_and_get(
            Node::builder().listen(format!("127.0.0.2:{}", address.port())).min_members(1).dns_with(config),
            &origin
        ),
    );
    assert_eq!(**a.core().name(), address.to_string());
    assert_eq!(origin.loads(), KEYS);
}

#[tokio::test]
#[cfg(target_os = "linux")]
#[ignore = "needs an idle machine"]
async fn node_listed_in_dns_joins_a_running_cluster_after_opening_its_groups() {
    let ((dns, server), (first, address)) = (bind().await, bind().await);
    tokio::spawn(serve_dns(dns));
    let name = format!("nodes.larder.test.:{}", address.port()).parse().unwrap();
    let config = DnsConfig { server: Some(server), ..DnsConfig::new(name) };
    let second = || {
        Node::builder().listen(format!("127.0.0.2:{}", address.port())).min_members(1).dns_with(config.clone()).start()
    };
    let (a, b) =
        tokio::try_join!(Node::builder().listen_on(first).min_members(1).dns_with(config.clone()).start(), second())
            .unwrap();
    let (plain, _at_b) = (a.plain_group("plain").open().unwrap(), b.plain_group("plain").open().unwrap());
    wait_until_formed(&[&a, &b]).await;
    put_all(&plain).await;
    in_time(b.shutdown()).await;
    wait_until_formed(&[&a]).await;

    let b = second().await.unwrap();
    assert_eq!(a.view().members().len(), 1);
    let at_b = b.plain_group("plain").open().unwrap();
    get_all(&at_b).await;
    in_time(b.ready()).await.unwrap();
    assert!(at_b.core().store_stats().main.items > 0);
    get_all(&plain).await;
}

#[tokio::test]
async fn gossiping_node_announces_its_zone() {
    let node = Node::builder().name("a").zone("west").listen(ANY_PORT).gossip(ANY_PORT, None::<&str>).start();
    let node = in_time(node).await.unwrap();
    in_time(node.ready()).await.unwrap();
    assert_eq!(&*node.core().view().members()[0].zone, "west");
}

#[tokio::test]
async fn node_with_a_data_directory_rejoins_without_seeds() {
    let dir = tempfile::tempdir().unwrap();
    let start = || in_time(gossiping("a", None).data_dir(dir.path()).start());
    let a = start().await.unwrap();
    let b = in_time(gossiping("b", Some(&a)).start()).await.unwrap();
    wait_until_formed(&[&a, &b]).await;
    let saved = || std::fs::read_to_string(dir.path().join("gossip-members")).unwrap_or_default();
    wait_until(|| saved().contains(&b.gossip_address().unwrap().to_string())).await;
    in_time(a.shutdown()).await;

    let a = start().await.unwrap();
    wait_until_formed(&[&a, &b]).await;
}
