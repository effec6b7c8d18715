//! `larder takeover`: has a node go on without members that don't come back.

use bytes::Bytes;
use http::Method;

use super::{Failure, attempt::Attempt, client::NodeClient, print, run_single_threaded};
use crate::cli::TakeoverArgs;

/// Prints in one sentence what is given up.
///
/// # Errors
///
/// If the node can't be asked.
pub fn run(args: &TakeoverArgs) -> Result<(), Failure> {
    let client = NodeClient::for_admin(args.admin.url.clone());
    let response = run_single_threaded(client.request_json(Method::POST, "/v1/takeover", Bytes::new()))
        .map_err(|failure| Attempt::change("the takeover", "made").explain(failure))?;
    print(format!("{}\n", response["told"].as_str().unwrap_or_default()).as_bytes())
}
