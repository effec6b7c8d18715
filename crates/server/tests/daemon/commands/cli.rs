//! Black-box tests of the CLI: the requests it sends, its output and its exit codes.

use std::{
    ffi::OsStr,
    fs,
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener},
    os::unix::ffi::OsStrExt,
    process::{Output, Stdio},
    thread::{self, JoinHandle},
};

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, larder, write_config},
    http::client::get,
    loopback::ReservedPort,
};

/// A request received by a fake node.
#[derive(Debug, PartialEq, Eq)]
struct ReceivedRequest {
    line: String,
    body: Vec<u8>,
}

/// A server that sends each canned response once, verbatim, and then stops.
struct FakeNode {
    address: SocketAddr,
    server_thread: JoinHandle<Vec<ReceivedRequest>>,
}

impl FakeNode {
    fn with_responses(responses: Vec<Vec<u8>>) -> Self {
        let mut responses = responses.into_iter();
        Self::start(responses.len(), move |_| responses.next().unwrap())
    }

    /// Answers `count` requests, each with the response that `respond` returns for its request line.
    fn start(count: usize, mut respond: impl FnMut(&str) -> Vec<u8> + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let answer = move |_| {
            let (mut socket, _) = listener.accept().unwrap();
            let request = read_request(&mut BufReader::new(&socket));
            socket.write_all(&respond(&request.line)).unwrap();
            request
        };
        Self { address, server_thread: thread::spawn(move || (0..count).map(answer).collect()) }
    }

    /// Starts a node that sends one response with this status, media type and body.
    fn with_response(status: u16, media_type: &str, body: &[u8]) -> Self {
        Self::with_responses(vec![encode_response(status, media_type, body)])
    }

    /// Starts a node that responds with a problem of this type.
    fn with_problem(status: u16, problem: &str) -> Self {
        let body = format!(r#"{{"type":"{problem}","title":"The title.","detail":"The detail."}}"#);
        Self::with_response(status, "application/problem+json", body.as_bytes())
    }

    fn into_requests(self) -> Vec<ReceivedRequest> {
        self.server_thread.join().unwrap()
    }
}

fn encode_response(status: u16, media_type: &str, body: &[u8]) -> Vec<u8> {
    let len = body.len();
    let head = format!(
        "HTTP/1.1 {status} x\r\nContent-Type: {media_type}\r\nContent-Length: {len}\r\nConnection: close\r\n\r\n"
    );
    [head.as_bytes(), body].concat()
}

fn read_request(stream: &mut impl BufRead) -> ReceivedRequest {
    let mut line = String::new();
    stream.read_line(&mut line).unwrap();
    let mut len = 0;
    loop {
        let mut header = String::new();
        stream.read_line(&mut header).unwrap();
        if header.trim().is_empty() {
            break;
        }
        if let Some(value) = header.to_lowercase().strip_prefix("content-length:") {
            len = value.trim().parse().unwrap();
        }
    }
    let mut body = vec![0; len];
    stream.read_exact(&mut body).unwrap();
    ReceivedRequest { line: line.trim_end().trim_end_matches(" HTTP/1.1").to_owned(), body }
}

/// Runs `larder` against a node.
fn run_against(node: &FakeNode, args: &[&str]) -> Output {
    larder().args(args).env("LARDER_NODE", node.address.to_string()).output().unwrap()
}

#[track_caller]
fn assert_fails(output: &Output, code: i32, message: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert_eq!(stderr, message);
    assert_eq!(output.stdout, b"");
}

#[track_caller]
fn assert_prints(output: &Output, stdout: &str) {
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8_lossy(&output.stdout), stdout);
    assert_eq!(output.stderr, b"");
}

#[test]
fn get_writes_the_bytes_and_nothing_else() {
    let node = FakeNode::with_response(200, "application/octet-stream", b"\0\xff\nx");
    let output = run_against(&node, &["get", "users", "42"]);
    assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(0), b"\0\xff\nx".as_slice()));
    assert_eq!(node.into_requests(), [ReceivedRequest { line: "GET /v1/groups/users/keys/42".into(), body: vec![] }]);
}

