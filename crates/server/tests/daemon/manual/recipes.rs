//! Runs the recipes of the pages about Redis clients, the proxy and HTTP clients.
//!
//! The recipes name fixed ports, so each test replaces 127.0.0.1 with a loopback address of its own.

use std::{fs, net::TcpListener, path::Path};

use larder_testkit::loopback::own_address;

use super::{DOCS, Shell, code_blocks};

/// A shell in which a reader follows the manual.
struct Reader {
    shell: Shell,
    ip: String,
}

impl Reader {
    fn new() -> Self {
        let (mut shell, ip) = (Shell::start(), own_address().ip().to_string());
        // A server that listens on all addresses would receive the test's requests.
        let of_nodes = [6370, 7000, 7100, 7300, 8080].into_iter().flat_map(|base| base + 1..=base + 3);
        for port in of_nodes.chain([5273, 5274, 5276, 8000, 8088]) {
            TcpListener::bind((&*ip, port)).unwrap_or_else(|error| panic!("the recipes need port {port}: {error}"));
        }
        shell.send(&format!(r#"PATH=$PATH:/usr/sbin; redis-cli() {{ command redis-cli -h {ip} "$@"; }}"#));
        // Some commands, such as `curl -s`, fail without a message.
        shell.send(r#"trap 'echo "status $? from $BASH_COMMAND" >> errors.log' ERR"#);
        Self { shell, ip }
    }

    /// Returns the blocks in `language` of a section, which is named as in `redis.md#Three nodes`.
    fn blocks(&self, section: &str, language: &str) -> Vec<String> {
        let (page, title) = section.split_once('#').unwrap();
        let page = fs::read_to_string(Path::new(DOCS).join(page)).unwrap().replace("127.0.0.1", &self.ip);
        let section = page.split("\n## ").find(|section| section.starts_with(title)).unwrap();
        code_blocks(section).filter(|block| block.0 == language).map(|block| block.1.to_owned()).collect()
    }

    fn save(&self, file: &str, text: &str) {
        fs::write(self.shell.dir.path().join(file), text).unwrap();
    }

    /// Runs commands until one fails, and returns what they have printed to stdout.
    fn run(&mut self, commands: &str) -> Vec<String> {
        // The page's own redirections keep the logs of its servers.
        self.shell.run(&format!("set -e; {{\n{commands}\n}} 2>> errors.log; set +e"))
    }

    fn follow(&mut self, section: &str) -> Vec<String> {
        self.run(&self.blocks(section, "sh").concat())
    }

    /// Saves the configuration of one section, and starts the nodes as another does.
    fn start_nodes(&mut self, configuration: &str, recipe: &str) -> Vec<String> {
        self.save("larder.toml", &self.blocks(configuration, "toml")[0]);
        self.follow(recipe)
    }

    fn wait_for(&mut self, port_and_path: &str) {
        let curl = "curl -fso /dev/null --retry 30 --retry-delay 1 --retry-connrefused";
        self.run(&format!("{curl} {}:{port_and_path}", self.ip));
    }
}

#[test]
#[ignore = "needs curl, redis"]
fn redis_value_outlives_a_node() {
    let mut reader = Reader::new();
    let printed = reader.start_nodes("redis.md#Three nodes", "redis.md#Three nodes");
    assert_eq!(printed[printed.len() - 2..], ["OK", "hello"]);
    let printed = reader.follow("redis.md#When a node dies");
    assert_eq!([&printed[0], printed.last().unwrap()], ["owner     n2", "hello"]);
}

#[test]
#[ignore = "needs curl, redis"]
fn session_is_renewed_and_requests_are_counted() {
    let mut reader = Reader::new();
    reader.start_nodes("redis.md#Three nodes", "redis.md#Three nodes");
    assert_eq!(reader.follow("redis.md#Sessions"), ["OK", r#"{"user":7}"#]);
    for count in ["1", "2"] {
        let printed = reader.follow("redis.md#Rate limits");
        assert!(printed[0] == count && printed[1].contains(&format!(r#""value":{count}"#)), "{printed:?}");
    }
}

#[test]
#[ignore = "needs curl, nginx, python"]
fn page_is_rendered_once_behind_a_load_balancer_until_it_is_purged() {
    let mut reader = Reader::new();
    reader.save("about", "A page.");
    reader.run(&format!("mkdir blog; python3 -m http.server 8000 --bind {} > origin.log 2>&1 &", reader.ip));
    reader.wait_for("8000");
    let printed = reader.start_nodes("proxy.md#Three nodes", "proxy.md#Three nodes");
    let [first, second, third] = printed.last_chunk().unwrap();
    assert!(first.contains("fwd=uri-miss; stored") && second.contains("hit") && third.contains("hit"), "{printed:?}");

    let server = &reader.blocks("proxy.md#A load balancer", "nginx")[0];
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|it| format!("{it}_temp_path tmp;")).concat();
    let main = "daemon off; pid nginx.pid; error_log stderr; events {}";
    reader.save("nginx.conf", &format!("{main} http {{ access_log off; {paths} {server} }}"));
    reader.run(r#"nginx -p "$PWD" -c nginx.conf &"#);
    reader.wait_for("8088");
    let get = format!("curl -fsi -H 'Host: example.com' {0}:8088/about {0}:8088/blog/", reader.ip);
    let get = format!("{get} | grep -o 'hit\\|uri-miss'");
    let (hit, miss) = ("hit", "uri-miss");
    assert_eq!(reader.run(&get), [miss, miss]);
    // The first line selects a node, and neither page has the tag.
    let outcomes = [[hit, hit], [miss, hit], [hit, miss], [hit, hit], [miss, miss]];
    for (command, outcome) in reader.blocks("proxy.md#Purging", "sh")[0].lines().zip(outcomes) {
        reader.run(command);
        assert_eq!(reader.run(&get), outcome, "{command}");
    }
}

#[test]
#[ignore = "needs curl, go, node, python"]
fn http_clients_read_back_their_value() {
    let mut reader = Reader::new();
    let ip = reader.ip.clone();
    reader.run(&format!("larder serve --listen {ip}:5273 --peer {ip}:5274 --admin {ip}:5276 &> a.log &"));
    reader.wait_for("5276/readyz");
    for (title, program, file, printed) in [
        ("Python", "python3", "client.py", "b'Ada'"),
        ("Go", "go run", "client.go", "Ada true"),
        ("JavaScript", "node", "client.mjs", "Ada"),
    ] {
        reader.save(file, &reader.blocks(&format!("http-clients.md#{title}"), &title.to_lowercase())[0]);
        assert_eq!(reader.run(&format!("{program} {file}")), [printed]);
        reader.run(&format!("curl -fs -X DELETE {ip}:5273/v1/groups/default/keys/user:42"));
    }
}
