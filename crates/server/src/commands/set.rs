//! `larder set`: stores a value.

use std::{
    io::{self, Read},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderName, Method};

use super::{
    Exit, Failure,
    attempt::{Attempt, fetch_setting, key_name},
    client::{NodeClient, key_path},
    run_single_threaded,
};
use crate::cli::{KeyArgs, SetArgs};

/// The maximum size of a value read from stdin. No group accepts larger values.
const VALUE_BYTES_MAX: u64 = 1 << 30;

/// The largest body that a node still reads completely after rejecting the request. With a larger body, the connection
/// may close before the error response arrives.
const DRAINED_BYTES_MAX: u64 = 64 << 10;

/// Sets the value from the command line or from stdin.
///
/// # Errors
///
/// Fails if stdin cannot be read, or the node rejects the value or is unreachable.
pub fn run(args: SetArgs) -> Result<(), Failure> {
    run_with_ttl(args, None)
}

/// Like [`run`], but the value stays cached for `ttl`, if given, instead of the group's ttl.
///
/// # Errors
///
/// As for [`run`].
pub fn run_with_ttl(args: SetArgs, ttl: Option<Duration>) -> Result<(), Failure> {
    let value = match args.value {
        Some(value) if value != "-" => Bytes::from(value.into_encoded_bytes()),
        _ => from_stdin()?,
    };
    let key = args.key;
    let attempt = Attempt::change(key_name(&key.group, &key.key), "set");
    run_single_threaded(attempt.run_in_group(&key.node.url, &key.group, put(&key, value, ttl)))
}

async fn put(args: &KeyArgs, value: Bytes, ttl: Option<Duration>) -> Result<(), Failure> {
    let (node, group, len) = (&args.node.url, &args.group, value.len() as u64);
    let mut client = NodeClient::new(node.clone());
    if let Some(ttl) = ttl {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        client = client.with_header(HeaderName::from_static("larder-ttl-ms"), ttl_ms.into());
    }
    let Err(failure) = client.request(Method::PUT, &key_path(group, &args.key), value).await else { return Ok(()) };
    let may_be_too_long = match &failure.refusal {
        Some((_, problem)) => problem == "too-large",
        None => failure.exit == Exit::Unreachable && len > DRAINED_BYTES_MAX,
    };
    if may_be_too_long
        && let Some(len_max) = fetch_setting(node, group, "max_value_bytes").await.and_then(|max| max.as_u64())
        && len > len_max
    {
        let name = key_name(group, &args.key);
        return Err(Failure::failed(format!(
            "{name} was not set: the value has {len} bytes and the group takes {len_max}; shorten it, or raise groups.{group}.max_value"
        )));
    }
    Err(failure)
}

fn from_stdin() -> Result<Bytes, Failure> {
    let mut value = Vec::new();
    io::stdin()
        .lock()
        .take(VALUE_BYTES_MAX + 1)
        .read_to_end(&mut value)
        .map_err(|error| Failure::failed(format!("stdin can't be read: {error}")))?;
    if value.len() as u64 > VALUE_BYTES_MAX {
        return Err(Failure::failed(format!("the value is too long: the limit is {VALUE_BYTES_MAX} bytes")));
    }
    Ok(value.into())
}
