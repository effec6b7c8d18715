//! `larder invalidate`: removes cached entries from every node without changing the origin.

use base64::{Engine, engine::general_purpose::STANDARD};
use http::Method;
use larder::internal::UNKNOWN_HOST_HEADER;
use serde_json::json;

use super::{
    Failure,
    attempt::{Attempt, hint_at_mistaken_key, key_name},
    client::send_request,
    print_error, run_single_threaded,
};
use crate::cli::InvalidateArgs;

/// Invalidates the selected entries. Succeeds even if none were cached.
///
/// # Errors
///
/// Fails if the node rejects the request or is unreachable.
pub fn run(args: &InvalidateArgs) -> Result<(), Failure> {
    run_with_pages(args, &[], &[])
}

/// Like [`run`], and also purges pages by their URLs and by prefixes of those.
pub(crate) fn run_with_pages(args: &InvalidateArgs, urls: &[String], prefixes: &[String]) -> Result<(), Failure> {
    let InvalidateArgs { group, keys, tags, all, node } = args;
    let subject = match (&keys[..], &tags[..]) {
        _ if *all => format!("the group {group}"),
        ([key], []) => key_name(group, key),
        ([], [tag]) => format!("the tag {tag:?} of {group}"),
        _ => format!("the selection from {group}"),
    };
    let keys: Vec<String> = keys.iter().map(|key| STANDARD.encode(key.as_bytes())).collect();
    let mut body = json!({ "keys_b64": keys, "tags": tags, "all": all });
    // An older node refuses these fields even if they are empty.
    for (field, names) in [("urls", urls), ("prefixes", prefixes)].into_iter().filter(|(_, names)| !names.is_empty()) {
        body[field] = names.into();
    }
    let path = format!("/v1/groups/{group}/invalidate");
    let request = send_request(&node.url, Method::POST, &path, body.to_string().into());
    let response =
        run_single_threaded(Attempt::change(subject, "invalidated").run_in_group(&node.url, group, request))?;
    if let Some(host) = response.headers().get(UNKNOWN_HOST_HEADER) {
        print_error(&format!(
            "hint: this node has served no cached page of the host {host:?}: write it as clients send it, with any port"
        ));
    }
    hint_at_mistaken_key(group, &args.keys);
    if let Some(tag) = tags.iter().find(|tag| tag.contains([' ', ',', '*'])) {
        print_error(&format!("hint: the tag {tag:?} was taken literally: for several tags, repeat --tag"));
    }
    if let Some(url) = urls.iter().find(|url| url.contains('*') || url.ends_with('$')) {
        print_error(&format!("hint: the URL {url:?} was taken literally: for a directory, use --prefix"));
    }
    Ok(())
}
