//! `larder get`: prints a key's value unmodified.

use std::io::{self, IsTerminal};

use bytes::Bytes;
use http::Method;
use http_body_util::BodyExt;

use super::{
    Failure,
    attempt::{Attempt, key_name},
    client::{RESPONSE_TIMEOUT, key_path, send_request},
    print, run_single_threaded,
};
use crate::cli::KeyArgs;

/// Streams the value to stdout, and appends a newline if stdout is a terminal.
///
/// # Errors
///
/// Fails if the key or group does not exist or the node is unreachable.
pub fn run(args: &KeyArgs) -> Result<(), Failure> {
    run_single_threaded(async {
        let path = key_path(&args.group, &args.key);
        let request = send_request(&args.node.url, Method::GET, &path, Bytes::new());
        let attempt = Attempt::read(key_name(&args.group, &args.key));
        let response = attempt.run_in_group(&args.node.url, &args.group, request).await?;
        let mut body = response.into_body();
        while let Some(frame) = tokio::time::timeout(RESPONSE_TIMEOUT, body.frame())
            .await
            .map_err(|_| Failure::failed("timed out reading the value: the output is incomplete"))?
        {
            let frame = frame.map_err(|error| {
                Failure::failed(format!("the transfer was interrupted, so the output is incomplete: {error}"))
            })?;
            if let Some(bytes) = frame.data_ref() {
                print(bytes)?;
            }
        }
        if io::stdout().is_terminal() { print(b"\n") } else { Ok(()) }
    })
}
