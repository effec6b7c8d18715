//! A TCP proxy that injects faults between a client and a server.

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

use crate::loopback::own_address;

/// The maximum number of bytes per read.
const READ_BUFFER_LEN: usize = 64 * 1024;

/// How the proxy treats traffic.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Mode {
    Pass,
    /// Holds back traffic in both directions. Existing connections stay open and new ones are accepted.
    Stall,
    /// Discards traffic. A connection that has lost data stays open but never forwards again.
    Swallow,
    /// Discards the traffic of the connections that are open, as a firewall does. New ones pass.
    Forget,
    /// Delays each chunk by this duration.
    Delay(Duration),
    /// Resets a connection once it has carried more than this many bytes.
    Reset(usize),
    /// Closes a connection in mid-chunk once it has carried more than this many bytes.
    Truncate(usize),
}

/// A proxy in front of a node. Dropping it closes the listener and all connections.
pub struct Proxy {
    pub address: SocketAddr,
    commands: mpsc::Sender<ProxyCommand>,
    mode: watch::Sender<Mode>,
}

enum ProxyCommand {
    Cut(oneshot::Sender<()>),
    Count(oneshot::Sender<usize>),
    Redirect(SocketAddr, oneshot::Sender<()>),
    Stop(oneshot::Sender<()>),
}

impl Proxy {
    pub async fn before(node: SocketAddr) -> Self {
        Self::at(TcpListener::bind(own_address()).await.unwrap(), node)
    }

    /// Starts a proxy on `listener`. The node does not have to be running yet.
    pub fn at(listener: TcpListener, node: SocketAddr) -> Self {
        let address = listener.local_addr().unwrap();
        let (commands, command_rx) = mpsc::channel(1);
        let (mode, mode_rx) = watch::channel(Mode::Pass);
        tokio::spawn(run(listener, command_rx, node, mode_rx));
        Self { address, commands, mode }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    /// Closes all open connections.
    pub async fn cut(&self) {
        let (done, cut) = oneshot::channel();
        assert!(self.commands.send(ProxyCommand::Cut(done)).await.is_ok());
        cut.await.unwrap();
    }

    pub async fn open_connections(&self) -> usize {
        let (reply, count) = oneshot::channel();
        assert!(self.commands.send(ProxyCommand::Count(reply)).await.is_ok());
        count.await.unwrap()
    }

    /// Sends new connections to another server, as a change in DNS does. Open ones stay.
    pub async fn redirect(&self, server: SocketAddr) {
        let (done, redirected) = oneshot::channel();
        assert!(self.commands.send(ProxyCommand::Redirect(server, done)).await.is_ok());
        redirected.await.unwrap();
    }

    /// Closes all open connections and stops listening.
    pub async fn stop(self) {
        let (done, stopped) = oneshot::channel();
        assert!(self.commands.send(ProxyCommand::Stop(done)).await.is_ok());
        stopped.await.unwrap();
    }
}

async fn run(
    listener: TcpListener,
    mut command_rx: mpsc::Receiver<ProxyCommand>,
    mut node: SocketAddr,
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
                    // The caller may have stopped waiting.
                    let _ = done.send(());
                }
                Some(ProxyCommand::Count(reply)) => {
                    while connections.try_join_next().is_some() {}
                    let _ = reply.send(connections.len());
                }
                Some(ProxyCommand::Redirect(server, done)) => {
                    node = server;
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

async fn proxy_connection(mut client: TcpStream, node: SocketAddr, mut mode: watch::Receiver<Mode>) {
    if mode.wait_for(|mode| *mode != Mode::Stall).await.is_err() {
        return;
    }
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
    let (mut carried, mut has_lost, first_mode) = (0, false, *mode.borrow());
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        let Ok(current_mode) = mode.wait_for(|mode| *mode != Mode::Stall).await.map(|mode| *mode) else { return };
        carried += len;
        has_lost |= current_mode == Mode::Swallow || current_mode == Mode::Forget && first_mode != Mode::Forget;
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
                // Ignore errors: the connection is about to be closed.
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
