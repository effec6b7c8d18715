//! An embedded cache: a hundred concurrent callers share one load from a slow source.
//!
//! `cargo run -p larder --example embed`

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use larder::{ByteSize, Node};
use tokio::{task::JoinSet, time::Instant};

static LOADS: AtomicU32 = AtomicU32::new(0);

async fn slow_source(id: u64) -> Result<Option<String>, std::io::Error> {
    LOADS.fetch_add(1, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_millis(200)).await;
    Ok(Some(format!("the profile of user {id}")))
}

#[tokio::main]
pub(super) async fn main() -> Result<(), larder::Error> {
    let node = Node::builder().start().await?;
    let users = node
        .typed_group::<u64, String>("users")
        .load(slow_source)
        .capacity(ByteSize::mib(16))
        .ttl(Duration::from_secs(60))
        .open()?;

    let start = Instant::now();
    let mut callers = JoinSet::new();
    for _ in 0..100 {
        let users = users.clone();
        callers.spawn(async move { users.get(42).await });
    }
    for value in callers.join_all().await {
        value?;
    }
    println!("100 callers: {} load, {:?}", LOADS.load(Ordering::Relaxed), start.elapsed());

    let start = Instant::now();
    let value = users.get(42).await?;
    println!("again: {value:?} after {:?}", start.elapsed());
    Ok(())
}
