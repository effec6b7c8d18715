//! Compares the API that rustdoc shows with the baseline in `xtask/api`, one file for each crate.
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

/// The crates that the user docs send programs to.
const CRATES: [&str; 6] = ["larder", "larder_cluster", "larder_core", "larder_origin", "larder_peer", "larder_redis"];

fn baseline_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("api/{name}.txt"))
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

    let missing = Listing::parse(&baselines.concat()).missing_from(&current);
    assert!(
        missing.is_empty(),
        "These parts of the public API were removed, hidden or changed:\n{}\n\
         If that is intended, give the upgrade step in CHANGELOG.md, delete these lines in xtask/api and run \
         `cargo xtask api --update`.",
        missing.join("\n")
    );
    for (name, baseline) in CRATES.into_iter().zip(baselines) {
        if is_update {
            fs::write(baseline_path(name), current.render(name)).unwrap();
            continue;
        }
        assert!(
            current.render(name) == baseline,
            "The API of {name} differs from its baseline. If users need the additions, record them with \
             `cargo xtask api --update`. Otherwise hide them."
        );
    }
}
