//! The counters of the Redis port. `larder-redis` collects them and `larder` exports them as metrics. Neither crate
//! depends on the other, so their shared type is defined here. Users know it as `larder_redis::RedisStats`.

use std::time::Duration;

use larder_core::stats::HistogramSnapshot;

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
    /// The commands of cluster clients that were answered with `MOVED`. They are not among the errors.
    pub redirects: u64,
    /// The bytes of requests, transactions and unread replies, beyond the first 64 KiB of each connection.
    pub buffered_bytes: u64,
    /// How often each command or script that Larder lacks was refused. A script is named by the start of its digest.
    pub unsupported: Vec<(String, u64)>,
    /// Those of the names that were refused within the last five minutes.
    pub recently_unsupported: Vec<String>,
    /// The transactions that ran key by key, so that other clients could see a part of them.
    pub split_transactions: u64,
    /// The first commands of the latest of those, unless that was more than five minutes ago.
    pub recently_split: Option<String>,
    /// The connections that have a subscription.
    pub subscribers: u64,
    /// The messages that this node's clients have published.
    pub messages_published: u64,
    /// The subscribers that were disconnected because they had too many unread messages.
    pub subscribers_too_slow: u64,
    /// The subscribers that were disconnected because a node or a link has failed, and may have lost a message.
    pub subscribers_cut_off: u64,
    /// The attempts to log in with a wrong password.
    pub wrong_passwords: u64,
    /// How long commands have waited for their replies. Those of a pipeline all wait for the slowest.
    pub durations: HistogramSnapshot,
    /// The latest commands that were slow, the newest first.
    pub slow_commands: Vec<SlowCommand>,
}

/// An entry of `SLOWLOG`. It has no values, which may be secret.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SlowCommand {
    /// Rises by one with each entry.
    pub id: u64,
    /// When the command ended, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// How long it took.
    pub duration: Duration,
    /// The command's name. That of a script is followed by a space and its digest.
    pub name: String,
    /// The start of its first key or its pattern. It is client data, so escape it before showing it.
    pub key: Option<Vec<u8>>,
    /// How many other commands have run together with it.
    pub other_commands: usize,
    /// The client's address.
    pub client_address: String,
    /// The name that the client has given itself.
    pub client_name: String,
}
