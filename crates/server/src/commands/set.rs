//! `larder set`: stores a value.

use std::{
    ffi::OsString,
    io::{self, Read},
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use http::{HeaderName, Method};

use super::{
    Exit, Failure, NodeUrl, VALUE_LEN_MAX,
    attempt::{CommandAttempt, fetch_setting, key_name},
    client::{NodeClient, get_json, key_path, owner_path},
    run_single_threaded,
};
use crate::cli::{options::KeyArgs, parsers::positive_duration};

/// How much of stdin is read before the node is asked for the group's limit. Most values need no such request.
const UNCHECKED_BYTES_MAX: u64 = 1 << 20;

/// The largest body that a node still reads completely after rejecting the request. With a larger body, the connection
/// may close before the error response arrives.
const DRAINED_BYTES_MAX: u64 = 64 << 10;

#[derive(Args)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// The value. Read from stdin if omitted or given as -.
    value: Option<OsString>,
    /// How long the value stays cached, such as 500ms or 10m. Defaults to the group's ttl.
    #[arg(long, value_name = "TIME", value_parser = positive_duration)]
    ttl: Option<Duration>,
}

/// Sets the value from the command line or from stdin.
///
/// # Errors
///
/// Fails if stdin cannot be read, or the node rejects the value or is unreachable.
pub(crate) fn run(args: SetArgs) -> Result<(), Failure> {
    let SetArgs { key, value, ttl } = args;
    let node = key.node.url()?;
    let set = async {
        let value = match value {
            Some(value) if value != "-" => value.into_encoded_bytes(),
            _ => from_stdin(&node, &key).await?,
        };
        put(&node, &key, value.into(), ttl).await
    };
    let attempt = CommandAttempt::change(key_name(&key.group, &key.key), "set");
    run_single_threaded(attempt.run_in_group(&node, &key.group, set))
}

async fn put(node: &NodeUrl, args: &KeyArgs, value: Bytes, ttl: Option<Duration>) -> Result<(), Failure> {
    let group = &args.group;
    let len = value.len() as u64;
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
        return Err(too_long(args, &len.to_string(), len_max));
    }
    Err(failure)
}

/// Reads stdin, but little more than the group accepts, because it may have no end.
async fn from_stdin(node: &NodeUrl, args: &KeyArgs) -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    let mut ends_within = |len_max: u64| {
        let read = io::stdin().take((len_max + 1).saturating_sub(value.len() as u64)).read_to_end(&mut value);
        read.map(|_| value.len() as u64 <= len_max)
            .map_err(|error| Failure::failed(format!("stdin can't be read: {error}")))
    };
    if !ends_within(UNCHECKED_BYTES_MAX)? {
        let len_max = value_len_max(node, args).await?;
        if !ends_within(len_max)? {
            return Err(too_long(args, &format!("at least {}", value.len()), len_max));
        }
    }
    Ok(value)
}

/// Asks the node for the group's limit. Fails as a put would if the node is unreachable or does not offer the group.
async fn value_len_max(node: &NodeUrl, KeyArgs { group, key, .. }: &KeyArgs) -> Result<u64, Failure> {
    let listed = fetch_setting(node, group, "max_value_bytes").await.and_then(|max| max.as_u64());
    // The list does not say why it lacks a group, but this request does. A proxy may refuse both and still pass puts.
    if listed.is_none()
        && let Err(failure) = get_json(node, &owner_path(group, key)).await
        && (failure.refusal.is_some() || failure.exit == Exit::Unreachable)
    {
        return Err(failure);
    }
    Ok(listed.map_or(VALUE_LEN_MAX, |listed| listed.min(VALUE_LEN_MAX)))
}

fn too_long(KeyArgs { group, key, .. }: &KeyArgs, len: &str, len_max: u64) -> Failure {
    let name = key_name(group, key);
    Failure::failed(format!(
        "{name} was not set: the value has {len} bytes and the group takes {len_max}; shorten it, or raise groups.{group}.max_value"
    ))
}