#[test]
fn special_bytes_in_a_key_are_encoded_once() {
    let cases: [(&[u8], &str); 6] = [
        (b"a b/c", "a%20b%2Fc"),
        (b"%2F+", "%252F%2B"),
        (b"..", "%2E%2E"),
        (b"a..b", "a..b"),
        ("\u{e9}".as_bytes(), "%C3%A9"),
        (b"\xff\x01", "%FF%01"),
    ];
    for (key, path) in cases {
        let node = FakeNode::with_response(200, "x/y", b"");
        let url = format!("http://{}/", node.address);
        let output = larder().args(["get", "g", "--node", &url, "--"]).arg(OsStr::from_bytes(key)).output().unwrap();
        assert_prints(&output, "");
        assert_eq!(node.into_requests()[0].line, format!("GET /v1/groups/g/keys/{path}"));
    }
}

#[test]
fn problem_types_map_to_exit_codes() {
    let cases = [
        (404, "not-found", 3),
        (404, "unknown-group", 2),
        (404, "unknown-path", 1),
        (405, "read-only", 1),
        (502, "origin-failed", 1),
        (503, "overloaded", 1),
        (504, "timed-out", 1),
    ];
    for (status, problem, code) in cases {
        let was_not = if status < 500 { "was not" } else { "may not have been" };
        let advice = match problem {
            "not-found" => "check the key",
            "unknown-path" => "that address does not serve this command; set --node to the address in node.listen",
            "read-only" => {
                "the group only reads from its origin; change the value there and run `larder invalidate`, or set groups.users.write"
            }
            _ => "the detail",
        };
        for (args, subject, fact) in [
            (&["get", "users", "42"][..], "users/42", "could not be read"),
            (&["set", "users", "42", "x"], "users/42", &format!("{was_not} set")),
            (&["rm", "users", "42"], "users/42", &format!("{was_not} removed")),
            (&["owner", "users", "42"], "the owner of users/42", "could not be read"),
        ] {
            let output = run_against(&FakeNode::with_problem(status, problem), args);
            let fact = if problem == "not-found" { "was not found" } else { fact };
            assert_fails(&output, code, &format!("larder: {subject} {fact}: {advice}\n"));
        }
    }
}

