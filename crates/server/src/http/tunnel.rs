//! Connects a client to the upstream after a `101 Switching Protocols`.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy_bidirectional},
    time::sleep,
};

use super::counted::count_writes;

/// A tunnel is closed after a period of this length in which neither side has sent anything. Nothing else would tell
/// that both have vanished.
const IDLE_PERIOD: Duration = Duration::from_secs(3_600);

/// Copies bytes both ways until both sides have closed. `early` is what the client has already sent.
pub(super) async fn run(
    client: impl AsyncRead + AsyncWrite + Unpin,
    early: &[u8],
    upstream: OnUpgrade,
) -> io::Result<()> {
    let written = Arc::new(AtomicUsize::new(0));
    let socket = TokioIo::new(upstream.await.map_err(io::Error::other)?);
    let mut upstream = count_writes(socket, written.clone());
    let mut client = count_writes(client, written.clone());
    let copy = async {
        upstream.write_all(early).await?;
        copy_bidirectional(&mut client, &mut upstream).await.map(drop)
    };
    let idle = async {
        sleep(IDLE_PERIOD).await;
        while written.swap(0, Ordering::Relaxed) > 0 {
            sleep(IDLE_PERIOD).await;
        }
    };
    tokio::select! {
        copied = copy => copied,
        () = idle => Err(io::ErrorKind::TimedOut.into()),
    }
}
