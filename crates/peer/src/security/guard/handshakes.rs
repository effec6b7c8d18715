//! TLS handshakes, and what their errors mean to an operator.
//!
//! A handshake takes as much CPU as dozens of cache hits. If thousands of clients connect at once, their handshakes
//! would queue up in front of every request on the workers, so they run on threads of their own at a lower priority.

use std::{
    cell::Cell,
    future::poll_fn,
    io,
    num::NonZero,
    pin::Pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use larder_net::causes::UNSUPPORTED_SIGNATURE;
use rustls::{AlertDescription, CertificateError, ClientConfig, ServerConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncWriteExt, BufReader},
    net::TcpStream,
    runtime::{Builder, Handle, Runtime},
    task::JoinSet,
    time::{Instant, timeout},
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::certificates::is_unsupported_signature;
use crate::security::{NEEDS_TLS, Port, Socket};

/// How long a client may take to send its first byte, and then to finish the handshake. It equals the time for a
/// request's headers.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);

/// How long a plain client gets to read that it should use HTTPS.
const ADVICE_TIME_MAX: Duration = Duration::from_secs(1);

/// Handshakes get one thread for this many cores. Each thread completes a few thousand a second.
const CORES_PER_THREAD: usize = 4;

/// How much nicer the handshake threads are than the workers. On a saturated core they keep a quarter of the time.
#[cfg(target_os = "linux")]
const NICENESS: i32 = 5;

/// After a yield, a handshake thread keeps the core for the time that it has waited, divided by this. That preserves
/// its quarter of a saturated core, where a yield after every step would leave it next to nothing.
const WAIT_PER_TURN: u32 = 3;

/// The read buffer of a connection that may carry batches. rustls reads only 4 KiB at a time.
const BATCH_BUFFER_LEN: usize = 32 * 1024;

/// The content type of a TLS handshake record. No HTTP or Redis request starts with this byte.
const HANDSHAKE_RECORD: u8 = 0x16;

const HTTPS_ADVICE: &str = concat!(
    r#"{"type":"bad-request","title":"The request is plain HTTP.","status":400,"#,
    r#""detail":"This port uses TLS: change the URL to https://."}"#
);

/// What the first byte of a connection announces.
pub(super) enum Greeting {
    Tls,
    Plain,
}

/// Looks at the first byte without consuming it. Returns `None` if none arrives.
pub(super) async fn wait_for_greeting(stream: &TcpStream) -> Option<Greeting> {
    let mut first = [0];
    match timeout(HANDSHAKE_TIME_MAX, stream.peek(&mut first)).await {
        Ok(Ok(1..)) if first == [HANDSHAKE_RECORD] => Some(Greeting::Tls),
        Ok(Ok(1..)) => Some(Greeting::Plain),
        _ => None,
    }
}

/// Responds to a plain client with an error in its protocol, and closes the connection.
pub(super) async fn advise_tls(mut stream: TcpStream, port: Port) {
    let response = match port {
        Port::Grpc => return,
        Port::Redis => "-ERR this port uses TLS: change the URL to rediss://\r\n".to_owned(),
        Port::Http | Port::HttpWithNodes => format!(
            "HTTP/1.1 400 Bad Request\r\ncontent-type: application/problem+json\r\ncontent-length: {}\r\n\
             larder-error: {NEEDS_TLS}\r\nconnection: close\r\n\r\n{HTTPS_ADVICE}",
            HTTPS_ADVICE.len()
        ),
    };
    let advise = async {
        stream.write_all(response.as_bytes()).await?;
        stream.shutdown().await?;
        // Closing with unread input would reset the connection before the client has read the response.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    if let Ok(Err(error)) = timeout(ADVICE_TIME_MAX, advise).await {
        tracing::debug!(%error, "a plain client left before it was advised to use TLS");
    }
}

/// The threads for incoming handshakes. They start with the first one.
#[derive(Default)]
pub(super) struct HandshakeThreads(OnceLock<Option<Runtime>>);

impl HandshakeThreads {
    /// Performs the server's side of a handshake. Also returns the client's verified certificate, if it has shown one.
    pub(super) async fn accept(
        &self,
        config: Arc<ServerConfig>,
        stream: TcpStream,
        port: Port,
    ) -> io::Result<(Socket, Option<Vec<u8>>)> {
        // HTTP clients are many and their requests short. Every read bypasses a buffer of one byte.
        let stream = BufReader::with_capacity(if port == Port::Grpc { BATCH_BUFFER_LEN } else { 1 }, stream);
        // The socket stays registered with the workers' runtime, which wakes the task. Dropping the set aborts it.
        let mut task = JoinSet::new();
        let mut handshake = TlsAcceptor::from(config).accept(stream);
        let steps = poll_fn(move |cx| {
            let step = Pin::new(&mut handshake).poll(cx);
            yield_to_workers();
            step
        });
        task.spawn_on(steps, &self.handle());
        let stream = timeout(HANDSHAKE_TIME_MAX, task.join_next()).await?.ok_or(io::ErrorKind::Interrupted)???;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).map(|leaf| leaf.to_vec());
        Ok((Socket::tls(stream), certificate))
    }

    fn handle(&self) -> Handle {
        let runtime = self.0.get_or_init(|| {
            let threads = std::thread::available_parallelism().map_or(1, NonZero::get).div_ceil(CORES_PER_THREAD);
            let mut builder = Builder::new_multi_thread();
            let built =
                builder.worker_threads(threads).thread_name("larder-tls").on_thread_start(lower_priority).build();
            built.inspect_err(|error| tracing::warn!(%error, "TLS handshakes will run on the workers")).ok()
        });
        runtime.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone())
    }
}

