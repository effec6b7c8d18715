//! Lets a node ask its peers about their state, so that any node can show the whole cluster.
//!
//! The core only carries the questions and replies, and limits their size. The daemon's console defines their contents.

use std::sync::Weak;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::Node;
use crate::{
    Error, ErrorKind,
    message::{PeerError, call},
    types::Refusal,
};

/// The maximum size of a question in bytes, enough for the longest key in any escaped form.
pub const QUESTION_LEN_MAX: usize = 16 << 10;

/// The maximum size of a reply in bytes, which is half of the largest frame.
pub const REPORT_LEN_MAX: usize = 2 << 20;

/// Replies to the questions that peers send with [`Node::ask_for_report`].
///
/// ```
/// use bytes::Bytes;
/// use futures_util::future::BoxFuture;
/// use larder_core::{Error, Reporter};
///
/// struct Echo;
///
/// impl Reporter for Echo {
///     fn report(&self, question: Bytes) -> BoxFuture<'_, Result<Bytes, Error>> {
///         Box::pin(async { Ok(question) })
///     }
/// }
/// ```
pub trait Reporter: Send + Sync + 'static {
    /// Returns the reply to `question`, which may have up to [`REPORT_LEN_MAX`] bytes.
    fn report(&self, question: Bytes) -> BoxFuture<'_, Result<Bytes, Error>>;
}

#[doc(hidden)]
impl Node {
    /// Replaces the node's reporter. The reference is weak, so that the reporter can hold the node.
    pub fn set_reporter(&self, reporter: Weak<dyn Reporter>) {
        *self.0.reporter.lock() = Some(reporter);
    }

    /// Sends `question` to the reporter of the peer `member`. The outcome does not count towards that peer's health.
    ///
    /// # Errors
    ///
    /// [`PeerError::Remote`] with [`ErrorKind::Invalid`] if the peer has no reporter, runs an older version, or is
    /// reached over a transport without control messages. Otherwise, the error of the link or of the reporter.
    pub async fn ask_for_report(&self, member: &str, question: Bytes, deadline: Instant) -> Result<Bytes, PeerError> {
        if self.0.cluster.peek_view().peer(member).is_none() {
            return Err(PeerError::not_sent(format!("node {member:?} is not a member")));
        }
        let reply = self.0.cluster.forward(member, call::report(question), deadline).await?;
        check_len(reply, REPORT_LEN_MAX).map_err(PeerError::Remote)
    }

    pub(crate) async fn handle_report_call(&self, question: Bytes) -> Result<Bytes, Error> {
        let reporter = self.0.reporter.lock().as_ref().and_then(Weak::upgrade);
        let reporter =
            reporter.ok_or_else(|| Refusal::Unsupported.error(ErrorKind::Invalid, "this node has no console"))?;
        check_len(reporter.report(check_len(question, QUESTION_LEN_MAX)?).await?, REPORT_LEN_MAX)
    }
}

fn check_len(message: Bytes, len_max: usize) -> Result<Bytes, Error> {
    if message.len() <= len_max {
        return Ok(message);
    }
    Err(Error::new(ErrorKind::TooLarge, format!("a message of the console is longer than {len_max} bytes")))
}
