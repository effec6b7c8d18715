//! [`FeedConnection`]: a connection that also hears what the server says by itself.

use std::sync::Arc;

use futures_util::{FutureExt, future::poll_fn};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::sleep,
};
use tokio_postgres::{AsyncMessage, Client, Config, Error, Notification, Statement};

use super::tree::QueryTree;
use crate::{
    postgres::{servers::CLOSE_TIME_MAX, tls::PostgresTls},
    root_cause,
};

/// The maximum number of queued notifications. Beyond this, the server buffers them.
const QUEUED_NOTIFICATIONS_MAX: usize = 4_096;

/// A connection's notifications, and finally the reason why it closed.
pub(in crate::postgres) type NoticeInbox = mpsc::Receiver<Result<Notification, String>>;

pub(in crate::postgres) struct FeedConnection {
    pub(in crate::postgres) client: Client,
    /// The first tree that the server has printed since this was last emptied.
    tree: Arc<Mutex<Option<String>>>,
    /// Dropping it ends the task that reads the socket, even if the server is silent.
    _is_needed: oneshot::Sender<()>,
}

impl FeedConnection {
    pub(in crate::postgres) async fn open(address: &Config, tls: PostgresTls) -> Result<(Self, NoticeInbox), Error> {
        let (client, mut connection) = address.connect(tls).await?;
        let (sender, inbox) = mpsc::channel(QUEUED_NOTIFICATIONS_MAX);
        let (is_needed, is_dropped) = oneshot::channel();
        let this = Self { client, tree: Arc::default(), _is_needed: is_needed };
        let tree = this.tree.clone();
        tokio::spawn(async move {
            let reading = async {
                let close_reason = loop {
                    match poll_fn(|context| connection.poll_message(context)).await {
                        // Sending fails only if the inbox was dropped.
                        Some(Ok(AsyncMessage::Notification(notice))) => drop(sender.send(Ok(notice)).await),
                        Some(Ok(AsyncMessage::Notice(notice))) if notice.message().starts_with("rewritten") => {
                            tree.lock().get_or_insert_with(|| notice.detail().unwrap_or_default().to_owned());
                        }
                        Some(Ok(_)) => {}
                        Some(Err(error)) => break root_cause(&error),
                        None => break "the server has closed the connection".to_owned(),
                    }
                };
                drop(sender.send(Err(close_reason)).await);
            };
            tokio::select! {
                () = reading => {}
                () = is_dropped.then(|_| sleep(CLOSE_TIME_MAX)) => {}
            }
        });
        Ok((this, inbox))
    }

    /// Begins a transaction whose queries see the catalog as it is now. A statement is always prepared against the
    /// newest catalog, so a fingerprint from this transaction is never newer than what was learned about the statement.
    pub(in crate::postgres) async fn begin_inspection(&self) -> Result<(), Error> {
        // The server overestimates queries of the catalog, and would spend a second on compiling each.
        self.client.batch_execute("SET jit = off").await?;
        let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SET LOCAL lock_timeout = '1s'; SELECT";
        self.client.batch_execute(begin).await
    }

    /// Prepares a statement during an [inspection](Self::begin_inspection), and returns it with its tree. The server
    /// writes that to its log too, so callers keep it for as long as the catalog stays the same.
    pub(in crate::postgres) async fn read_tree(&self, sql: &str) -> Result<(Statement, QueryTree), Error> {
        const PRINT: &str = "SET LOCAL debug_pretty_print = off; SET LOCAL client_min_messages = log;
            SET LOCAL debug_print_rewritten = on";
        self.client.batch_execute(PRINT).await?;
        self.tree.lock().take();
        let statement = self.client.prepare(sql).await?;
        let tree = self.tree.lock().take().unwrap_or_default();
        self.client.batch_execute("SET LOCAL debug_print_rewritten = off").await?;
        Ok((statement, QueryTree::parse(&tree)))
    }
}
