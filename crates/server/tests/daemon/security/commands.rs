//! `larder cert`, and the commands that talk to a node that requires TLS and tokens.

use std::{fs, os::unix::fs::PermissionsExt, process::Output};

use larder_testkit::daemon::larder;

use super::*;

fn run(dir: &Path, line: &str, variables: &[(&str, &str)]) -> Output {
    larder().args(line.split(' ')).envs(variables.iter().copied()).current_dir(dir).output().unwrap()
}

#[track_caller]
fn assert_fails(output: &Output, code: i32, advice: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && stderr.contains(advice), "{output:?}");
}

#[tokio::test]
async fn commands_in_the_refusal_lead_to_a_closed_node_that_the_cli_can_use() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let refusal = run(dir, "serve --listen 0.0.0.0:0 --set node.advertise=127.0.0.1", &[]);
    let refusal = String::from_utf8(refusal.stderr).unwrap();
    let commands: Vec<&str> = refusal.lines().filter_map(|line| Some(line.split_once("   larder ")?.1)).collect();
    assert_eq!(commands.len(), 3, "{refusal}");
    let mut config = format!("[node]\n{FREE_PORTS}").replacen(LOCALHOST, "0.0.0.0", 1);
    config.extend(commands.iter().map(|line| String::from_utf8(run(dir, line, &[]).stdout).unwrap()));
    let (client, token) =
        (Client::trusting(&[&dir.join("ca.pem")]), fs::read_to_string(dir.join("web.token")).unwrap());
    let node = client.start(&config).await;
    assert!(!node.stderr().contains("WARN"), "{}", node.stderr());

    let at = format!("--node 127.0.0.1:{}", node.client_address.port());
    let variables = [("LARDER_CA", "ca.pem"), ("LARDER_TOKEN", token.trim())];
    let peer = node.peer_address.unwrap();
    for line in [
        format!("set default k v {at}"),
        format!("status {at}"),
        format!("lock job {at} -- true"),
        format!("bench --group default --keys 1 --duration 50ms --concurrency 1 {at}"),
        format!("bench --group default --keys 1 --duration 50ms --peer {peer} --cert node.pem --key node-key.pem"),
    ] {
        let output = run(dir, &line, &variables);
        assert!(output.status.success(), "{line}: {output:?}");
    }
    assert_eq!(run(dir, &format!("get default k {at} --ca ca.pem --token {}", token.trim()), &[]).stdout, b"v");
    let get = format!("get default k {at}");
    assert_fails(&run(dir, &get, &variables[..1]), 1, "LARDER_TOKEN");
    assert_fails(&run(dir, &get, &variables[1..]), 1, "https://");
    assert_fails(&run(dir, &format!("lock job {at} -- true"), &variables[..1]), 1, "LARDER_TOKEN");
    assert_fails(&run(dir, &format!("{get} --ca {}", Authority::new().ca().display()), &[]), 2, "can't be read");
    let other = Authority::new();
    assert_fails(&run(dir, &format!("{get} --ca {}", other.ca().display()), &[]), 4, "pass the CA");
    let takeover = format!("takeover --admin {}", node.admin_address);
    assert_fails(&run(dir, &takeover, &variables), 1, "the token \"web\" lacks the permission \"admin\"");
    assert!(!String::from_utf8(run(dir, "get --help", &variables).stdout).unwrap().contains(token.trim()));
}

#[tokio::test]
async fn command_that_succeeds_causes_no_refusal() {
    let (authority, client) = authority_and_client();
    let tokens = ["admin", "read", "write", "lock"].map(|it| token(it, &format!("may = ['{it}']"))).concat();
    let node = client.start(&format!("[node]\n{FREE_PORTS}{}{tokens}", security(&authority, "a", ""))).await;
    let [address, admin] = [node.client_address, node.admin_address].map(|it| it.to_string());
    for (permission, lines) in [
        ("admin", &["status", "top", "ready", "reload", "dead-letters list", "dead-letters list --cluster"][..]),
        ("write", &["status", "rm default k", "invalidate default --all", "set default k v"]),
        ("read", &["status", "get default k", "owner default k"]),
        ("lock", &["status", "lock job -- true"]),
    ] {
        let token = secret(permission);
        let variables =
            [("LARDER_CA", "ca.pem"), ("LARDER_TOKEN", &token), ("LARDER_NODE", &address), ("LARDER_ADMIN", &admin)];
        for line in lines {
            let output = run(authority.dir(), line, &variables);
            assert!(output.status.success(), "{line}: {output:?}");
            assert_eq!(client.metric(&node, &failures("forbidden")).await, 0, "{line} with {permission}");
        }
        let status = run(authority.dir(), "status --json", &variables).stdout;
        let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
        assert_eq!(status["locks"].is_object(), permission == "lock");
    }
}

#[test]
fn cert_keeps_secrets_private_and_never_replaces_an_authority_or_a_token() {
    let dir = tempfile::tempdir().unwrap();
    let run = |line| run(dir.path(), line, &[]);
    assert_fails(&run("cert node a --host a.test"), 1, "run `larder cert ca` first");
    for line in ["cert ca", "cert node a --host a.test ::1", "cert node a --host a.test", "cert token t --may read"] {
        assert!(run(line).status.success(), "{line}");
    }
    for name in ["ca-key.pem", "a-key.pem", "t.token"] {
        assert_eq!(fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777, 0o600, "{name}");
    }
    assert_fails(&run("cert ca"), 1, "ca.pem exists");
    assert_fails(&run("cert token t --may read"), 1, "t.token exists");
    for line in ["cert node CA --host h", "cert node ca-key --host h", "cert node ../a --host h"] {
        assert_fails(&run(line), 2, "invalid value");
    }
    assert_fails(&run("cert node a --host a.test:5274"), 2, "without a port");

    let working = fs::read(dir.path().join("a.pem")).unwrap();
    let other = Authority::new();
    fs::copy(other.ca(), dir.path().join("ca.pem")).unwrap();
    assert_fails(&run("cert node a --host a.test"), 1, "not a valid CA");
    assert_eq!(fs::read(dir.path().join("a.pem")).unwrap(), working);
}

#[tokio::test]
async fn files_with_secrets_that_others_may_read_are_named_at_start() {
    let (authority, client) = authority_and_client();
    let (key, token) = (authority.dir().join("a-key.pem"), authority.dir().join("web.token"));
    fs::write(&token, "short").unwrap();
    for file in [&key, &token] {
        fs::set_permissions(file, fs::Permissions::from_mode(0o644)).unwrap();
    }
    let web = format!("[[security.tokens]]\nname = 'web'\ntoken = 'file:{}'\nmay = []", token.display());
    let node = client.start(&format!("[node]\n{FREE_PORTS}{}{web}", security(&authority, "a", ""))).await;
    for file in [&key, &token] {
        wait_for_log(&node, &format!("chmod o-r {}", file.display())).await;
    }
    wait_for_log(&node, "the token \"web\" has fewer than 16 characters").await;
}
