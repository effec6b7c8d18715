//! Compares the libraries' public API with the baseline in `xtask/api`, one file for each crate.
//!
//! Everything in the baseline must still exist, under the same path and with the same signature. An update records
//! additions and renames, but never a removal: to accept one, delete its lines from the baseline first. Nor does it
//! record a new hidden item, which would be frozen although no user needs it.

mod growth;
mod listing;
mod rustdoc;

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use listing::Listing;
use rustdoc::{Api, CrateDoc};

const CRATES: [&str; 8] = [
    "larder",
    "larder_bench",
    "larder_cluster",
    "larder_core",
    "larder_origin",
    "larder_peer",
    "larder_redis",
    "larder_server",
];

/// Items that may change freely, by parent module: the feature `testing`, the messages between nodes, which only
/// Larder's own crates send and serve, and the hidden parts that only the daemon or the simulator uses. Add no
/// more: new items belong in `internal`.
const EXEMPT: &[(&str, &[&str])] = &[
    ("larder", &["lifecycle"]),
    (
        "larder::http_api",
        &[
            "ClientEof",
            "NodeApi",
            "PROBLEMS",
            "RequestBody",
            "SHORT_LEN_MAX",
            "UPLOAD_LEN_MAX",
            "describe_metrics",
            "encoding",
            "help_page",
            "json",
            "no_content",
            "refuse_other_sites",
            "route",
            "typography",
            "unread_body",
        ],
    ),
    ("larder_cluster", &["simulation"]),
    ("larder_core", &["simulation", "testing", "PeerClient", "PeerService", "Transport"]),
    ("larder_core::behind", &["FetchCursor", "RecordsCall", "RecordsOp", "RecordsReply", "SentRecord"]),
    (
        "larder_core::claim",
        &[
            "ClaimResponse",
            "ClaimWaiver",
            "Consent",
            "EditCall",
            "PastWrite",
            "PushedEntry",
            "ReleasedState",
            "ScanReply",
            "ScanRequest",
            "ControlCall",
            "ControlReply",
            "ControlMessage",
            "SlotsClaim",
        ],
    ),
    ("larder_core::group", &["TicketCall", "TicketOp"]),
    ("larder_core::lock", &["CarriedLock", "CarriedLocks", "Granted", "LockCall", "LockReply"]),
    ("larder_core::peer", &["PeerError", "PeerGet", "Requester", "SendDecision"]),
    ("larder_origin::storage", &["fake"]),
    ("larder_peer::grpc", &["proto", "simulation"]),
];

/// Returns whether `path` is in a crate's hidden module for the items that only our own crates need.
fn is_internal(path: &str) -> bool {
    path.split("::").nth(1) == Some("internal")
}

fn is_exempt(path: &str) -> bool {
    EXEMPT.iter().any(|(module, names)| {
        let name = path.strip_prefix(&format!("{module}::")).and_then(|rest| rest.split("::").next());
        name.is_some_and(|name| names.contains(&name))
    })
}

fn baseline_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("api/{name}.txt"))
}

/// Checks that `current` may replace `baseline`.
fn check_changes(baseline: &str, current: &Api) -> Result<(), String> {
    let baseline = Listing::parse(baseline);
    let missing = baseline.missing_from(&current.all);
    if !missing.is_empty() {
        return Err(format!(
            "These parts of the public API were removed or changed:\n{}\n\
             Keep a former name in the crate's compat.rs. If the change is harmless or intended, edit or delete these \
             lines in xtask/api and run `cargo xtask api --update`.",
            missing.join("\n")
        ));
    }
    let hidden = current.hidden.added_to(&baseline, &current.all);
    if !hidden.is_empty() {
        return Err(format!(
            "These new parts of the API are hidden or name an internal type, but would have to work forever:\n{}\n\
             If only Larder's own crates need one, export it only from the crate's hidden module `internal`, and write \
             a method there as a free function. If users need it, document it and don't hide it.",
            hidden.join("\n")
        ));
    }
    Ok(())
}

/// Checks that `baseline` lists all of a crate's API, so that no addition goes unreviewed.
fn check_is_recorded(baseline: &str, current: &Api, name: &str) -> Result<(), String> {
    if current.all.render(name) == baseline {
        return Ok(());
    }
    Err(format!(
        "The API of {name} differs from its baseline. If users need the additions, record them with \
         `cargo xtask api --update`. Otherwise move them to the crate's hidden module `internal`."
    ))
}

#[test]
#[ignore = "run by `cargo xtask api`, with rustdoc's JSON"]
fn public_api_is_compatible_with_the_baseline() {
    let is_update = env::var_os("UPDATE_API").is_some();
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("doc");
    let docs = CRATES.iter().map(|name| CrateDoc::read(&directory.join(format!("{name}.json"))));
    let current = match docs.collect::<Result<Vec<_>, _>>() {
        Ok(docs) => rustdoc::list(&docs),
        Err(reason) if is_update => panic!("The baseline was not updated: {reason}."),
        Err(reason) => return println!("warning: the public API was not checked: {reason}."),
    };
    let baselines = CRATES.map(|name| fs::read_to_string(baseline_path(name)).unwrap());

    check_changes(&baselines.concat(), &current).unwrap_or_else(|message| panic!("{message}"));
    for (name, baseline) in CRATES.into_iter().zip(baselines) {
        if is_update {
            fs::write(baseline_path(name), current.all.render(name)).unwrap();
        } else {
            check_is_recorded(&baseline, &current, name).unwrap_or_else(|message| panic!("{message}"));
        }
    }
}
