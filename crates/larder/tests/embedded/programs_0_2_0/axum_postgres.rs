//! An axum service that caches rows of `users (id bigint PRIMARY KEY, name text NOT NULL)`. To run several instances, give
//! each its own `NAME` and `GOSSIP` address, and list all those addresses in `SEED`, separated by commas.
//!
//! `DATABASE_URL=… cargo run -p larder --features axum,gossip --example axum_postgres`

use std::{env, time::Duration};

use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    routing::get,
};
use deadpool_postgres::{Manager, Pool, PoolError};
use larder::{GroupOf, Node};
use tokio::signal::unix::{SignalKind, signal};
use tokio_postgres::NoTls;

#[derive(serde::Serialize, serde::Deserialize)]
struct User {
    id: i64,
    name: String,
}

type App = State<(Pool, GroupOf<i64, User>)>;
type Reply<T> = Result<T, (StatusCode, String)>;

async fn find_user(database: Pool, id: i64) -> Result<Option<User>, PoolError> {
    let row = database.get().await?.query_opt("SELECT name FROM users WHERE id = $1", &[&id]).await?;
    Ok(row.map(|row| User { id, name: row.get(0) }))
}

async fn show(State((_, users)): App, Path(id): Path<i64>) -> Reply<Json<User>> {
    let user = users.get(id).await.map_err(unavailable)?;
    user.map(Json).ok_or((StatusCode::NOT_FOUND, format!("there is no user {id}")))
}

async fn rename(State((database, users)): App, Path(id): Path<i64>, name: String) -> Reply<StatusCode> {
    let upsert = "INSERT INTO users VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET name = $2";
    let connection = database.get().await.map_err(unavailable)?;
    let written = connection.execute(upsert, &[&id, &name]).await;
    // Even a write that failed may have committed. Once this returns, no instance serves the old name.
    users.invalidate(id).await.map_err(unavailable)?;
    written.map_err(unavailable)?;
    Ok(StatusCode::NO_CONTENT)
}

fn unavailable(error: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

#[tokio::main]
pub(super) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL, such as postgres://user@localhost/app")?;
    let database = Pool::builder(Manager::new(url.parse()?, NoTls)).build()?;

    let var = |name, default: &str| env::var(name).unwrap_or_else(|_| default.into());
    let builder = Node::builder().name(var("NAME", "a")).listen("127.0.0.1:0");
    let node = builder.gossip(var("GOSSIP", "127.0.0.1:0"), var("SEED", "").split_terminator(',')).start().await?;
    let users = node.typed_group("users").ttl(Duration::from_secs(300));
    let users = users.load_with(database.clone(), find_user).open()?;

    let app = Router::new().route("/users/{id}", get(show).put(rename)).with_state((database, users));
    node.ready().await?;
    // Adds /metrics, /healthz and /readyz. The cache's own API answers 401 until you give the builder a token.
    let app = app.merge(node.router());
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    println!("http://{}/users/1", listener.local_addr()?);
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
