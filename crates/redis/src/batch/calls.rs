//! The commands of a batch that make one call of their own, such as those of fills. They run concurrently.

use futures_util::future::{BoxFuture, join_all};

use super::{Batch, PendingReply};
use crate::{
    server::Shared,
    wire::{Reply, Result},
};

pub(super) struct PendingCall<'a> {
    /// The name of its key.
    name: &'a [u8],
    /// An index into the batch's commands.
    command: usize,
    reply: BoxFuture<'a, Result>,
}

impl<'a> Batch<'a> {
    pub(crate) fn server(&self) -> &'a Shared {
        self.server
    }

    /// Returns false if the batch has to run first, because a call for the key `name` could overtake a part of it.
    pub(crate) fn may_add_call(&self, name: &[u8]) -> bool {
        self.steps.is_empty() && self.calls.iter().all(|call| call.name != name)
    }

    pub(crate) fn add_call(&mut self, name: &'a [u8], reply: BoxFuture<'a, Result>) {
        self.calls.push(PendingCall { name, command: self.commands.len(), reply });
        self.commands.push(PendingReply::Ready(Reply::Null));
    }

    pub(super) async fn run_calls(&mut self) {
        let (budget, mut running) = (self.budget, Vec::new());
        for PendingCall { command, reply, .. } in self.calls.drain(..) {
            running.push(async move { (command, reply.await.and_then(|it| budget.admit(it.cost()).map(|()| it))) });
        }
        for (command, reply) in join_all(running).await {
            self.commands[command] = PendingReply::Ready(reply.into());
        }
    }
}
