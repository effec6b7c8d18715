//! `larder ready`, `larder reload` and `larder drain`: what a service manager or a deploy script asks of a node.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use http::{Method, StatusCode};
use tokio::time::{sleep, timeout};

use super::{Credentials, Failure, attempt::CommandAttempt, client::NodeClient, print, run_single_threaded};
use crate::cli::{
    options::{AdminAddressArgs, AdminArgs, CaArgs},
    parsers::duration,
};

const READY_PATH: &str = "/readyz";

/// How often `larder drain` checks whether the node has left.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many checks in a row must fail. One may be just a broken connection.
const FAILURES_UNTIL_GONE: u32 = 3;

#[derive(Args)]
pub(crate) struct ReadyArgs {
    #[command(flatten)]
    address: AdminAddressArgs,
    #[command(flatten)]
    ca: CaArgs,
}

#[derive(Args)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// How long to wait. With 0s, only starts the drain.
    #[arg(long, value_name = "TIME", default_value = "6m", value_parser = duration)]
    wait: Duration,
}

/// Succeeds if the node is ready, and otherwise fails with the node's reason.
pub(crate) fn ready(args: &ReadyArgs) -> Result<(), Failure> {
    let node = args.address.url.with_credentials(Credentials { token: None, ca: args.ca.path()? })?;
    match run_single_threaded(NodeClient::for_admin(node).request(Method::GET, READY_PATH, Bytes::new())) {
        Ok(_) => print(b"ready\n"),
        Err(Failure { refusal: Some((StatusCode::SERVICE_UNAVAILABLE, _)), message, .. }) => {
            Err(Failure::failed(format!("not ready: {message}")))
        }
        Err(failure) => Err(failure),
    }
}

/// Makes the node read its configuration again, and prints the keys that differ.
pub(crate) fn reload(admin: &AdminArgs) -> Result<(), Failure> {
    let client = NodeClient::for_admin(admin.url()?);
    let reloaded = run_single_threaded(client.request_json(Method::POST, "/v1/reload", Bytes::new()))
        .map_err(|failure| CommandAttempt::change("the configuration", "reloaded").explain(failure))?;
    let mut text = String::new();
    for (field, label) in [("changed", "changed"), ("needs_restart", "needs a restart")] {
        let keys = reloaded[field].as_array().into_iter().flatten().filter_map(|key| key.as_str());
        text.extend(keys.map(|key| format!("{label}: {key}\n")));
    }
    print(if text.is_empty() { "nothing changed\n" } else { &text }.as_bytes())
}

/// Starts a drain, and waits for the node to leave.
pub(crate) fn drain(DrainArgs { admin, wait }: &DrainArgs) -> Result<(), Failure> {
    let client = NodeClient::for_admin(admin.url()?);
    run_single_threaded(async {
        let started = client.request(Method::POST, "/v1/drain", Bytes::new()).await;
        started.map_err(|failure| CommandAttempt::change("the drain", "started").explain(failure))?;
        if wait.is_zero() {
            return print(b"draining\n");
        }
        timeout(*wait, wait_until_gone(&client)).await.map_err(|_| {
            let wait = humantime::format_duration(*wait);
            Failure::failed(format!("the node is still draining after {wait}: see its log, or wait longer with --wait"))
        })?;
        print(b"drained\n")
    })
}

/// A draining node is never ready and closes its admin listener last. A node that is ready there is its successor.
async fn wait_until_gone(client: &NodeClient) {
    let mut failures = 0;
    while failures < FAILURES_UNTIL_GONE {
        sleep(POLL_INTERVAL).await;
        match client.send(Method::GET, READY_PATH, Bytes::new()).await {
            Ok(response) if response.status().is_success() => return,
            Ok(_) => failures = 0,
            Err(_) => failures += 1,
        }
    }
}
