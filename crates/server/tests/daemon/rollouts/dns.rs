//! A name server that, like a headless service, lists a node before it starts and for a while after it has stopped.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use larder_testkit::loopback::own_address;
use parking_lot::Mutex;
use tokio::{net::UdpSocket, time::Instant};

/// How long a stopped node stays listed.
const LAG: Duration = Duration::from_secs(3);

const HEADER_LEN: usize = 12;

pub(crate) struct NameServer {
    address: SocketAddr,
    /// Each node, and when it stopped.
    nodes: Arc<Mutex<BTreeMap<SocketAddr, Option<Instant>>>>,
}

impl NameServer {
    pub(crate) async fn start() -> Self {
        let socket = UdpSocket::bind(own_address()).await.unwrap();
        let server = Self { address: socket.local_addr().unwrap(), nodes: Arc::default() };
        let nodes = server.nodes.clone();
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((_, from)) = socket.recv_from(&mut query).await {
                nodes.lock().retain(|_, stopped| stopped.is_none_or(|at| at.elapsed() < LAG));
                let response = respond(&query, &Vec::from_iter(nodes.lock().keys().copied()));
                socket.send_to(&response, from).await.unwrap();
            }
        });
        server
    }

    /// Lists a node, and returns its `[cluster]` settings.
    pub(crate) fn add(&self, node: SocketAddr) -> String {
        self.nodes.lock().insert(node, None);
        format!("discovery = 'dns'\ndns_name = '_larder._tcp.larder.test'\ndns_server = '{}'", self.address)
    }

    pub(crate) fn remove(&self, node: SocketAddr) {
        self.nodes.lock().insert(node, Some(Instant::now()));
    }
}

/// Answers with an SRV record for each node (RFC 1035, section 4, and RFC 2782).
fn respond(query: &[u8], nodes: &[SocketAddr]) -> Vec<u8> {
    let question_len = query[HEADER_LEN..].iter().position(|byte| *byte == 0).unwrap() + 5;
    let mut response =
        [&query[..2], &[0x85, 0x80, 0, 1, 0, nodes.len() as u8, 0, 0, 0, 0], &query[HEADER_LEN..][..question_len]]
            .concat();
    for node in nodes {
        let mut data = [[0, 0], [0, 0], node.port().to_be_bytes()].concat();
        for label in node.ip().to_string().split('.').chain([""]) {
            data.push(label.len() as u8);
            data.extend(label.bytes());
        }
        response.extend([0xc0, HEADER_LEN as u8, 0, 33, 0, 1, 0, 0, 0, 5, 0, data.len() as u8]);
        response.extend(data);
    }
    response
}
