//! `larder owner`: a key's place in the cluster.

use serde::Deserialize;

use super::{
    Failure,
    attempt::{Attempt, key_name},
    client::{get_json, owner_path},
    print, run_single_threaded,
};
use crate::cli::OwnerArgs;

/// A key's place, as the node tells it.
#[derive(Deserialize)]
struct OwnerResponse {
    /// None on golang/groupcache's ring, which has no slots.
    slot: Option<u16>,
    /// None while no member takes keys.
    owner: Option<String>,
    /// None where a node is alone.
    stand_in: Option<String>,
}

/// Prints the key's slot, its owner, and who answers while the owner can't be reached.
///
/// # Errors
///
/// If there is no such group, or the node can't be asked.
pub fn run(args: &OwnerArgs) -> Result<(), Failure> {
    let key = &args.key;
    let path = owner_path(&key.group, &key.key);
    let attempt = Attempt::read(format!("the owner of {}", key_name(&key.group, &key.key)));
    let response =
        run_single_threaded(attempt.run_in_group(&key.node.url, &key.group, get_json(&key.node.url, &path)))?;
    if args.json {
        return print(format!("{response}\n").as_bytes());
    }
    let placement: OwnerResponse = serde_json::from_value(response)
        .map_err(|error| Failure::failed(format!("the node's answer can't be understood: {error}")))?;
    let or_dash = |field: Option<String>| field.unwrap_or_else(|| "-".to_owned());
    let slot = or_dash(placement.slot.map(|slot| slot.to_string()));
    let (owner, stand_in) = (or_dash(placement.owner), or_dash(placement.stand_in));
    print(format!("owner     {owner}\nstand-in  {stand_in}\nslot      {slot}\n").as_bytes())
}
