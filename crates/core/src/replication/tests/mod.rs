//! The model checker of write-behind. The scenarios with whole nodes are in the harness's `behind_rules.rs`.

mod explore;
