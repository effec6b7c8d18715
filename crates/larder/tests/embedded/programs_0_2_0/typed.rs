//! Caches values of a custom type, and serves a stale value while the source is down.
//!
//! `cargo run -p larder --example typed`

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use larder::{Node, untyped::Outcome};

#[derive(serde::Serialize, serde::Deserialize, Debug)]
struct Rate {
    currency: String,
    per_euro: f64,
}

static DOWN: AtomicBool = AtomicBool::new(false);

async fn rate(currency: String) -> Result<Option<Rate>, String> {
    if DOWN.load(Ordering::Relaxed) {
        return Err("the exchange does not answer".into());
    }
    Ok((currency != "ABC").then_some(Rate { currency, per_euro: 1.08 }))
}

#[tokio::main]
pub(super) async fn main() -> Result<(), larder::Error> {
    let node = Node::builder().start().await?;
    let rates = node
        .typed_group::<String, Rate>("rates")
        .load(rate)
        .ttl(Duration::from_millis(50))
        .stale_if_error(Duration::from_secs(3600))
        .open()?;

    println!("USD: {:?}", rates.get("USD").await?);
    println!("ABC: {:?}", rates.get("ABC").await?);

    DOWN.store(true, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_millis(100)).await;
    let answer = rates.group().lookup("USD", Duration::from_secs(1)).await?;
    if let Outcome::Stale { by } = answer.outcome {
        println!("the exchange is down; USD as of {by:?} past its ttl: {:?}", rates.get("USD").await?);
    }
    match rates.get("CHF").await {
        Err(error) if error.is_origin() => println!("CHF was never asked before: {error}"),
        other => println!("CHF: {other:?}"),
    }
    Ok(())
}
