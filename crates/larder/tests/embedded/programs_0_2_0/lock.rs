//! Two nodes take turns at a job under a cluster-wide lock. Each holder has a higher fence than the one before, so a
//! database can reject a holder that was paused and has lost the lock.
//!
//! `cargo run -p larder --example lock`

use std::time::Duration;

use larder::Node;
use tokio::net::TcpListener;

async fn run_job(node: &Node) -> Result<(), larder::Error> {
    for _ in 0..2 {
        // The guard renews the lock. If this process dies, the lock expires after its ttl.
        let guard = node.lock("report").ttl(Duration::from_secs(10)).wait(Duration::from_secs(30)).acquire().await?;
        println!("{} begins with fence {}", node.core().name(), guard.fence());
        tokio::time::sleep(Duration::from_millis(50)).await;
        println!("{} ends", node.core().name());
        guard.release().await?;
    }
    Ok(())
}

#[tokio::main]
pub(super) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (a, b) = (TcpListener::bind("127.0.0.1:0").await?, TcpListener::bind("127.0.0.1:0").await?);
    let members = [format!("a={}", a.local_addr()?), format!("b={}", b.local_addr()?)];
    // No earlier run can hold a lock. Without `first_start`, the nodes would wait a minute to be sure of that.
    let start = |name, listener| Node::builder().name(name).listen_on(listener).members(&members).first_start().start();
    let (a, b) = tokio::try_join!(start("a", a), start("b", b))?;

    tokio::try_join!(run_job(&a), run_job(&b))?;
    Ok(())
}
