//! `larder owner`: shows which node owns a key.

use clap::Args;
use serde::Deserialize;

use super::{
    Failure,
    attempt::{CommandAttempt, key_name},
    client::{get_json, owner_path},
    print, run_single_threaded,
};
use crate::cli::options::KeyArgs;

#[derive(Args)]
pub(crate) struct OwnerArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// Prints the node's JSON response.
    #[arg(long)]
    json: bool,
}

/// The response to `GET /v1/cluster/owner/{group}/{key}`.
#[derive(Deserialize)]
struct OwnerResponse {
    /// None on golang/groupcache's ring, which has no slots.
    slot: Option<u16>,
    /// `None` while no member is eligible to own keys.
    owner: Option<String>,
    /// `None` in a single-node cluster.
    stand_in: Option<String>,
}

/// Prints the key's owner, stand-in and slot.
///
/// # Errors
///
/// Fails if the group does not exist or the node is unreachable.
pub(crate) fn run(args: &OwnerArgs) -> Result<(), Failure> {
    let key = &args.key;
    let node = key.node.url()?;
    let path = owner_path(&key.group, &key.key);
    let attempt = CommandAttempt::read(format!("the owner of {}", key_name(&key.group, &key.key)));
    let response = run_single_threaded(attempt.run_in_group(&node, &key.group, get_json(&node, &path)))?;
    if args.json {
        return print(format!("{response}\n").as_bytes());
    }
    let placement: OwnerResponse = serde_json::from_value(response)
        .map_err(|error| Failure::failed(format!("can't parse the node's response: {error}")))?;
    let or_dash = |field: Option<String>| larder_core::Excerpt(field.as_deref().unwrap_or("-")).to_string();
    let slot = or_dash(placement.slot.map(|slot| slot.to_string()));
    let (owner, stand_in) = (or_dash(placement.owner), or_dash(placement.stand_in));
    print(format!("owner     {owner}\nstand-in  {stand_in}\nslot      {slot}\n").as_bytes())
}