#[test]
fn response_from_a_non_larder_server_is_a_failure() {
    let output =
        run_against(&FakeNode::with_response(404, "text/html", b"<h1>Not Found</h1>"), &["get", "users", "42"]);
    assert_fails(
        &output,
        1,
        "larder: unexpected response 404 Not Found: check that the address is that of a Larder node\n",
    );
    let output = run_against(&FakeNode::with_response(200, "text/html", b"<h1>Hello</h1>"), &["owner", "users", "42"]);
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn unreachable_node_exits_with_code_4() {
    let port = ReservedPort::reserve();
    let url = format!("http://{}", port.address());
    for args in [&["get", "g", "k"][..], &["set", "g", "k", "v"], &["rm", "g", "k"], &["owner", "g", "k"], &["status"]]
    {
        let output = larder().args(args).args(["--node", &url]).output().unwrap();
        let message = format!(
            "larder: could not reach {url}: Connection refused (os error 111); start a node there or name another with --node\n"
        );
        assert_fails(&output, 4, &message);
    }
    // The node closes the connection without responding.
    assert_eq!(run_against(&FakeNode::with_responses(vec![vec![]]), &["get", "g", "k"]).status.code(), Some(4));
}

#[test]
fn truncated_value_is_a_failure() {
    let node = FakeNode::with_responses(vec![b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf".to_vec()]);
    let output = run_against(&node, &["get", "users", "42"]);
    assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(1), b"half".as_slice()));
    assert!(String::from_utf8_lossy(&output.stderr).contains("the output is incomplete"));
}

#[test]
fn set_takes_its_value_from_the_command_line_or_from_stdin() {
    for (args, stdin, value) in [
        (&["set", "g", "k", "v"][..], &b""[..], &b"v"[..]),
        (&["set", "g", "k", ""], b"ignored", b""),
        (&["set", "g", "k", "-"], b"\0\xffx\n", b"\0\xffx\n"),
        (&["set", "g", "k"], b"y", b"y"),
    ] {
        let node = FakeNode::with_responses(vec![b"HTTP/1.1 204 No Content\r\nETag: \"1\"\r\n\r\n".to_vec()]);
        let mut command = larder();
        command.args(args).env("LARDER_NODE", node.address.to_string()).stdin(Stdio::piped());
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // A command that takes its value from an argument may exit before stdin is written.
        let _ = child.stdin.take().unwrap().write_all(stdin);
        assert_prints(&child.wait_with_output().unwrap(), "");
        assert_eq!(
            node.into_requests(),
            [ReceivedRequest { line: "PUT /v1/groups/g/keys/k".into(), body: value.to_vec() }]
        );
    }
}

#[test]
fn set_names_the_groups_limit_when_a_node_hangs_up_on_a_long_value() {
    let groups = br#"{"groups":[{"name":"g","settings":{"max_value_bytes":1024}}]}"#;
    let node = FakeNode::with_responses(vec![vec![], encode_response(200, "application/json", groups)]);
    let advice = "the value has 70000 bytes and the group takes 1024; shorten it, or raise groups.g.max_value";
    let output = run_against(&node, &["set", "g", "k", &"v".repeat(70_000)]);
    assert_fails(&output, 1, &format!("larder: g/k was not set: {advice}\n"));
}

#[test]
fn owner_prints_owner_stand_in_and_slot() {
    let json = br#"{"slot":123,"owner":"a","stand_in":"b"}"#;
    let node = FakeNode::with_response(200, "application/json", json);
    assert_prints(&run_against(&node, &["owner", "users", "a/b"]), "owner     a\nstand-in  b\nslot      123\n");
    assert_eq!(node.into_requests()[0].line, "GET /v1/cluster/owner/users/a%2Fb");

    let alone = FakeNode::with_response(200, "application/json", br#"{"slot":0,"owner":"a","stand_in":null}"#);
    assert_prints(&run_against(&alone, &["owner", "g", "k"]), "owner     a\nstand-in  -\nslot      0\n");

    let node = FakeNode::with_response(200, "application/json", json);
    let output = run_against(&node, &["owner", "g", "k", "--json"]);
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()["slot"], 123);
}

#[test]
fn usage_errors_exit_without_contacting_a_node() {
    let long = "k".repeat(1025);
    let too_long = "k".repeat(1024);
    let cases: [&[&str]; 25] = [
        &[],
        &["fly"],
        &["get", "users"],
        &["get", "users", ""],
        &["get", "users", &long],
        &["get", "Users", "42"],
        &["get", "users", "42", "--node", "ftp://x"],
        &["demo", "--nodes", "0"],
        &["demo", "--duration", "soon"],
        &["serve", "--set", "node.workers"],
        &["serve", "--origin", "gopher://x/{key}"],
        &["check"],
        &["bench"],
        &["bench", "--group", "Users"],
        &["bench", "--group", "g", "--keys", "0"],
        &["bench", "--group", "g", "--prefix", &too_long],
        &["bench", "--group", "g", "--dist", "normal"],
        &["bench", "--group", "g", "--value-size", "2GiB"],
        &["bench", "--group", "g", "--concurrency", "0"],
        &["bench", "--group", "g", "--concurrency", "65537"],
        &["bench", "--group", "g", "--duration", "0s"],
        &["bench", "--group", "g", "--rate", "0"],
        &["bench", "--group", "g", "--rate", "nan"],
        &["bench", "--group", "g", "--peer", "nowhere"],
        &["bench", "--group", "g", "--peer", "127.0.0.1:1", "--node", "http://127.0.0.1:1"],
    ];
    for args in cases {
        let output = larder().args(args).env("LARDER_NODE", "http://127.0.0.1:1").output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(!output.stderr.is_empty() && output.stdout.is_empty(), "{args:?}");
    }
    let version = larder().arg("--version").output().unwrap();
    assert_eq!(version.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&version.stdout).contains(concat!("(commit ", env!("LARDER_COMMIT"), ")")));
}

