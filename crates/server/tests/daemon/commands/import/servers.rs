//! Credentials, TLS, Redis Cluster and wrong addresses.

use std::path::Path;

use larder_testkit::{certificates::Authority, loopback::ReservedPort, poll::poll_until};

use super::*;
use crate::gossip::CONVERGENCE_TIMEOUT;

const TOKEN: &str = "secret-token-0123456789-0123456789";

fn token_table(permissions: &str) -> String {
    format!("[[security.tokens]]\nname = 'import'\ntoken = '{TOKEN}'\nmay = [{permissions}]\n")
}

#[tokio::test]
#[ignore = "needs redis"]
async fn read_only_user_imports_over_tls_with_passwords_from_variables() {
    let authority = Authority::new();
    let [cert, key] = authority.issue_for("127.0.0.1");
    let ca = authority.ca();
    let source = redis_with("SET a v; HSET b f v; SADD c m; ZADD d 1 m; ACL SETUSER reader on >secret ~* +@read -dump");
    let url = source.serve_tls(&ca, &cert, &key).replace("//", "//reader@");
    source.exec("CONFIG SET requirepass another");
    let security =
        format!("[security]\ncert = {cert:?}\nkey = {key:?}\nca = {ca:?}\n{}", token_table("'read', 'write'"));
    let node = Daemon::serve(&mut larder(), &format!("{FREE_PORTS}{REDIS_PORT}{security}"), &[]).listening().await;

    let run = async |url: &str, trusted: &Authority| {
        let mut command = larder();
        command.args(["import", url, "--to", &node.redis_address.unwrap().to_string()]);
        command.arg("--source-ca").arg(trusted.ca()).arg("--source-cert").arg(&cert).arg("--source-key").arg(&key);
        command.env("REDISCLI_AUTH", "secret").env("LARDER_TOKEN", TOKEN).env("LARDER_CA", &ca);
        output_of(command).await
    };
    assert_fails(&run(&url, &Authority::new()).await, 4, "invalid peer certificate");
    assert_fails(&run(&url, &authority).await, 1, "can't list the databases");
    assert_totals(&run(&format!("{url}/0"), &authority).await, [4, 0, 0, 0]);
    assert_fails(&import(&url, &url_of(&node), &["--source-ca", ca.to_str().unwrap()]).await, 1, "rediss://");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn source_gets_the_password_variable_only_if_it_asks_and_that_is_not_larders_token() {
    let (_node, anonymous) = node_with(&token_table("'read', 'write'")).await;
    let with_token = anonymous.replace("//", &format!("//:{TOKEN}@"));
    let run = async |source: &RedisServer, target: &str, variables: &[(&str, &str)]| {
        let mut command = larder();
        command.args(["import", &source.url(), "--to", target, "--replace"]).envs(variables.iter().copied());
        output_of(command).await
    };
    // This source would reject any password.
    let open = redis_with("SET k v");
    assert_totals(&run(&open, &with_token, &[("REDISCLI_AUTH", "another token")]).await, [1, 0, 0, 0]);

    let closed = redis_with("SET k v; CONFIG SET requirepass secret");
    let token = ("REDISCLI_AUTH", TOKEN);
    assert_fails(&run(&closed, &with_token, &[token]).await, 1, "requires a password");
    assert_fails(&run(&closed, &anonymous, &[token, ("LARDER_TOKEN", TOKEN)]).await, 1, "requires a password");
    let rejected_logins: Vec<redis::Value> = call(&format!("redis://:secret@{}", closed.address()), "ACL LOG");
    assert_eq!(rejected_logins, []);
    assert_totals(&run(&closed, &with_token, &[("REDISCLI_AUTH", "secret")]).await, [1, 0, 0, 0]);
}

#[tokio::test]
#[ignore = "needs redis"]
async fn wrong_servers_and_credentials_are_explained_without_the_password() {
    let server = redis_with("SET k v; CONFIG SET requirepass secret");
    let (node, anonymous) = node_with(&token_table("'read'")).await;
    let closed = ReservedPort::reserve();
    let redis = format!("redis://:secret@{}", server.address());
    let larder = anonymous.replace("//", &format!("//:{TOKEN}@"));
    for (source, target, code, message) in [
        (&redis, &redis, 2, "is not a Larder node"),
        (&larder, &larder, 2, "is a Larder node"),
        (&server.url(), &larder, 1, "requires a password"),
        (&redis, &anonymous, 1, "requires a password"),
        (&redis.replace("secret", "secret2"), &larder, 1, "rejects the user or the password"),
        (&server.socket_url("secret"), &larder, 1, "NOPERM"),
        (&redis.replace("secret", "secret/2"), &larder, 2, "must be a URL"),
        (&format!("{redis}?db=1"), &larder, 2, "must be a URL"),
        (&format!("redis://:secret@{}", closed.address()), &larder, 4, "the source at"),
        (&redis, &node.client_address.to_string(), 4, "check that it is a Redis port"),
    ] {
        let output = import(source, target, &[]).await;
        assert_fails(&output, code, message);
        assert!(!format!("{output:?}").contains("secret"), "{output:?}");
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn one_address_imports_all_primaries_of_a_redis_cluster() {
    let [(first, _), (second, bus)] = ["0 99 8000 16383", "100 7999"].map(|slots| {
        let port = ReservedPort::reserve();
        let bus = port.address().port().to_string();
        let mut server =
            RedisServer::without_persistence("redis-server", &["--cluster-enabled", "yes", "--cluster-port", &bus]);
        server.keep_port(port);
        server.exec(&format!("CLUSTER ADDSLOTSRANGE {slots}"));
        (server, bus)
    });
    first.exec(&format!("CLUSTER MEET 127.0.0.1 {} {bus}", second.address().port()));
    for (server, write) in [(&first, "SET a 1"), (&second, "SET b 2")] {
        poll_until(CONVERGENCE_TIMEOUT, "the cluster", async || server.reply_contains(write, "OK")).await;
    }
    let (_node, target) = node_with("").await;
    assert_totals(&import(&first.url(), &target, &[]).await, [2, 0, 0, 0]);
    assert_eq!(call::<Vec<String>>(&target, "MGET a b"), ["1", "2"]);

    // The key `a` is in slot 15495.
    let id: String = call(&second.url(), "CLUSTER MYID");
    first.exec(&format!("CLUSTER SETSLOT 15495 MIGRATING {id}"));
    assert_fails(&import(&first.url(), &target, &[]).await, 1, "has moved slots");
    first.exec("CLUSTER SETSLOT 15495 STABLE");

    // One node's keys must not pass for all of them.
    first.exec("ACL SETUSER default -cluster");
    assert_fails(&import(&first.url(), &target, &[]).await, 1, "NOPERM");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn replica_that_has_never_synced_is_refused() {
    let closed = ReservedPort::reserve();
    let source = redis_with(&format!("REPLICAOF 127.0.0.1 {}", closed.address().port()));
    let (_node, target) = node_with("").await;
    assert_fails(&import(&source.url(), &target, &[]).await, 1, "name its primary");
    source.exec("ACL SETUSER default -info");
    assert_fails(&import(&source.url(), &target, &[]).await, 1, "name its primary");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn replica_that_has_lost_its_primary_is_refused() {
    let primary = redis_with("CONFIG SET repl-diskless-sync-delay 0; SET early v");
    let replica = redis_with(&format!("REPLICAOF 127.0.0.1 {}", primary.address().port()));
    let has_link = async |status| replica.reply_contains("INFO replication", &format!("master_link_status:{status}"));
    poll_until(CONVERGENCE_TIMEOUT, "the first sync", async || has_link("up").await).await;
    let (_node, target) = node_with("").await;
    assert_totals(&import(&replica.url(), &target, &[]).await, [1, 0, 0, 0]);

    call::<()>(&primary.url(), "ACL SETUSER default -psync -sync; CLIENT KILL TYPE replica; SET late v");
    poll_until(CONVERGENCE_TIMEOUT, "the lost link", async || has_link("down").await).await;
    assert_fails(&import(&replica.url(), &target, &[]).await, 1, "name its primary");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn databases_behind_a_renamed_select_are_not_overlooked() {
    let source = RedisServer::without_persistence("redis-server", &["--rename-command", "SELECT", "CHOOSE"]);
    let (_node, target) = node_with("").await;
    source.exec("SET first v");
    assert_totals(&import(&source.url(), &target, &[]).await, [1, 0, 0, 0]);
    call::<()>(&source.url(), "CHOOSE 2; SET second v");
    assert_fails(&import(&source.url(), &target, &[]).await, 1, "can't list the databases");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn certificate_without_a_name_needs_the_option_and_its_authority() {
    let (authority, stranger) = (Authority::new(), Authority::new());
    let [cert, key] = authority.issue("nameless", &[], 86_400);
    let source = redis_with("SET a v");
    let url = source.serve_tls(&authority.ca(), &cert, &key);
    let (_node, target) = node_with("").await;
    let run = async |trusted: &Path, flags: &[&str]| {
        let [ca, cert, key] = [trusted, &cert, &key].map(|path| path.to_str().unwrap());
        let files = ["--replace", "--source-ca", ca, "--source-cert", cert, "--source-key", key];
        import(&url, &target, &[&files, flags].concat()).await
    };
    assert_fails(&run(&authority.ca(), &[]).await, 4, "--source-any-name");
    assert_fails(&run(&stranger.ca(), &["--source-any-name"]).await, 4, "is not trusted");
    for trusted in [&authority.ca(), &cert] {
        assert_totals(&run(trusted, &["--source-any-name"]).await, [1, 0, 0, 0]);
    }
}
