//! Clients, checks, origins and relays that the tests share.

pub(super) mod balancer;
pub(super) mod checker;
pub(super) mod concurrent_gets;
pub(super) mod gossip_relays;
pub(super) mod in_process;
pub(super) mod malformed_requests;
pub(super) mod raw_response;
pub(super) mod redis_client;
pub(super) mod sink;

/// Generates a module with one test from each listed function, which takes a started server as its argument.
macro_rules! tests_with_server {
    ($module:ident $server:ident $role:ident $reason:literal $($test:ident)+) => {
        mod $module {
            use super::{$server, $role};

            $(
                #[tokio::test]
                #[ignore = $reason]
                async fn $test() {
                    super::$test(<$server as $role>::start()).await;
                }
            )+
        }
    };
}
pub(crate) use tests_with_server;