#[test]
fn rejected_argument_is_quoted_without_its_password() {
    for url in ["postgres://me:hunter2@db/x", "postgres://db/x?password=hunter2", "rediss://:hunter2@db"] {
        for args in [&["serve", "--origin", url][..], &["serve", url]] {
            let stderr = String::from_utf8(larder().args(args).output().unwrap().stderr).unwrap();
            assert!(stderr.contains("db") && !stderr.contains("hunter2"), "{stderr}");
        }
    }
}

#[test]
fn check_reports_every_error_with_its_line() {
    let (_dir, path) = write_config("[node]\nworker = 2\n[groups.users]\nttl = 5\n");
    let expected = format!(
        "larder: {path}, line 2: node.worker: there is no such key; did you mean node.workers?
larder: {path}, line 4: groups.users.ttl: expected \"never\" or a duration such as \"250ms\" or \"5m\", at least 1ms, at most 1year, but found 5
"
    );
    assert_fails(&larder().args(["check", "--config", &path]).output().unwrap(), 1, &expected);
    assert_fails(&larder().args(["serve", "--config", &path]).output().unwrap(), 1, &expected);
}

#[test]
fn check_lists_the_groups_of_a_valid_configuration() {
    let (_dir, path) = write_config("[groups.users]\nttl = 'env:LARDER_TEST_TTL'\n[groups.sessions]");
    let output = larder().args(["check", "--config", &path]).env("LARDER_TEST_TTL", "5m").output().unwrap();
    assert_prints(&output, &format!("{path} is valid; its groups: sessions, users\n"));
    let output = larder().args(["check", "--config", &path]).env("LARDER_TEST_TTL", "hunter2").output().unwrap();
    let expected = format!(
        "larder: {path}, line 2: groups.users.ttl: expected \"never\" or a duration such as \"250ms\" or \"5m\", at least 1ms, at most 1year, but found something else in env:LARDER_TEST_TTL\n"
    );
    assert_fails(&output, 1, &expected);
}

#[test]
fn check_accepts_the_same_overrides_as_serve() {
    let (_dir, path) = write_config("");
    let output = larder().args(["check", "--config", &path, "--set", "node.workers=x"]).output().unwrap();
    assert_fails(&output, 2, "larder: --set: node.workers: expected a whole number from 0 to 1024, but found \"x\"\n");
    let output = larder().args(["check", "--config", &format!("{path}.not")]).output().unwrap();
    let expected = format!("larder: {path}.not: the file can't be read: No such file or directory (os error 2)\n");
    assert_fails(&output, 1, &expected);
}

#[test]
fn serve_names_the_flag_that_is_wrong() {
    let output = larder()
        .args(["serve", "--listen=0.0.0.0:0", "--min-members=2", "--join", "x:1", "--join", "x"])
        .output()
        .unwrap();
    assert_fails(
        &output,
        2,
        "larder: --join: cluster.seeds[1]: expected a host and a port such as \"10.0.0.1:5275\", but found \"x\"
larder: --listen: node.listen: 0.0.0.0:0 is not a loopback address, so other machines can reach it: set security.insecure = true if the network is trusted, or run this and add the output to the configuration:
larder:     larder cert ca
larder:     larder cert node node --host HOST,127.0.0.1
larder:     larder cert token web --may read,write,lock
",
    );
}

const CLUSTER: &str = r#"{"self":"a","view":{"digest":"00ff","settled":true},"members":[
    {"name":"a","state":"serving","http":"127.0.0.1:5273","peer":"127.0.0.1:5274","slots":8192,"weight":1,"zone":""},
    {"name":"b","state":"serving","http":"","peer":"127.0.0.1:5374","slots":8192,"weight":1,"zone":"west"}]}"#;

const GROUPS: &str = r#"{"groups":[{"name":"users","settings":{},
    "counters":{"gets":10,"hits":{"main":7,"hot":1},"misses":2,"writes":3,"errors":4,"evictions":5}}]}"#;

