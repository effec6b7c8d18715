//! `larder takeover`: forces a node to continue without members that will not return.

use bytes::Bytes;
use http::Method;

use super::{Failure, attempt::CommandAttempt, client::NodeClient, print, run_single_threaded};
use crate::cli::options::AdminArgs;

/// Requests the takeover and prints the node's summary of which writes may be lost.
///
/// # Errors
///
/// Fails if the request to the node fails.
pub(crate) fn run(admin: &AdminArgs) -> Result<(), Failure> {
    let client = NodeClient::for_admin(admin.url()?);
    let response = run_single_threaded(client.request_json(Method::POST, "/v1/takeover", Bytes::new()))
        .map_err(|failure| CommandAttempt::change("the takeover", "made").explain(failure))?;
    print(format!("{}\n", response["told"].as_str().unwrap_or_default()).as_bytes())
}
