//! The counters of the Redis port. `larder-redis` collects them and `larder` exports them as metrics. Neither crate
//! depends on the other, so their shared type is defined here. Users know it as `larder_redis::RedisStats`.

/// A snapshot of a Redis server's counters.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RedisStats {
    /// The connections that are open.
    pub connections: u64,
    /// The connections that were refused at `RedisConfig::connections_max`.
    pub connections_refused: u64,
    /// How often each command was received, by its name in lower case. Those never received are left out.
    pub commands: Vec<(&'static str, u64)>,
    /// The replies that were errors.
    pub errors: u64,
    /// The bytes of requests, transactions and unread replies, beyond the first 64 KiB of each connection.
    pub buffered_bytes: u64,
    /// How often each command or script that Larder lacks was refused. A script is named by the start of its digest.
    pub unsupported: Vec<(String, u64)>,
    /// Those of the names that were refused within the last five minutes.
    pub recently_unsupported: Vec<String>,
}
