//! The port for cluster clients.

use larder_core::placement::{SLOT_COUNT, Slot};
use tokio::time::{Instant, sleep};

use super::*;
use crate::cluster::{AnnouncedAddress, RouteFinder, redirect_last_clients};

/// The port of node `n` is this plus `n`.
const FIRST_PORT: usize = 7_000;

impl Ports {
    /// Database 0 has Redis's slots and two copies, and the ports of the nodes in `open` are announced.
    pub(super) async fn with_cluster_ports(open: &[usize]) -> Self {
        let settings = GroupConfig { has_redis_slots: true, keeps_copies: true, ..GroupConfig::default() };
        let ports = Self::with_db0(settings).await;
        open.iter().for_each(|node| ports.announce(*node));
        ports
    }

    fn announce(&self, node: usize) {
        let address = AnnouncedAddress::parse(&format!("[::1]:{}", FIRST_PORT + node)).unwrap();
        RouteFinder::announce(&self.servers[node].0, address);
    }

    fn cluster_client(&self, node: usize) -> TestClient {
        self.connect_to(node, PortMode::Cluster, pending())
    }

    /// Returns the owner of each slot in the view of node 0.
    fn owners(&self) -> Vec<usize> {
        let view = self.cluster.nodes[0].view();
        Slot::all().map(|slot| number_of(&view.owner(slot, b"").unwrap().name)).collect()
    }
}

impl TestClient {
    /// Returns the node of each slot according to `CLUSTER SLOTS`.
    async fn slot_table(&mut self) -> Vec<usize> {
        let reply = self.ask("CLUSTER SLOTS").await.replace(['[', ']'], "");
        let mut table = Vec::new();
        for [first, last, host, port, id] in Vec::from_iter(reply.split(' ')).as_chunks().0 {
            assert_eq!((first.parse(), *host, id.len()), (Ok(table.len()), "::1", 40));
            table.resize(last.parse::<usize>().unwrap() + 1, port.parse::<usize>().unwrap() - FIRST_PORT);
        }
        table
    }
}

#[tokio::test(start_paused = true)]
async fn keys_have_the_slots_that_redis_gives_them() {
    let ports = Ports::with_cluster_ports(&[0, 1, 2]).await;
    let slots = ports.cluster_client(0).ask("CLUSTER KEYSLOT foo; CLUSTER KEYSLOT {foo}:x; CLUSTER KEYSLOT bar").await;
    assert_eq!(slots, "12182; 12182; 5061");
    let script = r#"EVAL "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])" 2 job# {job#}:permits"#;
    assert_eq!(ports.connect(0).ask(&numbered(script, 20, "; ")).await, numbered("1", 20, "; "));
}

#[tokio::test(start_paused = true)]
async fn all_three_tables_name_the_owner_of_each_slot() {
    let ports = Ports::with_cluster_ports(&[0, 1, 2]).await;
    let mut client = ports.cluster_client(1);
    assert!(client.slot_table().await == ports.owners());

    let (own_id, shards) = (client.ask("CLUSTER MYID").await, client.ask("CLUSTER SHARDS").await);
    let mut table = vec![usize::MAX; SLOT_COUNT.into()];
    for (node, line) in client.ask("CLUSTER NODES").await.lines().enumerate() {
        let (words, port) = (Vec::from_iter(line.split(' ')), FIRST_PORT + node);
        assert_eq!(words[1], format!("::1:{port}@0"));
        assert_eq!([words[0] == own_id, words[2] == "myself,master"], [node == 1; 2]);
        let mut bounds = Vec::new();
        for range in &words[8..] {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            table[first.parse().unwrap()..=last.parse().unwrap()].fill(node);
            bounds.extend([first, last]);
        }
        assert!(shards.contains(&format!("[slots [{}] nodes [[id {} port {port} ", bounds.join(" "), words[0])));
    }
    assert!(table == ports.owners());
}

