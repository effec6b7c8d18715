//! Guards the promise that a configuration which follows the user docs of 0.2.0 keeps working.
//!
//! `configurations.txt` is a frozen copy of every `toml` block in that version's README and manual, and of the
//! configurations under its `deploy/`. Each follows a line `==== PATH` that names its source.
//!
//! If the test fails, fix the daemon. A deliberate break amends the copy by its upgrade step in `CHANGELOG.md`, and by
//! nothing else. The copy does not follow today's manual. These are the amendments:
//!
//! - The cluster in `production.md`, which gossips beyond loopback, has a `name`.
//! - `deploy/larder.toml`, which writes behind, has the absolute path of its `data_dir`.

use super::check_example;

const CONFIGURATIONS: &str = include_str!("configurations.txt");

#[test]
fn configurations_of_0_2_0_pass_larder_check() {
    let sections = Vec::from_iter(CONFIGURATIONS.split("==== ").skip(1));
    assert_eq!(sections.len(), 40, "a configuration was added or removed");
    for section in sections {
        let (source, configuration) = section.split_once('\n').unwrap();
        check_example(source, configuration);
    }
}
