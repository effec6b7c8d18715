//! [`WebServer`]: nginx or Varnish as a child process on loopback, and their configurations.

use std::{
    env, fs,
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
};

use larder_testkit::loopback::free_address;
use rustix::process::Signal;

use crate::{
    clock::{WAIT_MAX, wait_until},
    process::{BenchResult, Process},
};

/// nginx caches in files, so its directory is in memory. Varnish's can't be, because this may be mounted `noexec`.
const TMPFS: &str = "/dev/shm";

const PAGE_BYTES: u64 = 4096;

/// The size of an entry in nginx's `keys_zone`, and the zone's own bookkeeping.
const ZONE_ENTRY_BYTES: u64 = 128;
const ZONE_OVERHEAD_BYTES: u64 = 2 * PAGE_BYTES;

/// Lets nginx keep every cached page open, which the usual soft limit of 1,024 files would not.
const OPEN_FILES_MAX: usize = 8_192;

const KEEP_ALIVE: &str = "keepalive 256; keepalive_requests 1000000000;";

/// Forwards over keep-alive connections, and reads a response in one piece.
const PROXY_PASS: &str = "proxy_pass http://next; proxy_http_version 1.1; proxy_set_header Connection '';
    proxy_buffer_size 16k; proxy_buffers 8 16k;";

/// Dropping it stops the server and deletes its files.
pub(crate) struct WebServer {
    pub(crate) address: SocketAddr,
    pub(crate) process: Process,
    command: Command,
    stop_signal: Signal,
    directory: Scratch,
}

impl WebServer {
    /// An nginx that answers every request with `body`.
    pub(crate) fn nginx_returning(body: &str) -> BenchResult<Self> {
        Self::nginx("", &format!("return 200 '{body}';"))
    }

    /// An nginx that caches `capacity_bytes` of files, each of `file_bytes`.
    ///
    /// nginx enforces `max_size` only about every ten seconds, which hardly limits a short run. A full `keys_zone`
    /// evicts at once, so the zone has room for just the capacity. nginx later trims it by an eighth.
    /// `tuning` holds further directives for the `http` block.
    pub(crate) fn nginx_cache(
        origin: SocketAddr,
        capacity_bytes: u64,
        file_bytes: u64,
        tuning: &str,
    ) -> BenchResult<Self> {
        let entries = capacity_bytes / file_bytes;
        let zone_bytes = (entries * ZONE_ENTRY_BYTES).next_multiple_of(PAGE_BYTES) + ZONE_OVERHEAD_BYTES;
        let http = format!(
            "proxy_cache_path cache keys_zone=all:{zone_bytes} max_size={capacity_bytes} inactive=1h use_temp_path=off;
            upstream next {{ server {origin}; {KEEP_ALIVE} }}
            {tuning}"
        );
        Self::nginx(&http, &format!("{PROXY_PASS} proxy_cache all; proxy_cache_valid 200 1h; proxy_cache_lock on;"))
    }

    /// An nginx that hashes each URL to one of `nodes`. It tries the next node only for as long as that one is down.
    pub(crate) fn balancer(nodes: &[SocketAddr]) -> BenchResult<Self> {
        let servers: Vec<String> = nodes.iter().map(|node| format!("server {node} max_fails=0;")).collect();
        let http = format!("upstream next {{ hash $request_uri consistent; {} {KEEP_ALIVE} }}", servers.join(" "));
        Self::nginx(&http, PROXY_PASS)
    }

    /// A Varnish with its built-in VCL, which coalesces requests. It also stores HTML gzipped.
    pub(crate) fn varnish(origin: SocketAddr, capacity_bytes: u64) -> BenchResult<Self> {
        let address = free_address();
        let directory = Scratch::create(&env::temp_dir(), "varnish", address)?;
        let mut command = system_program("varnishd");
        let vcl = format!(
            r#"vcl 4.1; backend origin {{ .host = "{origin}"; }}
            sub vcl_backend_response {{ set beresp.do_gzip = beresp.http.Content-Type == "text/html"; }}"#
        );
        fs::write(directory.0.join("default.vcl"), vcl)?;
        command
            .args(["-F", "-a", &address.to_string(), "-T", "127.0.0.1:0", "-f"])
            .arg(directory.0.join("default.vcl"));
        command.args(["-s", &format!("malloc,{capacity_bytes}"), "-t", "3600", "-p", "timeout_idle=75"]);
        command.arg("-n").arg(directory.0.join("work"));
        Self::start(command, address, Signal::TERM, directory)
    }

