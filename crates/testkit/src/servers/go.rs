//! Runs golang/groupcache nodes as child processes built from `node.go`.

use std::{
    fs,
    io::{BufRead, BufReader, Lines, Write},
    path::{Path, PathBuf},
    process::{ChildStdin, ChildStdout, Command, Stdio},
    sync::OnceLock,
};

use bytes::Bytes;
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::{child::KillOnDrop, loopback::own_address};

/// Where Debian puts the sources of Go packages.
const GOPATH: &str = "/usr/share/gocode";

/// A running Go node, killed on drop.
pub struct GoNode {
    /// The URL that identifies the node to its peers.
    pub url: String,
    _child: KillOnDrop,
    stdin: ChildStdin,
    stdout: Lines<BufReader<ChildStdout>>,
}

impl GoNode {
    /// Starts a node that loads each key from `origin` followed by the escaped key. It serves no requests until
    /// [`join`](Self::join) is called.
    pub fn start(origin: &str) -> Self {
        Self::start_with(origin, &["-listen", &own_address().to_string()])
    }

    /// Like [`start`](Self::start), with the given flags of `node.go`. It listens on 127.0.0.1 by default.
    pub fn start_with(origin: &str, flags: &[&str]) -> Self {
        let mut child = Command::new(program())
            .args(["-origin", origin])
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program was just built");
        let stdin = child.stdin.take().expect("it is piped");
        let stdout = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        let mut node = Self { url: String::new(), _child: KillOnDrop(child), stdin, stdout };
        node.url = node.read_line();
        node
    }

    /// Sends the node the URLs of all members, including its own.
    pub fn join(&mut self, urls: &[&str]) {
        writeln!(self.stdin, "{}", urls.join(" ")).expect("it reads its peers");
        assert_eq!(self.read_line(), "ready");
    }

    fn read_line(&mut self) -> String {
        self.stdout.next().expect("the node should print another line").expect("UTF-8")
    }

    /// Gets a key through this node. Returns `None` on an error response.
    pub async fn get(&self, key: &str) -> Option<Bytes> {
        let (status, value) = fetch(&format!("{}/get?key={}", self.url, escaped(key))).await;
        (status == StatusCode::OK).then_some(value)
    }

    /// Returns the URL of the key's owner according to this node.
    pub async fn owner(&self, key: &str) -> String {
        let (status, url) = fetch(&format!("{}/owner?key={}", self.url, escaped(key))).await;
        assert_eq!(status, StatusCode::OK);
        String::from_utf8(url.to_vec()).expect("a URL")
    }
}

fn escaped(key: &str) -> String {
    key.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// Fetches a URL over a new connection.
async fn fetch(url: &str) -> (StatusCode, Bytes) {
    let uri: Uri = url.parse().expect("a URL");
    let authority = uri.authority().expect("an authority").as_str().to_owned();
    let stream = TcpStream::connect(&authority).await.expect("it listens");
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.expect("a handshake");
    tokio::spawn(connection);
    let path = uri.path_and_query().expect("a path").as_str();
    let request = Request::get(path).header("host", authority).body(Empty::<Bytes>::new()).expect("a request");
    let response = sender.send_request(request).await.expect("an answer");
    let status = response.status();
    (status, response.into_body().collect().await.expect("a body").to_bytes())
}

/// Builds `node.go` once per test run and returns the path of the binary.
pub fn program() -> &'static Path {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| build(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/src/servers/node.go"))))
}

/// Builds a Go program from one file and returns the path of the binary.
pub fn build(source: &Path) -> PathBuf {
    let name = source.file_stem().expect("a file").display();
    let directory = super::cache_dir();
    let program = directory.join(format!("go-{name}"));
    // Build to a temporary name, because other processes may be building or running the binary.
    let built = program.with_extension(std::process::id().to_string());
    let build = Command::new("go")
        .args(["build", "-o"])
        .arg(&built)
        .arg(source)
        .env("GO111MODULE", "off")
        .env("GOPATH", GOPATH)
        .env("GOCACHE", directory.join("go-build"))
        .output();
    let hint = "install Debian's golang-go and golang-github-golang-groupcache-dev";
    match build {
        Ok(output) if output.status.success() => {
            fs::rename(&built, &program).expect("both are in one folder");
            program
        }
        Ok(output) => panic!("{name}.go does not build: {hint}\n{}", String::from_utf8_lossy(&output.stderr)),
        Err(error) => panic!("go does not run: {hint}: {error}"),
    }
}
