//! `larder get`: prints a key's value, unmodified unless stdout is a terminal.

use std::io::{self, IsTerminal};

use bytes::Bytes;
use http::Method;
use http_body_util::{BodyExt, Limited};

use super::{
    Failure, VALUE_LEN_MAX,
    attempt::{CommandAttempt, key_name},
    client::{RESPONSE_TIMEOUT, key_path, send_request},
    print, run_single_threaded,
};
use crate::cli::options::KeyArgs;

/// Streams the value to stdout. A terminal gets it with control characters escaped, and with a newline.
///
/// # Errors
///
/// Fails if the key or group does not exist or the node is unreachable.
pub(crate) fn run(args: &KeyArgs) -> Result<(), Failure> {
    let node = args.node.url()?;
    run_single_threaded(async {
        let path = key_path(&args.group, &args.key);
        let request = send_request(&node, Method::GET, &path, Bytes::new());
        let attempt = CommandAttempt::read(key_name(&args.group, &args.key));
        let response = attempt.run_in_group(&node, &args.group, request).await?;
        let mut body = Limited::new(response.into_body(), VALUE_LEN_MAX as usize);
        let (is_terminal, mut pending) = (io::stdout().is_terminal(), Vec::new());
        while let Some(frame) = tokio::time::timeout(RESPONSE_TIMEOUT, body.frame())
            .await
            .map_err(|_| Failure::failed("timed out reading the value: the output is incomplete"))?
        {
            let frame = frame.map_err(|error| {
                Failure::failed(format!("the transfer was interrupted, so the output is incomplete: {error}"))
            })?;
            match frame.data_ref() {
                Some(bytes) if is_terminal => {
                    // A frame may end within a character, whose halves would be escaped as invalid.
                    pending.extend_from_slice(bytes);
                    let unfinished = pending.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
                    print(pending.drain(..pending.len() - unfinished).as_slice())?;
                }
                Some(bytes) => print(bytes)?,
                None => {}
            }
        }
        pending.extend(is_terminal.then_some(b'\n'));
        print(&pending)
    })
}
