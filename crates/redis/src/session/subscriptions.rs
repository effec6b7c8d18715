//! A session's part in pub/sub.

use larder_peer::security::Permission;

use super::Session;
use crate::{
    commands::{Command, Kind, SessionCommand},
    pubsub::ChannelKind,
    wire::{Args, Protocol, Reply, Result},
};

impl Session<'_> {
    pub(super) fn subscribe(&mut self, kind: ChannelKind, names: Args<'_>) -> Result<()> {
        self.login.caller()?.require(Permission::Read)?;
        self.subscriber.subscribe(kind, names, &mut self.output)?;
        self.client.row.lock().subscriptions = self.subscriber.counts();
        Ok(())
    }

    pub(super) fn unsubscribe(&mut self, kind: ChannelKind, names: Args<'_>) -> Result<()> {
        let caller = self.login.caller()?;
        caller.require(Permission::Read)?;
        self.subscriber.unsubscribe(kind, names, caller, &mut self.output);
        self.client.row.lock().subscriptions = self.subscriber.counts();
        self.has_quit |= self.subscriber.is_cut();
        Ok(())
    }

    /// Appends new messages to the output. A subscriber may never send another command, so its token is checked here.
    pub(crate) async fn take_messages(&mut self) {
        if self.has_quit {
            return self.subscriber.clear();
        }
        self.login.expire();
        match self.login.check().await.and_then(|()| self.login.caller()) {
            Ok(caller) if caller.may(Permission::Read) => {
                self.subscriber.take_messages(caller, &mut self.output);
                self.has_quit = self.subscriber.is_cut();
            }
            Ok(_) | Err(_) => {
                self.subscriber.clear();
                self.has_quit = true;
            }
        }
    }

    /// Returns whether the client could not tell a reply from a message.
    #[inline]
    pub(super) fn only_listens(&self) -> bool {
        self.subscriber.is_subscribed() && self.output.protocol == Protocol::Resp2
    }
}

pub(super) fn check_allowed_while_listening(command: &Command) -> Result<()> {
    use SessionCommand::{Ping, Quit, Reset, Subscribe, Unsubscribe};
    if matches!(command.kind, Kind::Session(Subscribe(_) | Unsubscribe(_) | Ping | Quit | Reset)) {
        return Ok(());
    }
    let allowed = "(P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET";
    Err(format!("ERR Can't execute '{}': only {allowed} are allowed in this context", command.name).into())
}

/// Returns the reply to `PING` in the form of a message.
pub(super) fn pong(args: Args<'_>) -> Result {
    let text = if args.is_empty() { Reply::bulk("") } else { Reply::echo(args)? };
    Ok(Reply::Array(vec![Reply::bulk("pong"), text]))
}
