//! `larder rm`: removes a key from every node.

use bytes::Bytes;
use http::Method;

use super::{
    Failure,
    attempt::{CommandAttempt, hint_at_mistaken_key, key_name},
    client::{key_path, send_request},
    run_single_threaded,
};
use crate::cli::options::KeyArgs;

/// Removes the key. Succeeds even if it does not exist.
///
/// # Errors
///
/// Fails if the node rejects the request or is unreachable.
pub(crate) fn run(args: &KeyArgs) -> Result<(), Failure> {
    let node = args.node.url()?;
    let path = key_path(&args.group, &args.key);
    let request = send_request(&node, Method::DELETE, &path, Bytes::new());
    let attempt = CommandAttempt::change(key_name(&args.group, &args.key), "removed");
    run_single_threaded(attempt.run_in_group(&node, &args.group, request))?;
    hint_at_mistaken_key(&args.group, std::slice::from_ref(&args.key));
    Ok(())
}
