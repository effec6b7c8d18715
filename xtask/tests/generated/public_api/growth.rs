//! Tests which API changes the compatibility check accepts, by running the real rustdoc on a small crate.

use std::{fs, path::Path, process::Command};

use super::{
    check_changes, check_is_recorded,
    rustdoc::{self, Api, CrateDoc},
};

const BEFORE: &str = "
    pub struct Shown;
    impl Shown { #[doc(hidden)] pub fn old_hook(self) {} }
    pub trait Port { /* port */ }
    pub mod parts { pub struct Part; impl Part { pub fn old() {} } }
    #[doc(hidden)] pub mod tools { pub struct Tool; /* tools */ }
    #[doc(hidden)] pub mod internal { pub struct Secret; /* internal */ }
    /* root */";

/// Changes that need no update, as the text to replace and its replacement.
const FREE: &[(&str, &str)] = &[
    ("/* internal */", "pub fn new() {}"),
    ("/* internal */", "pub use crate::parts::Part as P;"),
    ("pub mod parts", "#[doc(hidden)] pub mod parts"),
    ("pub fn old()", "#[doc(hidden)] pub fn old()"),
];

/// Changes that fail the check until an update records them.
const RECORDED: &[(&str, &str)] = &[
    ("/* root */", "pub fn new() {}"),
    ("/* root */", "mod private { pub fn new() {} } pub use private::*;"),
    ("/* root */", "pub use tools::Tool as Offered; impl Offered { pub fn new() {} }"),
    ("/* tools */", "impl Default for Tool { fn default() -> Self { Self } }"),
    ("pub fn old_hook", "pub const fn old_hook"),
    ("pub struct Shown;", "pub struct Renamed; #[doc(hidden)] pub use Renamed as Shown;"),
];

/// Changes that an update refuses, each with a line of its message.
const REFUSED: &[(&str, &str, &str)] = &[
    ("/* root */", "#[doc(hidden)] pub fn new() {}", "a::new"),
    ("/* root */", "#[doc(hidden)] pub use Shown as Second;", "a::Second"),
    ("/* root */", "#[doc(hidden)] pub use internal::Secret;", "a::Secret"),
    ("/* root */", "#[doc(hidden)] impl Shown { pub fn new() {} }", "a::Shown: fn Self::new()"),
    ("/* port */", "#[doc(hidden)] fn new() {}", "a::Port: fn Self::new()"),
    ("/* port */", "fn new(_: internal::Secret) {}", "a::Port: fn Self::new(a::internal::Secret)"),
    ("/* tools */", "pub const NEW: u8 = 0;", "a::tools::NEW"),
    ("/* tools */", "impl Tool { pub fn new() {} }", "a::tools::Tool: fn Self::new()"),
];

fn api_of(source: &str) -> Result<Api, String> {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("a.rs"), source).unwrap();
    let output = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("api/rustdoc"))
        .args("a.rs -o . --edition 2024 -Z unstable-options --output-format json --document-hidden-items".split(' '))
        .current_dir(&directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(rustdoc::list(&[CrateDoc::read(&directory.path().join("a.json"))?]))
}

#[test]
#[ignore = "run by `cargo xtask api`, with rustdoc's JSON"]
fn only_visible_additions_enter_the_baseline_and_only_by_an_update() {
    let baseline = match api_of(BEFORE) {
        Ok(api) => api.all.render("a"),
        Err(reason) => return println!("warning: the check of the public API was not tested: {reason}."),
    };
    let changed = |old, new| api_of(&BEFORE.replace(old, new)).unwrap();
    for (changes, needs_update) in [(FREE, false), (RECORDED, true)] {
        for &(old, new) in changes {
            let api = changed(old, new);
            assert_eq!(check_changes(&baseline, &api), Ok(()), "{new}");
            assert_eq!(check_is_recorded(&baseline, &api, "a").is_err(), needs_update, "{new}");
        }
    }
    for &(old, new, line) in REFUSED {
        let message = check_changes(&baseline, &changed(old, new)).expect_err(new);
        assert!(message.lines().any(|found| found == line) && message.contains("module `internal`"), "{message}");
    }
    let message = check_changes(&baseline, &changed("pub struct Tool;", "")).unwrap_err();
    assert!(message.contains("removed or changed:\na::tools::Tool\n"), "{message}");
}
