//! An axum service that caches prices from SQLite. To run three instances, give each its own `NAME` and `GOSSIP`
//! address, and list all those addresses in `SEED`, separated by commas. A majority of them must run.
//!
//! `DATABASE=prices.db cargo run -p larder --features axum,gossip --example axum_sqlite`

mod database;

use std::{collections::HashMap, env, error::Error, time::Duration};

use axum::extract::{Path, State};
use axum::{Json, Router, routing};
use database::{Id, Price};
use larder::{GroupOf, Node};
use tokio::signal::unix::{SignalKind, signal};

type Prices = State<GroupOf<Id, Price>>;
/// An error becomes a status that fits its kind. The client does not see the database's message.
type Reply<T> = Result<Json<T>, larder::Error>;

/// Shows the prices of a shop's first hundred items, with at most one query per instance.
async fn list(State(prices): Prices, Path(shop): Path<u32>) -> Reply<HashMap<i64, Price>> {
    let found = prices.get_many((1..=100).map(|item| (shop, item))).await.into_iter();
    let found = found.filter_map(|((_, item), price)| Some(price.transpose()?.map(|price| (item, price))));
    found.collect::<Result<_, _>>().map(Json)
}

async fn show(State(prices): Prices, Path(id): Path<(u32, i64)>) -> Reply<Option<Price>> {
    prices.get(id).await.map(Json)
}

async fn show_cached(State(prices): Prices, Path(id): Path<(u32, i64)>) -> Reply<Option<Price>> {
    prices.peek(id).await.map(Json)
}

/// Adds to a price. Concurrent requests to any instances all count.
async fn raise(State(prices): Prices, Path((shop, item, by)): Path<(u32, i64, i64)>) -> Reply<Option<Price>> {
    let cents = |old: Option<Price>| old.map_or(0, |old| old.cents).saturating_add(by);
    prices.update((shop, item), |old| Some(Price { cents: cents(old), valid_seconds: 300 })).await.map(Json)
}

#[tokio::main]
pub(super) async fn main() -> Result<(), Box<dyn Error>> {
    let database = database::open(&env::var("DATABASE").map_err(|_| "set DATABASE to the path of a file")?)?;
    let var = |name, default: &str| env::var(name).unwrap_or_else(|_| default.into());
    let seeds = Vec::from_iter(var("SEED", "").split_terminator(',').map(String::from));
    let builder = Node::builder().name(var("NAME", "a")).listen("127.0.0.1:0").min_members(seeds.len() / 2 + 1);
    let node = builder.gossip(var("GOSSIP", "127.0.0.1:0"), seeds).start().await?;
    let prices = node
        .typed_group::<Id, Price>("prices")
        .schema_version(2) // Raise it if `cents` ever means something else.
        .ttl_of(|_, price| Some(Duration::from_secs(price.valid_seconds.max(1).into())))
        .load_many_with(database.clone(), database::load)
        .write_through_with(database, database::save)
        .open()?;
    node.ready().await?;

    let app = Router::new()
        .route("/{shop}", routing::get(list))
        .route("/{shop}/{item}", routing::get(show))
        .route("/{shop}/{item}/cached", routing::get(show_cached))
        .route("/{shop}/{item}/raise/{by}", routing::post(raise))
        .with_state(prices)
        .route("/metrics", routing::get(async |State(node): State<Node>| node.metrics_text()))
        .with_state(node.clone());
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    println!("http://{}/7/42", listener.local_addr()?);
    println!("SEED={}", node.gossip_address().ok_or("the node does not gossip")?);
    // systemd and Kubernetes stop a service with SIGTERM. Without a shutdown, its entries are not handed over.
    tokio::select! {
        served = axum::serve(listener, app) => served?,
        interrupted = tokio::signal::ctrl_c() => interrupted?,
        _ = terminate.recv() => {}
    }
    node.shutdown().await;
    Ok(())
}
