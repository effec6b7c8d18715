//! Compares the libraries' public API with the baseline in `xtask/api`, one file for each crate.
//!
//! Everything in the baseline must still exist, under the same path and with the same signature. An update records
//! additions and renames, but never a removal: to accept one, delete its lines from the baseline first.

mod listing;
mod rustdoc;

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use listing::Listing;
use rustdoc::CrateDoc;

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

/// The version of rustdoc's JSON that Rust 1.95 writes. Raise it together with xtask's `rust-version` and `public-api`.
const FORMAT_VERSION: u64 = 57;

/// Items that may change freely, by parent module: the feature `testing`, the messages between nodes, which only
/// Larder's own crates send and serve, and the hidden parts that only the daemon or the simulator uses.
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
            "SlotCall",
            "SlotReply",
            "SlotRequest",
            "SlotsClaim",
        ],
    ),
    ("larder_core::group", &["TicketCall", "TicketOp"]),
    ("larder_core::lock", &["CarriedLock", "CarriedLocks", "Granted", "LockCall", "LockReply"]),
    ("larder_core::peer", &["PeerError", "PeerGet", "Requester", "SendDecision"]),
    ("larder_origin::storage", &["fake"]),
    ("larder_peer::grpc", &["proto", "simulation"]),
];

fn is_exempt(path: &str) -> bool {
    // Each crate may have a hidden module for the items that only our own crates need.
    if path.split("::").nth(1) == Some("internal") {
        return true;
    }
    EXEMPT.iter().any(|(module, names)| {
        let name = path.strip_prefix(&format!("{module}::")).and_then(|rest| rest.split("::").next());
        name.is_some_and(|name| names.contains(&name))
    })
}

fn baseline_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("api/{name}.txt"))
}

#[test]
#[ignore = "run by `cargo xtask api`, with rustdoc's JSON"]
fn public_api_is_compatible_with_the_baseline() {
    let is_update = env::var_os("UPDATE_API").is_some();
    let mut docs = Vec::new();
    for name in CRATES {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("doc").join(format!("{name}.json"));
        let json: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let version = &json["format_version"];
        if *version != FORMAT_VERSION {
            let reason = format!("this rustdoc writes JSON format {version}, and the check reads {FORMAT_VERSION}");
            assert!(!is_update, "The baseline was not updated: {reason}.");
            println!("warning: the public API was not checked: {reason}.");
            return;
        }
        docs.push(CrateDoc::new(&path, json));
    }
    let current = rustdoc::list(&docs);
    let baselines = CRATES.map(|name| fs::read_to_string(baseline_path(name)).unwrap());

    let missing = Listing::parse(&baselines.concat()).missing_from(&current);
    assert!(
        missing.is_empty(),
        "These parts of the public API were removed or changed:\n{}\n\
         Keep a former name in the crate's compat.rs. If the change is harmless or intended, delete these lines from \
         xtask/api and run `cargo xtask api --update`.",
        missing.join("\n")
    );
    for (name, baseline) in CRATES.into_iter().zip(baselines) {
        let text = current.render(name);
        if is_update {
            fs::write(baseline_path(name), text).unwrap();
        } else {
            assert!(text == baseline, "The API of {name} changed compatibly: run `cargo xtask api --update`.");
        }
    }
}