    /// Stops the server gracefully, and starts it with the same address and files.
    pub(crate) fn restart(&mut self) -> BenchResult<()> {
        self.process.stop(self.stop_signal)?;
        self.process = Process::start(&mut self.command)?;
        self.wait_until_ready()
    }

    /// Returns the memory in nginx's cache files, which no process accounts for.
    pub(crate) fn cache_files_mib(&self) -> BenchResult<f64> {
        let cache = self.directory.0.join("cache");
        if !cache.exists() {
            return Ok(0.0);
        }
        // A file may be evicted after it was listed.
        let blocks: u64 = fs::read_dir(cache)?.filter_map(|file| Some(file.ok()?.metadata().ok()?.blocks())).sum();
        Ok(blocks as f64 * 512.0 / f64::from(1 << 20))
    }

    fn nginx(http: &str, location: &str) -> BenchResult<Self> {
        let address = free_address();
        let directory = Scratch::create(Path::new(TMPFS), "nginx", address)?;
        let configuration = format!(
            "daemon off; worker_processes 1; worker_rlimit_nofile {OPEN_FILES_MAX}; pid pid; error_log stderr crit;
            events {{ worker_connections 1024; }}
            http {{
                access_log off; keepalive_requests 1000000000;
                client_body_temp_path temp; proxy_temp_path temp;
                fastcgi_temp_path temp; scgi_temp_path temp; uwsgi_temp_path temp;
                {http}
                server {{ listen {address}; location / {{ {location} }} }}
            }}"
        );
        fs::write(directory.0.join("nginx.conf"), configuration)?;
        let mut command = system_program("nginx");
        command.arg("-p").arg(&directory.0).args(["-c", "nginx.conf"]);
        Self::start(command, address, Signal::QUIT, directory)
    }

    fn start(mut command: Command, address: SocketAddr, stop_signal: Signal, directory: Scratch) -> BenchResult<Self> {
        command.stderr(fs::File::create(directory.0.join("log"))?);
        let mut server = Self { address, process: Process::start(&mut command)?, command, stop_signal, directory };
        server.wait_until_ready()?;
        Ok(server)
    }

    fn wait_until_ready(&mut self) -> BenchResult<()> {
        wait_until("a server to answer", || !self.process.is_running() || probe(self.address).is_ok())?;
        if self.process.is_running() {
            return Ok(());
        }
        Err(format!("{:?} ended: {}", self.command, fs::read_to_string(self.directory.0.join("log"))?).into())
    }
}

impl Drop for WebServer {
    fn drop(&mut self) {
        // SIGKILL would leave the workers running.
        if let Err(error) = self.process.stop(Signal::TERM) {
            eprintln!("{}: {error}", self.command.get_program().display());
        }
    }
}

/// A directory that is named after a program and a server, and deleted on drop.
pub(crate) struct Scratch(pub(crate) PathBuf);

impl Scratch {
    pub(crate) fn create(parent: &Path, program: &str, server: SocketAddr) -> BenchResult<Self> {
        let path = parent.join(format!("larder-compare-{program}-{}-{}", server.ip(), server.port()));
        fs::create_dir(&path)?;
        Ok(Self(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("{} is left behind: {error}", self.0.display());
        }
    }
}

/// Waits for a response, since Varnish listens before it serves. Without a `Host`, the request causes no load.
fn probe(server: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(server)?;
    stream.set_read_timeout(Some(WAIT_MAX))?;
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n")?;
    stream.read_exact(&mut [0])
}

/// Debian installs servers outside an ordinary user's `PATH`.
fn system_program(name: &str) -> Command {
    let path = Path::new("/usr/sbin").join(name);
    if path.exists() { Command::new(path) } else { Command::new(name) }
}