const LOCKS: &str = r#"{"locks":[{"name":"nightly","node":"b","fence":7,"ttl_left_ms":9000,"waiters":2}]}"#;

/// Starts a node that serves the three requests of `status`, in any order.
fn start_status_node() -> FakeNode {
    FakeNode::start(3, |line| {
        let body = match line.rsplit('/').next() {
            Some("cluster?problems=true") => CLUSTER,
            Some("locks") => LOCKS,
            _ => GROUPS,
        };
        encode_response(200, "application/json", body.as_bytes())
    })
}

#[test]
fn status_shows_the_members_and_the_groups() {
    let output = run_against(&start_status_node(), &["status"]);
    assert_eq!(output.status.code(), Some(0));
    let printed = String::from_utf8(output.stdout).unwrap();
    let rows: Vec<Vec<&str>> = printed.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[0], ["asked", "a,", "view", "00ff", "(settled)"]);
    assert!(rows.contains(&vec!["member", "state", "http", "peer", "slots", "weight", "zone"]), "{printed}");
    assert!(rows.contains(&vec!["b", "serving", "-", "127.0.0.1:5374", "8192", "1", "west"]), "{printed}");
    assert!(
        rows.contains(&vec!["users", "10", "7", "1", "-", "2", "-", "-", "-", "-", "-", "3", "4", "5"]),
        "{printed}"
    );
    assert!(rows.contains(&vec!["nightly", "b", "7", "9000", "2"]), "{printed}");
}

#[test]
fn status_json_prints_the_nodes_responses() {
    let output = run_against(&start_status_node(), &["status", "--json"]);
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(json["cluster"]["members"][1]["zone"], "west");
    assert_eq!(json["groups"]["groups"][0]["counters"]["gets"], 10);
    assert_eq!(json["locks"]["locks"][0]["fence"], 7);
}

/// Creates a journal with two records, a flush mark and a dead letter.
async fn create_journal(dir: &std::path::Path) {
    use larder::{
        core::{Change, version::HybridTime},
        origin::{
            journal::{Holder, Journal, JournalConfig, Mark, Record, RecordKey, path_in},
            storage::DiskStorage,
        },
    };

    let clock = larder_core::testing::clock::TokioClock::new();
    let journal = Journal::open(DiskStorage::new(path_in(dir)), JournalConfig::default(), clock).await.unwrap();
    let record = |key: &'static [u8], number| {
        let id = RecordKey::new("users", larder::untyped::Key::new(key).unwrap())
            .at(larder::untyped::Version::new(HybridTime::from_bits(number), 7));
        Record { written_ms: 1_750_000_000_000, ..Record::new(id, Change::Put("Zaphod".into())) }
    };
    let copy = Record { change: Change::Delete, ..record(b"\xff", 2).held_as(Holder::CopyFor("n2".into())) };
    journal.append_all(vec![record(b"42", 1), copy, record(b"bad", 3)]).await.unwrap();
    journal.bury(vec![(record(b"bad", 3).id, "no such table".into())]).await.unwrap();
    journal.settle(vec![Mark::new(record(b"done", 4).id.place, record(b"done", 4).id.version)]).await.unwrap();
    // Leave the journal unclosed, as a killed node would.
    std::mem::forget(journal);
}

fn run_journal_command(dir: &std::path::Path, args: &[&str]) -> Output {
    larder().arg("journal").args(args).arg("--data-dir").arg(dir).output().unwrap()
}

