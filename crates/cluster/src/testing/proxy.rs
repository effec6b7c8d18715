//! A TCP proxy for simulating network partitions.

use std::net::SocketAddr;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, tcp},
    sync::watch,
    task::JoinSet,
};

/// The maximum number of bytes forwarded per read.
const BUFFER_LEN: usize = 16 * 1024;

/// A TCP proxy that can block traffic in both directions without closing connections. Dropping it stops its tasks.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// use larder_cluster::testing::Proxy;
///
/// let proxy = Proxy::to("127.0.0.1:2379".parse().unwrap()).await;
/// proxy.cut();
/// assert_ne!(proxy.address().port(), 2379);
/// # });
/// ```
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    is_open: watch::Sender<bool>,
    _tasks: JoinSet<()>,
}

impl Proxy {
    /// Starts a proxy that forwards to `server`.
    pub async fn to(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("there are free ports");
        let address = listener.local_addr().expect("a listener has an address");
        let (is_open, gate) = watch::channel(true);
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, server, gate));
        Self { address, is_open, _tasks: tasks }
    }

    /// Returns the address that the proxy listens on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the proxy's address as an HTTP URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Blocks all traffic.
    pub fn cut(&self) {
        self.is_open.send_replace(false);
    }

    /// Resumes forwarding, starting with the data that was held back.
    pub fn heal(&self) {
        self.is_open.send_replace(true);
    }
}

async fn accept(listener: TcpListener, server: SocketAddr, gate: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        let mut gate = gate.clone();
        connections.spawn(async move {
            if gate.wait_for(|is_open| *is_open).await.is_err() {
                return;
            }
            let Ok(server) = TcpStream::connect(server).await else { return };
            let ((client_reads, client_writes), (server_reads, server_writes)) =
                (client.into_split(), server.into_split());
            tokio::select! {
                () = forward(client_reads, server_writes, gate.clone()) => {}
                () = forward(server_reads, client_writes, gate) => {}
            }
        });
    }
}

async fn forward(mut from: tcp::OwnedReadHalf, mut to: tcp::OwnedWriteHalf, mut gate: watch::Receiver<bool>) {
    let mut buffer = vec![0; BUFFER_LEN];
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        if gate.wait_for(|is_open| *is_open).await.is_err() || to.write_all(&buffer[..len]).await.is_err() {
            return;
        }
    }
}
