//! Counts the network round trips of a load.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use larder_core::Loaded;
use larder_origin::{PostgresConfig, PostgresOrigin};
use larder_testkit::{loopback::free_address, servers::postgres::PostgresServer};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream, UnixStream},
};

use crate::postgres::{load, load_many, pooled::PooledServer};

/// The destination of a relay.
#[derive(Clone)]
enum Upstream {
    Socket(PathBuf),
    Address(std::net::SocketAddr),
}

/// Starts a proxy that counts round trips. Returns its URL and the counter.
async fn relay(upstream: Upstream) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind((free_address().ip(), 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let round_trips = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&round_trips);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let round_trips = Arc::clone(&counted);
            match upstream.clone() {
                Upstream::Socket(path) => {
                    tokio::spawn(forward(client, UnixStream::connect(path).await.unwrap(), round_trips))
                }
                Upstream::Address(address) => {
                    tokio::spawn(forward(client, TcpStream::connect(address).await.unwrap(), round_trips))
                }
            };
        }
    });
    (format!("postgres://larder@{address}/postgres"), round_trips)
}

async fn forward(
    mut client: TcpStream,
    mut server: impl AsyncRead + AsyncWrite + Unpin,
    round_trips: Arc<AtomicUsize>,
) {
    let (mut request, mut response) = ([0; 4096], [0; 4096]);
    let mut is_clients_turn = false;
    loop {
        tokio::select! {
            Ok(len @ 1..) = client.read(&mut request) => {
                if !std::mem::replace(&mut is_clients_turn, true) {
                    round_trips.fetch_add(1, Ordering::Relaxed);
                }
                server.write_all(&request[..len]).await.unwrap();
            }
            Ok(len @ 1..) = server.read(&mut response) => {
                is_clients_turn = false;
                client.write_all(&response[..len]).await.unwrap();
            }
            else => return,
        }
    }
}

/// Returns the fewest round trips seen for a single load and a batch. Taking the minimum excludes pings of idle
/// connections.
async fn min_round_trips(upstream: Upstream) -> [usize; 2] {
    let (url, round_trips) = relay(upstream).await;
    let config = PostgresConfig::new(url, "SELECT $1::text").select_many("SELECT k, k FROM unnest($1::text[]) AS k");
    let origin = PostgresOrigin::new(config).unwrap();
    assert!(origin.check().await.unwrap());
    let mut fewest = [usize::MAX; 2];
    for _ in 0..20 {
        let before = round_trips.load(Ordering::Relaxed);
        load(&origin, "k").await.unwrap();
        let between = round_trips.load(Ordering::Relaxed);
        load_many(&origin, &["a", "b"]).await;
        let after = round_trips.load(Ordering::Relaxed);
        fewest = [fewest[0].min(between - before), fewest[1].min(after - between)];
    }
    fewest
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn a_get_is_one_round_trip() {
    let server = PostgresServer::start();
    assert_eq!(min_round_trips(Upstream::Socket(server.folder().join(".s.PGSQL.5432"))).await, [1, 1]);
}

#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn a_get_is_one_round_trip_behind_a_pooler_too() {
    let pooler = PooledServer::start("").await;
    assert_eq!(min_round_trips(Upstream::Address(pooler.pooler.address)).await, [1, 1]);
}

/// Named statements save the server from parsing and planning each query.
#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn statements_stay_prepared_only_on_direct_connections() {
    let pooler = PooledServer::start("").await;
    let select = "SELECT count(*) FROM pg_prepared_statements WHERE statement LIKE '%' || $1";
    for (url, expected) in [(pooler.server.url(), "1"), (pooler.url(), "0")] {
        let origin = PostgresOrigin::new(PostgresConfig::new(url, select)).unwrap();
        assert_eq!(load(&origin, "$1").await.unwrap(), Loaded::value(expected));
    }
}
