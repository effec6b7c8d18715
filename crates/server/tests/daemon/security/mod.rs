//! TLS and tokens: what each client gets, which callers count as nodes, and how a running cluster migrates to them.

mod certificates;
mod commands;
mod hosts;
mod http2;
mod nodes;
mod real_clients;
mod redis_port;
mod rollout;
mod tokens;

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request};
use http_body_util::Full;
use larder_testkit::{
    certificates::{Authority, YEAR},
    daemon::{Daemon, larder},
    http::client::{Connection, HttpResponse, RequestError, get, request, within},
    poll::poll_until,
};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Far longer than anything here takes on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

const LOCALHOST: &str = "127.0.0.1";

const FREE_PORTS: &str = "listen = '127.0.0.1:0'\npeer = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\n";

/// Returns the secret of the token `name`.
fn secret(name: &str) -> String {
    format!("the-secret-of-{name}-0123456789")
}

/// Returns the table of a token. `rest` holds `may` and `groups`.
fn token(name: &str, rest: &str) -> String {
    format!("[[security.tokens]]\nname = '{name}'\ntoken = '{}'\n{rest}\n", secret(name))
}

/// Returns a `[security]` table with the files of node `name`, the lines `extra`, and a token `all`.
fn security(authority: &Authority, name: &str, extra: &str) -> String {
    let (dir, all) = (authority.dir().display(), token("all", "may = ['read', 'write', 'lock', 'metrics', 'admin']"));
    format!("[security]\ncert = '{dir}/{name}.pem'\nkey = '{dir}/{name}-key.pem'\nca = '{dir}/ca.pem'\n{extra}\n{all}")
}

async fn wait_until(what: &str, condition: impl AsyncFnMut() -> bool) {
    poll_until(PATIENCE, what, condition).await;
}

async fn wait_for_log(node: &Daemon, text: &str) {
    wait_until(text, async || node.stderr().contains(text)).await;
}

/// Adds the token `name` to a request.
fn as_token(name: &str, mut request: Request<Full<Bytes>>) -> Request<Full<Bytes>> {
    request.headers_mut().insert("authorization", format!("Bearer {}", secret(name)).parse().unwrap());
    request
}

/// An HTTP/1.1 client, with TLS or without. Its methods send the token `all`.
#[derive(Clone)]
struct Client(Option<TlsConnector>);

impl Client {
    const PLAIN: Self = Self(None);

    fn trusting(authorities: &[&Path]) -> Self {
        let mut roots = RootCertStore::empty();
        authorities.iter().for_each(|path| roots.add(CertificateDer::from_pem_file(path).unwrap()).unwrap());
        let provider = Arc::new(larder_net::keys::crypto_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        Self(Some(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()).into()))
    }

    async fn connect(&self, address: SocketAddr) -> Result<Connection, RequestError> {
        let Some(tls) = &self.0 else { return Connection::open(address).await };
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Connection::over(tls.connect(address.ip().into(), stream).await?).await
    }

    async fn try_send(&self, address: SocketAddr, request: Request<Full<Bytes>>) -> Result<HttpResponse, RequestError> {
        self.connect(address).await?.send(as_token("all", request)).await
    }

    async fn send(&self, address: SocketAddr, request: Request<Full<Bytes>>) -> HttpResponse {
        self.try_send(address, request).await.unwrap()
    }

    /// Starts a daemon and waits until it is ready.
    async fn start(&self, config: &str) -> Daemon {
        let node = Daemon::serve(&mut larder(), config, &["--first-start"]).listening().await;
        self.wait_until_ready(&node).await;
        node
    }

    async fn wait_until_ready(&self, node: &Daemon) {
        wait_until("becoming ready", async || self.send(node.admin_address, get("/readyz")).await.status == 200).await;
    }

    /// Replaces the node's configuration and returns the report of the reload.
    async fn reload(&self, node: &Daemon, config: &str) -> serde_json::Value {
        node.rewrite_config(config);
        let response = self.send(node.admin_address, request(Method::POST, "/v1/reload", &[], "")).await;
        assert_eq!(response.status, 200, "{response:?}");
        response.json()
    }

    async fn metric(&self, node: &Daemon, sample: &str) -> i64 {
        self.send(node.admin_address, get("/metrics")).await.sample(sample)
    }
}

fn failures(reason: &str) -> String {
    format!("larder_auth_failures_total{{reason=\"{reason}\"}}")
}

/// Returns an authority that has issued a certificate `a` for loopback, and a client that trusts it.
fn authority_and_client() -> (Authority, Client) {
    let authority = Authority::new();
    authority.issue("a", &[LOCALHOST], YEAR);
    let client = Client::trusting(&[&authority.ca()]);
    (authority, client)
}