impl Drop for HandshakeThreads {
    fn drop(&mut self) {
        // Waiting for the threads is not allowed within another runtime.
        if let Some(runtime) = self.0.take().flatten() {
            runtime.shutdown_background();
        }
    }
}

/// Lets a worker that is waiting for this core run. Even at a low priority, the scheduler may keep this thread
/// running until its next tick, which can be 4 ms away.
fn yield_to_workers() {
    thread_local! {
        static NEXT_YIELD: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    let yielded_at = Instant::now();
    if NEXT_YIELD.get().is_none_or(|next| next <= yielded_at) {
        std::thread::yield_now();
        let resumed_at = Instant::now();
        NEXT_YIELD.set(Some(resumed_at + (resumed_at - yielded_at) / WAIT_PER_TURN));
    }
}

fn lower_priority() {
    // Only Linux keeps a priority for each thread. Elsewhere this would slow down the whole process.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::nice(NICENESS) {
        tracing::debug!(%error, "TLS handshakes run at the workers' priority");
    }
}

/// Performs the client's side of a handshake with the node at `host`.
pub(super) async fn connect(config: Arc<ClientConfig>, host: &str, stream: TcpStream) -> io::Result<Socket> {
    let host = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(config).connect(host, BufReader::with_capacity(BATCH_BUFFER_LEN, stream)).await.map(Socket::tls)
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns whether the other side closed the connection without an alert, as it does after a timeout of its own.
pub(super) fn is_abandoned(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe)
}

pub(super) fn is_about_certificate(error: &io::Error) -> bool {
    matches!(tls_error(error), Some(rustls::Error::InvalidCertificate(_)))
}

/// Returns whether the other side has refused the handshake.
pub(super) fn is_alert(error: &io::Error) -> bool {
    matches!(tls_error(error), Some(rustls::Error::AlertReceived(_)))
}

/// Returns whether either side's certificate has expired.
pub(super) fn is_about_expiry(error: &io::Error) -> bool {
    use CertificateError::{Expired, ExpiredContext};
    matches!(
        tls_error(error),
        Some(
            rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. })
                | rustls::Error::AlertReceived(AlertDescription::CertificateExpired)
        )
    )
}

/// Explains a failed handshake.
pub(super) fn describe(error: &io::Error) -> String {
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage};
    match tls_error(error) {
        Some(AlertReceived(_)) if is_about_expiry(error) => "this node's certificate has expired: renew it".into(),
        Some(_) if is_about_expiry(error) => "the other side's certificate has expired: renew it".into(),
        Some(InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            "the other side's certificate is not signed by this node's CA: check ca".into()
        }
        Some(InvalidCertificate(error)) if is_unsupported_signature(error) => {
            format!("the other side's certificate {UNSUPPORTED_SIGNATURE}")
        }
        Some(InvalidCertificate(CertificateError::Other(reason))) => reason.to_string(),
        Some(AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError)) => {
            "the other side does not trust this node's CA: give it the file in ca".into()
        }
        Some(InvalidMessage(_)) => format!("the other side does not speak TLS ({error}): give it a certificate"),
        _ => format!("the TLS handshake failed: {error}"),
    }
}