#[tokio::test(start_paused = true)]
async fn a_lone_command_is_redirected_and_pipelines_and_transactions_are_forwarded() {
    let ports = Ports::with_cluster_ports(&[0, 1, 2]).await;
    let key = ports.key_owned_by(2);
    let other = key_where(|other| other != key && ports.owner(other) == 2);
    let mut client = ports.cluster_client(0);
    assert_eq!(client.ask(&format!("INCR {key}; INCR {key}")).await, "1; 2");
    assert_eq!(client.ask(&numbered(&format!("GET {key}"), 257, "; ")).await, numbered("2", 257, "; "));
    assert_eq!(client.ask(&format!("WATCH {key}")).await, "OK");
    for (command, reply) in [("MULTI", "OK"), (&format!("INCR {key}"), "QUEUED"), ("EXEC", "[3]")] {
        assert_eq!(client.ask(command).await, reply);
    }
    let moved = format!("-MOVED {} ::1:7002", client.ask(&format!("CLUSTER KEYSLOT {key}")).await);
    for command in ["INCR #", "EVAL 'return 1' 1 #", "MEMORY USAGE #"] {
        assert_eq!(client.ask(&command.replace('#', &key)).await, moved);
    }
    let replies = client.ask(&format!("GET {key}; INCR {other}")).await;
    assert_eq!(replies, format!("{moved}; 1"), "the GET must not overtake the redirected INCR");
    assert_eq!(ports.cluster_client(2).ask(&format!("INCR {key}")).await, "4");
    assert_eq!(ports.connect(0).ask(&format!("INCR {key}")).await, "5");
    let stats = ports.servers[0].stats();
    assert_eq!((stats.redirects, stats.errors), (4, 0));
}

#[tokio::test(start_paused = true)]
async fn a_command_is_forwarded_to_an_owner_that_has_another_view() {
    let ports = Ports::with_cluster_ports(&[0, 1, 2]).await;
    let key = ports.key_owned_by(1);
    ports.connect(0).ask(&format!("SET {key} 1")).await;
    let (mut redirected, get) = (ports.cluster_client(0), format!("GET {key}"));
    redirected.assert_fails(&get, "MOVED").await;
    ports.cluster.set_views(&[1], &[0, 1]);
    sleep(Duration::from_millis(200)).await;
    assert_eq!(ports.cluster_client(0).ask(&get).await, "1");
    // This client may have yet to send its command again.
    redirected.assert_fails(&get, "MOVED").await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(redirected.ask(&get).await, "1");
}

#[tokio::test(start_paused = true)]
async fn a_draining_node_redirects_pipelines_and_transactions_too() {
    let ports = Ports::with_cluster_ports(&[0, 1, 2]).await;
    ports.cluster.set_states(&[(0, MemberState::Draining)]);
    sleep(Duration::from_secs(2)).await;
    let seconds_stayed = async || {
        let start = Instant::now();
        redirect_last_clients(&ports.servers[0], start + Duration::from_secs(30)).await;
        start.elapsed().as_secs()
    };
    assert_eq!(seconds_stayed().await, 0);
    let mut client = ports.cluster_client(0);
    let replies = client.ask("INCR a; MULTI; INCR b; EXEC").await;
    assert_eq!(seconds_stayed().await, 2);
    let codes = Vec::from_iter(replies.split("; ").filter_map(|reply| reply.split(' ').next()));
    assert_eq!(codes, ["-MOVED", "OK", "-MOVED", "-EXECABORT"]);
    assert_eq!(ports.connect(0).ask("EXISTS a b").await, "0");
}

