//! [`KeyTracker`]: a connection over which one server reports changed keys.

use std::{sync::Arc, time::Duration};

use larder_core::{
    Key, LoadError,
    changes::{Changed, SILENCE_MAX},
};
use redis::{
    AsyncConnectionConfig, Client, ConnectionInfo, ErrorKind, InfoDict, ProtocolVersion, PushInfo, PushKind,
    RedisError, Value, aio::MultiplexedConnection,
};
use tokio::{task::JoinSet, time::sleep};

use super::inbox::Inbox;
use crate::{
    redis::{connect_error_message, is_server_reply},
    renewal::feed::FeedPlace,
    root_cause,
};

/// How often to ping the server, since a dead connection looks the same as having no changes. Below Redis's minimum
/// idle `timeout` of 1 s.
const PING_INTERVAL: Duration = Duration::from_millis(800);

/// The connect and response timeout. It is as long as possible, because a timeout invalidates the whole group.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

const _: () = assert!(PING_INTERVAL.as_millis() + RESPONSE_TIMEOUT.as_millis() <= SILENCE_MAX.as_millis());

/// The advice for old servers and for proxies.
const UNSUPPORTED: &str = "listen needs Redis 6 or later with client tracking, and no proxy in front of it";

/// Tracks key changes on one Redis server. Dropping it closes the connection.
pub(super) struct KeyTracker {
    pub(super) server: ConnectionInfo,
    pub(super) connection: MultiplexedConnection,
    _pings: JoinSet<()>,
}

impl KeyTracker {
    /// Starts tracking keys with `prefix`. After this returns, `inbox` receives either every change or an error.
    pub(super) async fn start(
        server: &ConnectionInfo,
        prefix: &Arc<str>,
        inbox: &Arc<Inbox>,
    ) -> Result<Self, LoadError> {
        let (address, stripped, receiver) = (server.addr().to_string(), prefix.clone(), inbox.clone());
        let config = AsyncConnectionConfig::new().set_push_sender(move |push: PushInfo| {
            match push.kind {
                PushKind::Invalidate => deliver(&push.data, &stripped, &receiver),
                PushKind::Disconnection => receiver.fail(format!("the Redis origin {address} closed the connection")),
                _ => {}
            }
            Ok::<(), !>(())
        });
        let mut connection = connect(server, config).await?;
        let mut command = redis::cmd("CLIENT");
        command.arg(&["TRACKING", "ON", "BCAST", "PREFIX", prefix]);
        command.exec_async(&mut connection).await.map_err(|error| match error.code() {
            Some("ERR") => format!("the Redis origin rejected CLIENT TRACKING: {UNSUPPORTED}"),
            _ => command_error("client|tracking", &error),
        })?;
        let mut pings = JoinSet::new();
        pings.spawn(ping(connection.clone(), server.addr().to_string(), inbox.clone()));
        Ok(Self { server: server.clone(), connection, _pings: pings })
    }

    /// Asks the server at `address` for its IDs. A primary shares that of replication with its replicas, but changes it
    /// when they come and go.
    pub(super) async fn place(&self, address: String) -> Result<FeedPlace, LoadError> {
        let info = match redis::cmd("INFO").query_async::<InfoDict>(&mut self.connection.clone()).await {
            Ok(info) => Some(info),
            Err(error) if matches!(error.code(), Some("NOPERM" | "ERR")) => None,
            Err(error) => return Err(connect_error_message(&error).into()),
        };
        let server_ids = ["run_id", "master_replid"].into_iter().filter_map(|name| info.as_ref()?.get(name)).collect();
        Ok(FeedPlace { address, server_ids })
    }
}

/// Connects with RESP3, which sends invalidations and replies on the same connection. A ping reply therefore proves
/// that no invalidation was lost.
pub(super) async fn connect(
    server: &ConnectionInfo,
    config: AsyncConnectionConfig,
) -> Result<MultiplexedConnection, String> {
    let settings = server.redis_settings().clone().set_protocol(ProtocolVersion::RESP3);
    let client =
        Client::open(server.clone().set_redis_settings(settings)).map_err(|error| connect_error_message(&error))?;
    let config = config.set_connection_timeout(Some(RESPONSE_TIMEOUT)).set_response_timeout(Some(RESPONSE_TIMEOUT));
    client.get_multiplexed_async_connection_with_config(&config).await.map_err(|error| {
        // Omit the server's message, because the error for an unknown HELLO command echoes the password.
        if error.kind() == ErrorKind::RESP3NotSupported || matches!(error.code(), Some("ERR" | "NOPROTO")) {
            return format!("the Redis origin rejected HELLO 3: it may have too many clients, and {UNSUPPORTED}");
        }
        connect_error_message(&error)
    })
}

/// Returns the error message for a failed command. `command` is its name in ACL rules.
pub(super) fn command_error(command: &str, error: &RedisError) -> String {
    match error.code() {
        Some("NOPERM") => format!("the Redis origin's user lacks a permission that listen needs: grant it +{command}"),
        _ => connect_error_message(error),
    }
}

fn deliver(report: &[Value], prefix: &str, inbox: &Inbox) {
    // After a flush the server sends a null instead of the names.
    let [Value::Array(names)] = report else { return inbox.push(Changed::Everything) };
    for name in names {
        let Value::BulkString(name) = name else { return inbox.push(Changed::Everything) };
        // A name that is not a valid key can't have been cached.
        if let Some(Ok(key)) = name.strip_prefix(prefix.as_bytes()).map(Key::copy_from) {
            inbox.push(Changed::Key(key));
        }
    }
}

/// Fails the inbox when the server stops responding. An error reply such as `BUSY` counts as a response.
async fn ping(mut connection: MultiplexedConnection, address: String, inbox: Arc<Inbox>) {
    loop {
        sleep(PING_INTERVAL).await;
        if let Err(error) = redis::cmd("PING").exec_async(&mut connection).await
            && !is_server_reply(&error)
        {
            return inbox.fail(format!("the Redis origin {address} does not answer any more ({})", root_cause(&error)));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn fuzz_invalidations() {
        let corpus = ["*2\r\n$3\r\np:a\r\n$3\r\nq:b\r\n", "_\r\n"];
        let expected = [Changed::Key(Key::new("a").unwrap()), Changed::Everything];
        for case in larder_core::testing::fuzz::cases(&corpus, 2_000) {
            let inbox = Inbox::default();
            deliver(redis::parse_redis_value(&case.bytes).ok().as_slice(), "p:", &inbox);
            let changes: Vec<_> = std::iter::from_fn(|| inbox.next().now_or_never()?.ok()).collect();
            assert!(changes == expected[case.entry..=case.entry] || !case.is_intact, "{changes:?}");
        }
    }
}
