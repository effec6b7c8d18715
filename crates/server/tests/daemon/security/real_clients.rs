//! The responses that curl, Python and Go get to each request with each certificate and each token.

use std::{
    path::Path,
    process::{Command, Stdio},
};

use futures_util::{StreamExt, stream};
use larder_testkit::{http::client::put_key, servers::go};
use tokio::io::AsyncWriteExt;

use super::*;

/// `node` bears a node name. `stranger` is by the same authority without one, and `foreign` by another with one.
const CERTIFICATES: [&str; 5] = ["node", "stranger", "foreign", "expired", NONE];

/// Each of the first five may do what its name says. `elsewhere` may read and write another group.
const TOKENS: [&str; 8] = ["read", "write", "lock", "metrics", "admin", "elsewhere", "unknown", NONE];

const NONE: &str = "-";

/// What a client reports when the connection fails.
const REFUSED: &str = "refused";

/// The callers that may send a request.
#[derive(Clone, Copy)]
enum Needs {
    Nothing,
    AnyToken,
    Token(&'static str),
    NodeOrToken(&'static str),
    Node,
}

/// The listener, method, path and `Larder-Passed-On` header of each request, its permitted callers and their status.
const HTTP_REQUESTS: [(&str, Needs, &str); 9] = [
    ("listen GET /v1/groups/g/keys/k -", Needs::Token("read"), "200"),
    ("listen PUT /v1/groups/g/keys/other -", Needs::Token("write"), "204"),
    ("listen GET /v1/locks -", Needs::Token("lock"), "200"),
    ("listen GET /v1/cluster -", Needs::AnyToken, "200"),
    ("listen GET /_groupcache/g/k -", Needs::NodeOrToken("read"), "200"),
    ("listen PUT /v1/groups/g/keys/other 1", Needs::Node, "204"),
    ("admin GET /healthz -", Needs::Nothing, "200"),
    ("admin GET /metrics -", Needs::Token("metrics"), "200"),
    ("admin POST /v1/reload -", Needs::Token("admin"), "200"),
];

/// The same for gRPC, with the request's message in hexadecimal. The exchange gets as far as missing its hello.
const GRPC_REQUESTS: [(&str, Needs, &str); 8] = [
    ("peer /larder.v1.Cache/Get 0a016712016b", Needs::Token("read"), "OK"),
    ("peer /larder.v1.Cache/GetMany 0a016712016b", Needs::Token("read"), "OK"),
    ("peer /larder.v1.Cache/Put 0a016712016f1a0176", Needs::Token("write"), "OK"),
    ("peer /larder.v1.Cache/Invalidate 0a016712016f", Needs::Token("write"), "OK"),
    ("peer /larder.v1.Lock/Release 0a016c120174", Needs::Token("lock"), "FAILED_PRECONDITION"),
    ("peer /grpc.reflection.v1.ServerReflection/ServerReflectionInfo 3a00", Needs::AnyToken, "OK"),
    ("peer /grpc.health.v1.Health/Check 0a00", Needs::Nothing, "OK"),
    ("peer /larder.peer.v1.Peer/Exchange -", Needs::Node, "INVALID_ARGUMENT"),
];

fn expected((request, needs, success): (&str, Needs, &'static str), certificate: &str, token: &str) -> &'static str {
    let is_grpc = request.starts_with("peer");
    let (unauthenticated, forbidden) = if is_grpc { ("UNAUTHENTICATED", "PERMISSION_DENIED") } else { ("401", "403") };
    let is_known = token != NONE && token != "unknown";
    match needs {
        // The admin listener asks for no certificate.
        _ if matches!(certificate, "foreign" | "expired") && !request.starts_with("admin") => REFUSED,
        Needs::Nothing => success,
        Needs::Node | Needs::NodeOrToken(_) if certificate == "node" => success,
        Needs::Node if is_grpc && certificate == "stranger" || !is_grpc && is_known => forbidden,
        Needs::Node => unauthenticated,
        _ if !is_known => unauthenticated,
        Needs::AnyToken => success,
        Needs::Token(needed) | Needs::NodeOrToken(needed) if needed == token => success,
        Needs::Token(_) | Needs::NodeOrToken(_) => forbidden,
    }
}

/// A node, and for each case a line for the client and the expected result.
struct Table {
    authority: Authority,
    client: Client,
    node: Daemon,
    cases: Vec<(String, &'static str)>,
}

impl Table {
    async fn new(transport: &str, requests: &[(&str, Needs, &'static str)]) -> Self {
        let (authority, client) = authority_and_client();
        authority.issue("node", &["b.larder.test"], YEAR);
        authority.issue("stranger", &["web.company.test", LOCALHOST], YEAR);
        authority.issue("expired", &["b.larder.test"], -60);
        let foreign = Authority::new();
        for file in foreign.issue("foreign", &["b.larder.test"], YEAR) {
            std::fs::copy(&file, authority.dir().join(file.file_name().unwrap())).unwrap();
        }
        let mut config = format!("[node]\ntransport = '{transport}'\n{FREE_PORTS}[groups.g]\n");
        config += &security(&authority, "a", "node_names = ['*.larder.test']");
        config.extend(TOKENS[..5].iter().map(|name| token(name, &format!("may = ['{name}']"))));
        config += &token("elsewhere", "may = ['read', 'write']\ngroups = ['h*']");
        let node = client.start(&config).await;
        assert_eq!(client.send(node.client_address, put_key("k", "v")).await.status, 204);

        let mut cases = Vec::new();
        for (&request, certificate, token) in cartesian(requests) {
            let (listener, rest) = request.0.split_once(' ').unwrap();
            let address = match listener {
                "listen" => node.client_address,
                "admin" => node.admin_address,
                _ => node.peer_address.unwrap(),
            };
            let sent = if token == NONE { NONE.to_owned() } else { secret(token) };
            cases.push((format!("{certificate} {sent} {address} {rest}"), expected(request, certificate, token)));
        }
        Self { authority, client, node, cases }
    }

    /// Runs a client that reads the cases from stdin, and prints a result for each.
    async fn check_program(self, command: Command) {
        let mut command = tokio::process::Command::from(command);
        let mut child =
            command.current_dir(self.authority.dir()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let lines: String = self.cases.iter().map(|(line, _)| format!("{line}\n")).collect();
        child.stdin.take().unwrap().write_all(lines.as_bytes()).await.unwrap();
        let output = child.wait_with_output().await.unwrap();
        self.check(String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()).await;
    }

    async fn check(self, results: Vec<String>) {
        assert_eq!(results.len(), self.cases.len());
        let wrong = self.cases.iter().zip(&results).filter(|((_, expected), result)| expected != result);
        let wrong: Vec<_> =
            wrong.map(|((line, expected), result)| format!("{line}: {result}, not {expected}")).collect();
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
        let log = self.node.stderr();
        // Over HTTP, a caller that is no node fails for its token first.
        let of_nodes = self.node.peer_address.map(|_| "not_a_node");
        for reason in ["handshake", "expired", "no_token", "unknown_token", "forbidden"].into_iter().chain(of_nodes) {
            assert!(self.client.metric(&self.node, &failures(reason)).await > 0, "{reason} is not counted");
            assert!(log.contains(&format!("reason=\"{reason}\"")), "{reason} is not logged");
        }
        assert!(!log.contains("the-secret-of"), "a token is in the log");
    }
}

fn cartesian<T>(requests: &[T]) -> impl Iterator<Item = (&T, &'static str, &'static str)> {
    let callers = || CERTIFICATES.into_iter().flat_map(|certificate| TOKENS.map(|token| (certificate, token)));
    requests.iter().flat_map(move |request| callers().map(move |(certificate, token)| (request, certificate, token)))
}

fn source(name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/daemon/security").join(name)
}

fn python(library: &str) -> Command {
    // Debian's packages install into this interpreter.
    let mut command = Command::new("/usr/bin/python3");
    command.arg(source("client.py")).arg(library);
    command.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/needs/python-clients"));
    // grpcio logs each refused handshake, which would bury the message of a failure.
    command.env("GRPC_VERBOSITY", "NONE");
    command
}

#[tokio::test]
#[ignore = "needs curl, minutes"]
async fn curl_gets_what_the_table_says_over_http_2() {
    let table = Table::new("http", &HTTP_REQUESTS).await;
    let curl = async |(line, _): &(String, &str)| {
        let [certificate, token, address, method, path, passed_on] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        let mut curl = tokio::process::Command::new("curl");
        curl.args("-q -s --noproxy * --cacert ca.pem -o /dev/null -w %{http_version}:%{http_code} -X".split(' '));
        curl.args([method, &format!("https://{address}{path}")]).current_dir(table.authority.dir());
        if certificate != NONE {
            curl.args(["--cert", &format!("{certificate}.pem"), "--key", &format!("{certificate}-key.pem")]);
        }
        for (name, value) in [("Authorization: Bearer", token), ("Larder-Passed-On:", passed_on)] {
            curl.args(["-H", &format!("{name} {value}")].into_iter().filter(|_| value != NONE));
        }
        let output = String::from_utf8(curl.output().await.unwrap().stdout).unwrap();
        if output.ends_with(":000") { REFUSED } else { output.strip_prefix("2:").unwrap_or(&output) }.to_owned()
    };
    let results = stream::iter(&table.cases).map(curl).buffered(16).collect().await;
    table.check(results).await;
}

#[tokio::test]
#[ignore = "needs curl"]
async fn curl_sees_the_refusal_of_a_large_upload_over_http_2() {
    let Table { authority, node, .. } = Table::new("grpc", &[]).await;
    std::fs::write(authority.dir().join("value"), vec![0; 4 << 20]).unwrap();
    let mut curl = tokio::process::Command::new("curl");
    curl.args("-q -s --noproxy * --cacert ca.pem -o /dev/null -w %{http_version}:%{http_code} -T value".split(' '));
    curl.arg(format!("https://{}/v1/groups/g/keys/k", node.client_address)).current_dir(authority.dir());
    assert_eq!(curl.output().await.unwrap().stdout, b"2:401");
}

#[tokio::test]
#[ignore = "needs python-clients"]
async fn python_requests_gets_what_the_table_says() {
    Table::new("http", &HTTP_REQUESTS).await.check_program(python("requests")).await;
}

#[tokio::test]
#[ignore = "needs python-clients"]
async fn python_grpcio_gets_what_the_table_says() {
    Table::new("grpc", &GRPC_REQUESTS).await.check_program(python("grpc")).await;
}

#[tokio::test]
#[ignore = "needs go"]
async fn go_gets_what_the_table_says() {
    let program = go::build(&source("client.go"));
    Table::new("http", &HTTP_REQUESTS).await.check_program(Command::new(program)).await;
}
