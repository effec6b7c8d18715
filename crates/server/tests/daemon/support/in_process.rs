//! Builds a daemon in the test's own process.

use std::future::pending;

use larder_server::{
    assemble::{Daemon, Listeners, build_daemon},
    config::Settings,
};

/// Builds a daemon of a new cluster from the configuration `text`, and binds its ports.
pub(crate) async fn daemon_from(text: &str) -> Daemon {
    let config = Settings::parse(text, &[]).unwrap();
    let listeners = Listeners::open(&config).await.unwrap();
    Box::pin(build_daemon(&config, listeners, true, |loader| loader, pending())).await.unwrap().unwrap()
}
