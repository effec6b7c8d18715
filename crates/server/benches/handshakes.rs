//! Measures whether TLS handshakes delay hits: the p99 of hits while 2,000 clients connect at once, beside a control.
//!
//! Run `cargo xtask bench handshakes`. One connection sends hits on a schedule, and each hit's latency is measured from
//! when it was due. Real clients don't use the node's processors, so the connecting clients run at the lowest priority.
//! On Linux, a second run gives them one core and the node another.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use larder_bench::Scaled;
use larder_testkit::daemon::{Daemon, FREE_PORTS, larder};
use rustix::process::{Resource, Rlimit, getrlimit, nice, setrlimit};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    task::JoinSet,
};
use tokio_rustls::TlsConnector;

const CLIENTS: Scaled<usize> = Scaled::new(2_000, 20);
const ROUNDS: Scaled<usize> = Scaled::new(11, 1);
const HIT_INTERVAL: Duration = Duration::from_micros(500);
const VALUE: &str = "the value";

fn main() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    measure("sharing the node's cores", None);
    if cfg!(target_os = "linux") {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap();
        let cores: Vec<_> = allowed.trim().split([',', '-']).collect();
        pin_thread(cores[cores.len() - 1]);
        measure("on a core of their own", Some(cores[0]));
    }
}

/// Confines this thread to `core`, and with it the threads and processes that it starts.
fn pin_thread(core: &str) {
    let thread = fs::read_link("/proc/thread-self").unwrap();
    let pinned = Command::new("taskset").args(["-cp", core]).arg(thread.file_name().unwrap()).output().unwrap();
    assert!(pinned.status.success(), "{pinned:?}");
}

fn measure(layout: &str, clients_core: Option<&str>) {
    let dir = tempfile::tempdir().unwrap();
    let daemon = TlsNode::start(dir.path());
    let mut prober = daemon.connect();
    let put = daemon.request("PUT", &format!("Content-Length: {}\r\n\r\n{VALUE}", VALUE.len()));
    exchange(&mut prober, &put, "\r\n\r\n");
    let get = daemon.request("GET", "\r\n");

    let (mut ratios, mut beside, mut alone, mut storms) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS.get() {
        let began = Instant::now();
        let (stormy, clients) = thread::scope(|scope| {
            let storm = scope.spawn(|| daemon.connect_all(&get, clients_core));
            (hits_p99(&mut prober, &get, || storm.is_finished()), storm.join().unwrap())
        });
        let (length, began) = (began.elapsed(), Instant::now());
        let calm = hits_p99(&mut prober, &get, || began.elapsed() >= length);
        drop(clients);
        // Let the node close the connections before the next round.
        thread::sleep(length);
        ratios.push(stormy / calm);
        beside.push(stormy);
        alone.push(calm);
        storms.push(length.as_secs_f64() * 1e3);
    }
    println!(
        "{} clients connect at once, {layout}; median of {} rounds (least to greatest)",
        CLIENTS.get(),
        ROUNDS.get()
    );
    for (name, mut values) in [
        ("all have their value after, ms", storms),
        ("p99 of hits meanwhile, µs", beside),
        ("p99 of hits afterwards, µs", alone),
        ("ratio", ratios),
    ] {
        values.sort_by(f64::total_cmp);
        println!("{name:<32} {:>9.2} ({:.2} to {:.2})", values[values.len() / 2], values[0], values[values.len() - 1]);
    }
}

/// Sends hits until `is_over`, and returns their p99 in microseconds.
fn hits_p99(stream: &mut (impl Read + Write), get: &str, is_over: impl Fn() -> bool) -> f64 {
    let (mut due, mut latencies) = (Instant::now(), Vec::new());
    while latencies.is_empty() || !is_over() {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        exchange(stream, get, VALUE);
        latencies.push(due.elapsed());
        due += HIT_INTERVAL;
    }
    latencies.sort();
    latencies[latencies.len() * 99 / 100].as_secs_f64() * 1e6
}

/// Sends a request, and reads a successful response that ends with `end`.
fn exchange(stream: &mut (impl Read + Write), request: &str, end: &str) {
    stream.write_all(request.as_bytes()).unwrap();
    let (mut response, mut piece) = (Vec::new(), [0; 1024]);
    while !response.ends_with(end.as_bytes()) {
        let len = stream.read(&mut piece).unwrap();
        response.extend(&piece[..len]);
        assert!(len > 0 && response.starts_with(b"HTTP/1.1 20"), "{}", String::from_utf8_lossy(&response));
    }
}

/// A daemon with a certificate and a token, and what its clients need.
struct TlsNode {
    _daemon: Daemon,
    address: SocketAddr,
    tls: Arc<ClientConfig>,
    token: String,
}

impl TlsNode {
    fn start(dir: &Path) -> Self {
        let output = |line: &str| larder().args(line.split(' ')).current_dir(dir).output().unwrap().stdout;
        let commands = ["cert ca", "cert node a --host 127.0.0.1", "cert token web --may read,write"];
        let config = FREE_PORTS.to_owned() + str::from_utf8(&commands.map(output).concat()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(dir.join("ca.pem")).unwrap()).unwrap();
        let provider = Arc::new(larder_net::keys::crypto_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let tls = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
        let token = fs::read_to_string(dir.join("web.token")).unwrap().trim().to_owned();
        let daemon = Daemon::serve(&mut larder(), &config, &["--log", "error"]).listening();
        let daemon = tokio::runtime::Runtime::new().unwrap().block_on(daemon);
        Self { address: daemon.client_address, _daemon: daemon, tls, token }
    }

    fn request(&self, method: &str, rest: &str) -> String {
        format!(
            "{method} /v1/groups/default/keys/k HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {}\r\n{rest}",
            self.token
        )
    }

    fn connect(&self) -> StreamOwned<ClientConnection, TcpStream> {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_nodelay(true).unwrap();
        StreamOwned::new(ClientConnection::new(self.tls.clone(), self.address.ip().into()).unwrap(), stream)
    }

    /// Connects all clients at once, and has each get the value. Returns their connections.
    fn connect_all(&self, get: &str, core: Option<&str>) -> impl Send + use<> {
        core.into_iter().for_each(pin_thread);
        nice(19).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = |_| {
            let (address, tls, get) = (self.address, TlsConnector::from(self.tls.clone()), get.to_owned());
            async move {
                let stream = tokio::net::TcpStream::connect(address).await.unwrap();
                stream.set_nodelay(true).unwrap();
                let mut stream = tls.connect(ServerName::from(address.ip()), stream).await.unwrap();
                stream.write_all(get.as_bytes()).await.unwrap();
                let mut status = [0; 12];
                stream.read_exact(&mut status).await.unwrap();
                assert_eq!(&status, b"HTTP/1.1 200");
                stream
            }
        };
        runtime.block_on(async { (0..CLIENTS.get()).map(client).collect::<JoinSet<_>>().join_all().await })
    }
}
