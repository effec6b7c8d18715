//! Test support: fakes, and a contract test suite for each trait that every implementation must pass.
//!
//! Available only with the `testing` feature.

#![expect(clippy::expect_used, reason = "test helpers panic to fail the test")]

pub mod clock;
pub mod fake_locks;
#[doc(hidden)]
pub mod fake_peer;
#[doc(hidden)]
pub mod fake_records;
pub mod fake_store;
#[doc(hidden)]
pub mod fuzz;
pub mod loader;
pub mod lock;
pub mod membership;
#[doc(hidden)]
pub mod node;
pub mod origin;
#[doc(hidden)]
pub mod peer;
pub mod registry;
mod slot_samples;
#[doc(hidden)]
pub mod slots;
pub mod store;
pub mod table;

/// Defines one test for each listed function of the module `$suite`. Each test gets a new `$fixture`.
#[doc(hidden)]
#[macro_export]
macro_rules! contract_tests {
    ($suite:path, $test:meta, $fixture:expr, $($(#[$attribute:meta])? $behaviour:ident)*) => {$(
        #[$test]
        $(#[$attribute])?
        async fn $behaviour() {
            use $suite as suite;
            suite::$behaviour(&$fixture).await;
        }
    )*};
}
