//! Tokens and TLS on the Redis port.

use super::*;
use crate::support::redis_client::{REDIS_PORT, RedisClient};

fn config(tokens: &str) -> String {
    let all = token("all", "may = ['read', 'write', 'admin']");
    format!("[node]\n{FREE_PORTS}{REDIS_PORT}prefixes = ['private']\n[groups.private]\n{all}{tokens}")
}

async fn connect_as(node: &Daemon, name: &str) -> RedisClient {
    let mut client = RedisClient::connect(node).await;
    assert_eq!(client.call(&format!("AUTH {}", secret(name))).await, "+OK");
    client
}

#[tokio::test]
async fn each_form_of_auth_takes_a_token_as_the_password() {
    let node = Client::PLAIN.start(&config("")).await;
    for (form, accepted) in [("AUTH", "+OK"), ("AUTH anyuser", "+OK"), ("HELLO 3 AUTH u", "server")] {
        let (wrong, right) = (format!("{form} {}", secret("none")), format!("{form} {}", secret("all")));
        let mut client = RedisClient::connect(&node).await;
        client.assert_replies(&[("GET k", "-NOAUTH"), ("HELLO 3", "-NOAUTH"), (&wrong, "-WRONGPASS")]).await;
        client.assert_replies(&[("SET k v", "-NOAUTH"), (&right, accepted), ("SET k v", "+OK")]).await;
    }
}

#[tokio::test]
async fn token_limits_redis_commands_to_its_permissions_and_groups() {
    let tokens = token("read", "may = ['read']")
        + &token("write", "may = ['write']")
        + &token("limited", "may = ['read', 'write']\ngroups = ['db1']");
    let node = Client::PLAIN.start(&config(&tokens)).await;
    assert_eq!(connect_as(&node, "all").await.call("MSET k 1 private:k 2").await, "+OK");
    for (name, refused) in [
        ("read", "SET k v; DEL k; INCR k; EXPIRE k 0; GETDEL k; EVAL redis.call('DEL',KEYS[1]) 1 k; FLUSHDB"),
        ("write", "GET k; GETSET k v; SET k v GET; GETDEL k; KEYS *; EVAL return(redis.call('GET',KEYS[1])) 1 k"),
        ("limited", "GET k; MGET k; EXISTS k; SET k v; DBSIZE; FLUSHDB; FLUSHALL; SCAN 0"),
        ("read", "LARDER.FETCH k 1; LARDER.ABANDON k 0; LARDER.INVALIDATE KEY k; LARDER.INVALIDATE TAG t"),
        ("write", "LARDER.FETCH k 1"),
        ("limited", "LARDER.FETCH k 1; LARDER.FILL k 0 v; LARDER.INVALIDATE KEY private:k; LARDER.INVALIDATE TAG t"),
    ] {
        let steps = Vec::from_iter(refused.split("; ").map(|command| (command, "-NOPERM")));
        connect_as(&node, name).await.assert_replies(&steps).await;
    }
    let mut limited = connect_as(&node, "limited").await;
    limited.assert_replies(&[("SELECT 1", "+OK"), ("SET k v", "+OK"), ("MGET k private:k", "-NOPERM")]).await;
    limited.assert_replies(&[("DEL private:k", "-NOPERM"), ("FLUSHALL", "-NOPERM"), ("FLUSHDB", "+OK")]).await;
    limited.assert_replies(&[("LARDER.FETCH private:k 1", "-NOPERM"), ("LARDER.INVALIDATE TAG t", "+OK")]).await;
    assert_eq!(connect_as(&node, "read").await.call("MGET k private:k").await, "1 2");
}

#[tokio::test]
async fn reload_narrows_and_revokes_the_token_of_an_open_redis_connection() {
    let node = Client::PLAIN.start(&config(&token("web", "may = ['read', 'write']"))).await;
    let mut client = connect_as(&node, "web").await;
    assert_eq!(client.call("SET k v").await, "+OK");
    Client::PLAIN.reload(&node, &config(&token("web", "may = ['read']"))).await;
    client.assert_replies(&[("SET k w", "-NOPERM"), ("GET k", "v")]).await;
    Client::PLAIN.reload(&node, &config("")).await;
    client.assert_replies(&[("GET k", "-NOAUTH"), (&format!("AUTH {}", secret("all")), "+OK"), ("GET k", "v")]).await;
}

#[tokio::test]
async fn subscriber_gets_only_the_messages_of_its_groups_and_only_while_its_token_holds() {
    let tokens =
        token("read", "may = ['read']\ngroups = ['db1']") + &token("write", "may = ['write']\ngroups = ['db1']");
    let node = Client::PLAIN.start(&config(&tokens)).await;
    connect_as(&node, "write").await.assert_replies(&[("SUBSCRIBE c", "-NOPERM"), ("PUBLISH c m", "-NOPERM")]).await;
    let mut subscriber = connect_as(&node, "read").await;
    subscriber
        .assert_replies(&[("PUBLISH c m", "-NOPERM"), ("PUBSUB CHANNELS", "-NOPERM"), ("SUBSCRIBE c", "subscribe")])
        .await;
    let mut publisher = connect_as(&node, "all").await;
    for db in ["0", "1"] {
        publisher.call(&format!("SELECT {db}")).await;
        publisher.call(&format!("PUBLISH c {db}")).await;
        for keys in ["0", "1 a", "2 a b"] {
            publisher.call(&format!("EVAL redis.call('PUBLISH','c',{db}) {keys}")).await;
        }
    }
    for _ in 0..4 {
        assert_eq!(subscriber.reply().await.as_deref(), Some("message c 1"));
    }
    Client::PLAIN.reload(&node, &config("")).await;
    publisher.call("PUBLISH c secret").await;
    assert_eq!(subscriber.reply().await, None);
}

#[tokio::test]
async fn redis_port_serves_tls_and_tells_a_plain_client_to_use_it() {
    let (authority, https) = authority_and_client();
    let node = https.start(&format!("[node]\n{FREE_PORTS}{REDIS_PORT}{}", security(&authority, "a", ""))).await;
    let mut plain = RedisClient::connect(&node).await;
    assert_eq!(plain.call("PING").await, "-ERR this port uses TLS: change the URL to rediss://");
    assert_eq!(plain.reply().await, None);

    let address = node.redis_address.unwrap();
    let stream = TcpStream::connect(address).await.unwrap();
    let mut client = RedisClient::over(https.0.unwrap().connect(address.ip().into(), stream).await.unwrap());
    // This is larger than the buffers of TLS, and than the `max_value` of other groups.
    let value = "x".repeat(9 << 20);
    assert_eq!(client.call(&format!("AUTH {}", secret("all"))).await, "+OK");
    assert_eq!(client.call(&format!("SET k {value}")).await, "+OK");
    assert!(client.call("GET k").await == value);
}
