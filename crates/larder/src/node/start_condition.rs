//! [`StartCondition`]: lets a server make its start depend on what a running member reports.
//!
//! The members are asked before the node exists, because a start that fails any later has used up its snapshot (N2).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use larder_core::{
    Error, ErrorKind, Membership, Transport,
    claim::{ControlCall, ControlMessage, ControlReply},
};
use tokio::time::Instant;

use super::NodeBuilder;

/// How long a member may take to accept a connection and reply. Only a member that hangs needs more than a moment.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A reply that at least one other member must give, or the node does not start.
pub struct StartCondition {
    /// The question for the members' [reporters](larder_core::Reporter).
    pub question: Bytes,
    /// The reply that meets the condition.
    pub reply: Bytes,
    /// The message with which the start fails otherwise.
    pub failure: String,
}

impl NodeBuilder {
    /// Makes a [server](Self::server) start only if all `conditions` are met.
    #[doc(hidden)]
    pub fn start_conditions(mut self, conditions: Vec<StartCondition>) -> Self {
        self.start_conditions = conditions;
        self
    }

    pub(super) async fn check_conditions(&self, membership: &dyn Membership) -> Result<(), Error> {
        for condition in &self.start_conditions {
            // The HTTP transport carries no questions.
            if !self.uses_grpc() || !self.is_met(condition, membership).await {
                return Err(Error::new(ErrorKind::Invalid, condition.failure.clone()));
            }
        }
        Ok(())
    }

    async fn is_met(&self, condition: &StartCondition, membership: &dyn Membership) -> bool {
        let identity = Arc::new(self.identity());
        let transport = self.grpc_transport();
        transport.set_identity(identity.clone());
        let members = membership.members().borrow().clone();
        let others = members.iter().filter(|member| member.name != *identity.name());
        // A member with an invalid address can't reply.
        let links = Vec::from_iter(others.filter_map(|member| transport.link(member).ok()));
        let call = ControlCall::Report(condition.question.clone());
        let message = ControlMessage::new(identity.name().clone(), identity.incarnation(), call);
        let deadline = Instant::now() + REPLY_TIMEOUT;
        let mut replies = FuturesUnordered::from_iter(links.iter().map(|link| link.control(message.clone(), deadline)));
        while let Some(reply) = replies.next().await {
            if matches!(reply, Ok(ControlReply::Report(reply)) if reply == condition.reply) {
                return true;
            }
        }
        false
    }
}