#[tokio::test]
async fn journal_command_reads_a_journal_only_if_no_node_has_it_open() {
    let dir = tempfile::tempdir().unwrap();
    create_journal(dir.path()).await;
    let path = dir.path().join("journal.larder");
    let message =
        format!("larder: {} is open: stop the node that uses it, or ask it for its dead letters\n", path.display());
    assert_fails(&run_journal_command(dir.path(), &["check"]), 1, &message);

    // A copy looks like the journal of a killed node: unclosed, but not locked.
    let copy = tempfile::tempdir().unwrap();
    let copied = copy.path().join("journal.larder");
    fs::copy(&path, &copied).unwrap();
    let before = fs::read(&copied).unwrap();
    let output = run_journal_command(copy.path(), &["check"]);
    assert_prints(&output, "commit 3: 2 records, 2 marks, 1 dead letters, 0 damaged\n");
    let output = run_journal_command(copy.path(), &["list"]);
    let lines = String::from_utf8(output.stdout).unwrap();
    let expected = "record         users/42  version 000000000000000100000007  put of 6 bytes  held as owner  written 2025-06-15T15:06:40.000Z\n";
    assert!(lines.contains(expected), "{lines}");
    assert!(lines.contains("users/\\xff  version 000000000000000200000007  delete  held as copy for n2"), "{lines}");
    assert!(lines.contains("dead letter 1  users/bad") && lines.contains(": no such table\n"), "{lines}");

    let output = run_journal_command(copy.path(), &["list", "--json"]);
    let objects: Vec<serde_json::Value> =
        output.stdout.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect();
    assert_eq!(objects.len(), 3);
    let deleted = objects.iter().map(|object| &object["record"]).find(|record| record["change"] == "delete").unwrap();
    assert!(deleted["key_b64"] == "/w==" && deleted["copy_for"] == "n2" && deleted["bytes"].is_null());
    assert_eq!(objects[2]["dead_letter"]["reason"], "no such table");
    assert_eq!(fs::read(&copied).unwrap(), before, "inspection must not modify the journal");
}

#[tokio::test]
async fn journal_command_reports_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal.larder");
    let output = run_journal_command(dir.path(), &["check"]);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && stderr.contains("can't be opened"), "{stderr}");
    fs::write(&path, "something else").unwrap();
    let message = format!(
        "larder: {} is damaged: it is truncated; see `larder journal check`, and remove the file only if you can afford to lose its writes\n",
        path.display()
    );
    assert_fails(&run_journal_command(dir.path(), &["check", "--json"]), 1, &message);
}

#[test]
fn check_warns_if_capacity_exceeds_available_memory() {
    let (_dir, path) = write_config("[groups.users]\ncapacity = '16TiB'");
    let output = larder().args(["check", "--config", &path]).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "it may be for another machine");
    assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("{path} is valid; its groups: users\n"));
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.starts_with("larder: warning: on this machine, the groups may take 16.0 TiB, but"), "{stderr}");
}

#[test]
fn check_and_serve_reject_an_unreachable_advertised_address() {
    let node = "[node]\nadvertise = 'localhost'\npeer = '127.0.0.2:0'\nlisten = '127.0.0.1:0'\nadmin = '127.0.0.1:0'\n";
    let (_dir, path) =
        write_config(&format!("{node}[cluster]\ndiscovery = 'gossip'\nmin_members = 1\ngossip = '127.0.0.2:0'"));
    for command in ["check", "serve"] {
        let output = larder().args([command, "--config", &path]).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.starts_with("larder: node.advertise: \"localhost\" is "), "{stderr}");
        assert!(
            stderr.ends_with("but node.peer listens on 127.0.0.2:0: set node.advertise = \"127.0.0.2\"\n"),
            "{stderr}"
        );
    }
}

#[test]
fn check_and_serve_reject_the_same_configurations() {
    let origin = |lines: &str| format!("[groups.a.origin]\n{lines}");
    let invalid_configs = [
        origin("kind = 'http'\nurl = 'http://127.0.0.1/{group}/{key}'"),
        origin("kind = 'http'\nurl = 'http://127.0.0.1:99999/{key}'"),
        origin(
            "kind = 'object'\nurl = 's3://bucket'\noptions = { aws_endpoint = 'http://127.0.0.1:1', colour = 'red' }",
        ),
        origin("kind = 'redis'\nurl = 'redis://127.0.0.1:1'\nlisten = true\n[node]\ntransport = 'http'"),
        origin("kind = 'redis'\nurl = 'redis://127.0.0.1/word'"),
        "[cluster]\nlocks = 'redis'\nredis = 'redis://127.0.0.1/word'".to_owned(),
    ];
    for text in invalid_configs {
        let (_dir, path) = write_config(&text);
        let [check, serve] =
            ["check", "serve"].map(|command| larder().args([command, "--config", &path]).output().unwrap());
        let stderr = String::from_utf8(check.stderr.clone()).unwrap();
        assert!(
            stderr.starts_with(&format!("larder: {path}, line ")) && stderr.lines().count() == 1,
            "{stderr}\nof:\n{text}"
        );
        assert_fails(&check, 1, &stderr);
        assert_fails(&serve, 1, &stderr);
    }
}

