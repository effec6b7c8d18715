//! `larder invalidate`: removes cached entries from every node without changing the origin.

use base64::{Engine, engine::general_purpose::STANDARD};
use clap::{ArgGroup, Args};
use http::Method;
use larder::internal::UNKNOWN_HOST_HEADER;
use larder_core::{Key, internal::Escaped};
use serde_json::json;

use super::{
    Failure,
    attempt::{CommandAttempt, hint_at_mistaken_key, key_name},
    client::send_request,
    print_error, run_single_threaded,
};
use crate::cli::{
    options::NodeArgs,
    parsers::{group, key_parser},
};

#[derive(Args)]
#[command(group(ArgGroup::new("what").args(["keys", "tags", "all", "urls", "prefixes"]).required(true).multiple(true)))]
// The generated usage line would put the keys before the group.
#[command(override_usage = "larder invalidate [OPTIONS] <GROUP> <KEY...|--tag <TAG>|--url <URL>|--prefix <URL>|--all>")]
pub(crate) struct InvalidateArgs {
    /// The group name.
    #[arg(value_parser = group)]
    group: String,
    /// The keys to invalidate: 1 to 1024 arbitrary bytes each.
    #[arg(value_name = "KEY", value_parser = key_parser())]
    keys: Vec<Key>,
    /// Invalidates all entries with this tag. May be repeated.
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Purges one of the proxy's pages, such as `https://example.com/about`. May be repeated.
    #[arg(long = "url", value_name = "URL")]
    urls: Vec<String>,
    /// Purges the proxy's pages below a URL that ends with a slash. Keys can't be selected by prefix. May
    /// be repeated.
    #[arg(long = "prefix", value_name = "URL")]
    prefixes: Vec<String>,
    /// Invalidates the whole group.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// Invalidates the selected entries. Succeeds even if none were cached.
///
/// # Errors
///
/// Fails if the node rejects the request or is unreachable.
pub(crate) fn run(args: &InvalidateArgs) -> Result<(), Failure> {
    let InvalidateArgs { group, keys, tags, urls, prefixes, all, node } = args;
    let node = node.url()?;
    let subject = match (&keys[..], &tags[..]) {
        _ if *all => format!("the group {group}"),
        ([key], []) => key_name(group, key),
        ([], [tag]) => format!("the tag \"{}\" of {group}", Escaped(tag.as_bytes())),
        _ => format!("the selection from {group}"),
    };
    let keys: Vec<String> = keys.iter().map(|key| STANDARD.encode(key.as_bytes())).collect();
    let body = json!({ "keys_b64": keys, "tags": tags, "urls": urls, "prefixes": prefixes, "all": all });
    let path = format!("/v1/groups/{group}/invalidate");
    let request = send_request(&node, Method::POST, &path, body.to_string().into());
    let response =
        run_single_threaded(CommandAttempt::change(subject, "invalidated").run_in_group(&node, group, request))?;
    if let Some(host) = response.headers().get(UNKNOWN_HOST_HEADER) {
        print_error(&format!(
            "hint: this node has served no cached page of the host {host:?}: write it as clients send it, with any port"
        ));
    }
    hint_at_mistaken_key(group, &args.keys);
    if let Some(tag) = tags.iter().find(|tag| tag.contains([' ', ',', '*'])) {
        let tag = Escaped(tag.as_bytes());
        print_error(&format!("hint: the tag \"{tag}\" was taken literally: for several tags, repeat --tag"));
    }
    if let Some(url) = urls.iter().find(|url| url.contains('*') || url.ends_with('$')) {
        let url = Escaped(url.as_bytes());
        print_error(&format!("hint: the URL \"{url}\" was taken literally: for a directory, use --prefix"));
    }
    Ok(())
}
