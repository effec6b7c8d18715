//! Tests of whole clusters in one process. CONTRIBUTING.md explains how to write one.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "test helpers fail the test by panicking")]

mod behind_rules;
mod coincidences;
mod copies;
mod default_ttl;
mod differing_lists;
mod draining;
mod edit_batches;
mod events;
mod example;
mod getting;
mod gossip;
mod insight;
mod lifetimes;
mod lock_crashes;
mod locks;
mod moving;
mod recovery;
mod replicated;
mod settings;
mod stopping;
mod strong;
mod support;
mod traces;
mod writing;

use support::*;