#[test]
fn check_warns_about_files_missing_on_this_machine() {
    let cases = [
        ("kind = 'directory'\npath = 'FOLDER/none'", "path: FOLDER/none can't be opened as a directory: "),
        ("kind = 'sqlite'\nurl = 'FOLDER/none.db'\nselect = '$1'", "url: FOLDER/none.db can't be read: "),
        (
            "kind = 'http'\nurl = 'https://127.0.0.1/{key}'\nca_file = 'FOLDER/ca.pem'",
            "ca_file: FOLDER/ca.pem has no PEM ",
        ),
    ];
    for (lines, warning) in cases {
        let dir = tempfile::tempdir().unwrap();
        let filled = |text: &str| text.replace("FOLDER", dir.path().to_str().unwrap());
        let (_dir, path) = write_config(&filled(&format!("[groups.a.origin]\n{lines}")));
        let output = larder().args(["check", "--config", &path]).output().unwrap();
        assert_eq!(output.status.code(), Some(0), "it may be for another machine");
        assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("{path} is valid; its groups: a\n"));
        let stderr = String::from_utf8(output.stderr).unwrap();
        let expected =
            format!("larder: warning: on this machine, serve would not start: groups.a.origin.{}", filled(warning));
        assert!(stderr.starts_with(&expected), "{stderr}");
    }
}

#[test]
fn check_warns_about_a_missing_redis_certificate() {
    let (_dir, path) =
        write_config("[cluster]\nlocks = 'redis'\nredis = 'rediss://127.0.0.1:1'\nredis_ca = '/no/ca.pem'");
    let stderr = String::from_utf8(larder().args(["check", "--config", &path]).output().unwrap().stderr).unwrap();
    assert!(stderr.contains("serve would not start: cluster.redis_ca: /no/ca.pem can't be read"), "{stderr}");
}

#[tokio::test]
async fn set_gives_the_value_its_own_ttl() {
    let serving = Daemon::start(&format!("{FREE_PORTS}[groups.plain]\nttl = '1h'\nttl_jitter = 0.0")).await;
    let set = |ttl: &[&str]| {
        larder()
            .args(["set", "plain", "k", "v", "--node", &serving.client_address.to_string()])
            .args(ttl)
            .output()
            .unwrap()
    };
    for (ttl, minutes) in [(&["--ttl", "10m"][..], 5..=10), (&[], 55..=60)] {
        assert_prints(&set(ttl), "");
        let response = serving.send(get("/v1/groups/plain/keys/k")).await;
        let left_ms: u64 = response.header("larder-ttl-ms").parse().unwrap();
        assert!(minutes.contains(&(left_ms / 60_000)), "{response:?}");
    }
    assert_eq!(set(&["--ttl", "0s"]).status.code(), Some(2));
}

#[tokio::test]
async fn not_found_advice_depends_on_whether_the_group_has_an_origin() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().display();
    let groups = format!("[groups.plain]\n[groups.files.origin]\nkind = 'directory'\npath = '{dir}'");
    let serving = Daemon::start(&format!("{FREE_PORTS}data_dir = '{dir}'\n{groups}")).await;
    let advice = [
        ("plain", "check the key, or put a value there with `larder set`, as it may have expired or been evicted"),
        ("files", "the origin does not have it; check the key, or add it there"),
    ];
    for (group, advice) in advice {
        let output =
            larder().args(["get", group, "a\u{7}b", "--node", &serving.client_address.to_string()]).output().unwrap();
        assert_fails(&output, 3, &format!("larder: {group}/a\\u{{7}}b was not found: {advice}\n"));
    }
}