#[tokio::test(start_paused = true)]
async fn clients_are_not_sent_to_a_port_that_has_yet_to_open() {
    let ports = Ports::with_cluster_ports(&[0, 1]).await;
    let (mut client, key) = (ports.cluster_client(0), ports.key_owned_by(2));
    let table = client.slot_table().await;
    assert!(table.len() == usize::from(SLOT_COUNT) && !table.contains(&2));
    assert_eq!(client.ask(&format!("INCR {key}")).await, "1");
    for command in ["FLUSHALL", "DBSIZE", "KEYS *"] {
        client.assert_fails(command, "\"n2\" has some of the keys").await;
    }
    ports.announce(2);
    sleep(Duration::from_secs(1)).await;
    assert!(client.slot_table().await == ports.owners());
}

#[tokio::test(start_paused = true)]
async fn the_table_names_a_dead_nodes_successors_before_it_is_removed() {
    let ports = Ports::with_cluster_ports(&[0, 1, 2]).await;
    ports.connect(0).ask(&numbered("SET k# #", 60, "; ")).await;
    ports.cluster.crash(2);
    let table = ports.cluster_client(0).slot_table().await;
    ports.cluster.unlist(2);
    assert!(table == ports.owners());
    assert_eq!(ports.cluster_client(1).ask(&numbered("GET k#", 60, "; ")).await, numbered("#", 60, "; "));
}

#[tokio::test(start_paused = true)]
async fn scans_counts_and_flushes_cover_one_nodes_share_of_database_0() {
    let ports = Ports::with_cluster_ports(&[0, 1, 2]).await;
    let keys = [0, 1, 2].map(|node| ports.key_owned_by(node));
    let mut whole = ports.connect(0);
    whole.ask(&format!("MSET {} 1; SELECT 1; SET kept 1; SELECT 0", keys.join(" 1 "))).await;
    for (node, key) in keys.iter().enumerate() {
        assert_eq!(whole.ask("DBSIZE").await, (3 - node).to_string());
        let replies = ports.cluster_client(node).ask("DBSIZE; KEYS *; SCAN 0; FLUSHALL; DBSIZE").await;
        assert_eq!(replies, format!("1; [{key}]; [0 [{key}]]; OK; 0"));
    }
    assert_eq!(whole.ask("DBSIZE; SELECT 1; GET kept").await, "0; OK; 1");
}

#[tokio::test(start_paused = true)]
async fn only_the_cluster_port_calls_itself_a_cluster() {
    let ports = Ports::with_cluster_ports(&[0, 1, 2]).await;
    let mut client = ports.cluster_client(0);
    let replies = client.ask("HELLO; INFO; CLUSTER INFO").await;
    for field in ["mode cluster", "redis_mode:cluster", "cluster_enabled:1", "cluster_state:ok", "cluster_size:3"] {
        assert!(replies.contains(field), "{field}: {replies}");
    }
    let replies = client.ask("READONLY; SELECT 0; COMMAND GETKEYS zunionstore to 2 a b weights 1 2").await;
    assert_eq!(replies, "OK; OK; [to a b]");
    client.assert_fails("SELECT 1", "not allowed in cluster mode").await;
    assert!(ports.connect(0).ask("INFO cluster").await.contains("cluster_enabled:0"));
    ports.connect(0).assert_fails("CLUSTER SLOTS", "cluster support disabled").await;
}

#[tokio::test(start_paused = true)]
async fn no_node_serves_database_0_while_one_lacks_the_cluster_port() {
    let ports = Ports::with_cluster_ports(&[0, 1]).await;
    let node = &ports.cluster.nodes[2];
    node.close_groups(&["db0".into()]).unwrap();
    node.open_group("db0", GroupConfig::default(), None).unwrap();
    sleep(Duration::from_secs(2)).await;
    assert!(ports.cluster_client(0).ask("CLUSTER INFO").await.contains("cluster_state:fail"));
    for command in ["GET a", "INCR b"] {
        ports.cluster_client(0).assert_fails(command, "\"n2\" has no redis.cluster_listen").await;
        ports.connect(2).assert_fails(command, "\"n0\" has redis.cluster_listen").await;
    }
}
