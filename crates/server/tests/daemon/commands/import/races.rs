//! Keys and connections that change at a chosen step of the import.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
};

use super::*;

/// Returns the URL of a relay to `url`. Before it forwards a request with `marker`, it runs `commands` at that server.
pub(super) async fn interfering(url: &str, marker: &'static str, commands: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relay_url = format!("redis://{}", listener.local_addr().unwrap());
    let url = url.to_owned();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, url.clone(), marker, commands));
        }
    });
    relay_url
}

async fn relay(client: TcpStream, url: String, marker: &str, commands: &str) -> std::io::Result<()> {
    let (mut requests, mut to_client) = client.into_split();
    let (mut replies, mut to_server) = TcpStream::connect(url.trim_start_matches("redis://")).await?.into_split();
    tokio::spawn(async move { copy(&mut replies, &mut to_client).await });
    // The requests of these tests are small enough to arrive in one piece.
    let mut request = Vec::with_capacity(64 << 10);
    while requests.read_buf(&mut request).await? > 0 {
        if String::from_utf8_lossy(&request).contains(marker) {
            call::<()>(&url, commands);
        }
        to_server.write_all(&request).await?;
        request.clear();
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs redis"]
async fn key_that_the_application_writes_meanwhile_is_kept() {
    let (_node, target) = node_with("").await;
    for (key, marker) in [("SET k old", "old"), ("SADD k old", "WATCH"), ("SADD k old", "MULTI")] {
        let source = redis_with(key);
        let relay = interfering(&target, marker, "SET k new").await;
        assert_totals(&import(&source.url(), &relay, &[]).await, [0, 1, 0, 0]);
        assert_eq!(call::<String>(&target, "GETDEL k"), "new");
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn key_that_vanishes_or_changes_its_type_meanwhile_leaves_nothing() {
    let (_node, target) = node_with("").await;
    let large_set = format!("SADD k{}", String::from_iter((0..1000).map(|number| format!(" m{number}"))));
    let second_page = "COUNT\r\n$2\r\n32\r\n";
    for (key, marker, change, totals) in [
        ("SET k v", "TYPE", "DEL k", [0, 0, 1, 0]),
        ("SET k v", "GET", "DEL k", [0, 0, 1, 0]),
        (&large_set, second_page, "DEL k", [0, 0, 1, 0]),
        (&large_set, second_page, "SET k v", [0, 0, 0, 1]),
    ] {
        let source = redis_with(key);
        let relay = interfering(&source.url(), marker, change).await;
        assert_totals(&import(&relay, &target, &[]).await, totals);
        assert_eq!(call::<u64>(&target, "DBSIZE"), 0);
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn import_that_lost_its_connection_can_be_repeated() {
    let source = redis_with("SET first v; SELECT 1; SADD second v");
    let (_node, target) = node_with("").await;
    let relay = interfering(&source.url(), "SSCAN", "CLIENT KILL TYPE normal").await;
    let output = import(&relay, &target, &[]).await;
    assert_fails(&output, 4, "the source at");
    assert!(output.stdout.starts_with(b"1 copied"), "{output:?}");
    assert_totals(&import(&source.url(), &target, &[]).await, [1, 1, 0, 0]);
}
