//! What stands between two nodes, and breaks what passes through it.

use std::{net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::sleep,
};

/// What is read at a go.
const READ_BUFFER_LEN: usize = 64 * 1024;

/// What becomes of the bytes that pass.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Mode {
    Pass,
    /// Nothing passes, either way. Connections stay, and new ones are accepted; nothing comes of them.
    Stall,
    /// The same, but what came meanwhile is lost, and no connection that lost something carries anything again.
    Swallow,
    /// Each piece waits for so long.
    Delay(Duration),
    /// A connection is reset once it has carried more bytes than this.
    Reset(usize),
    /// The same, but it is closed in the middle of what it carries.
    Truncate(usize),
}

/// A proxy before a node. Dropped, it breaks its connections and is gone.
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    commands: mpsc::Sender<ProxyCommand>,
    mode: watch::Sender<Mode>,
}

enum ProxyCommand {
    Cut(oneshot::Sender<()>),
    Stop(oneshot::Sender<()>),
}

impl Proxy {
    pub(crate) async fn before(node: SocketAddr) -> Self {
        Self::at(TcpListener::bind("127.0.0.1:0").await.unwrap(), node)
    }

    /// A proxy before a node that may yet have to start.
    pub(crate) fn at(listener: TcpListener, node: SocketAddr) -> Self {
        let address = listener.local_addr().unwrap();
        let (commands, command_rx) = mpsc::channel(1);
        let (mode, mode_rx) = watch::channel(Mode::Pass);
        tokio::spawn(run(listener, command_rx, node, mode_rx));
        Self { address, commands, mode }
    }

    pub(crate) fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    /// Breaks all connections that there are.
    pub(crate) async fn cut(&self) {
        let (done, cut) = oneshot::channel();
        assert!(self.commands.send(ProxyCommand::Cut(done)).await.is_ok());
        cut.await.unwrap();
    }

    /// The same, and accepts no more.
    pub(crate) async fn stop(self) {
        let (done, stopped) = oneshot::channel();
        assert!(self.commands.send(ProxyCommand::Stop(done)).await.is_ok());
        stopped.await.unwrap();
    }
}

async fn run(
    listener: TcpListener,
    mut command_rx: mpsc::Receiver<ProxyCommand>,
    node: SocketAddr,
    mode: watch::Receiver<Mode>,
) {
    let mut connections = JoinSet::new();
    let done = loop {
        tokio::select! {
            accepted = listener.accept() => {
                connections.spawn(proxy_connection(accepted.unwrap().0, node, mode.clone()));
            }
            Some(_) = connections.join_next() => {}
            command = command_rx.recv() => match command {
                Some(ProxyCommand::Cut(done)) => {
                    connections.shutdown().await;
                    // Whoever ordered it may have gone.
                    let _ = done.send(());
                }
                Some(ProxyCommand::Stop(done)) => break Some(done),
                None => break None,
            },
        }
    };
    drop(listener);
    connections.shutdown().await;
    if let Some(done) = done {
        let _ = done.send(());
    }
}

async fn proxy_connection(mut client: TcpStream, node: SocketAddr, mode: watch::Receiver<Mode>) {
    let Ok(mut server) = TcpStream::connect(node).await else { return };
    server.set_nodelay(true).unwrap();
    client.set_nodelay(true).unwrap();
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::select! {
        () = forward(from_client, to_server, mode.clone()) => {}
        () = forward(from_server, to_client, mode) => {}
    }
}

async fn forward(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, mut mode: watch::Receiver<Mode>) {
    let mut buffer = vec![0; READ_BUFFER_LEN];
    let (mut carried, mut has_lost) = (0, false);
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        let Ok(current_mode) = mode.wait_for(|mode| *mode != Mode::Stall).await.map(|mode| *mode) else { return };
        carried += len;
        has_lost |= current_mode == Mode::Swallow;
        if has_lost {
            continue;
        }
        match current_mode {
            Mode::Reset(after) if carried > after => {
                from.as_ref().set_zero_linger().unwrap();
                to.as_ref().set_zero_linger().unwrap();
                return;
            }
            Mode::Truncate(after) if carried > after => {
                // It is closed next, whether this gets through or not.
                let _ = to.write_all(&buffer[..len / 2]).await;
                return;
            }
            Mode::Delay(time) => sleep(time).await,
            _ => {}
        }
        if to.write_all(&buffer[..len]).await.is_err() {
            return;
        }
    }
}
