//! [`ClientEof`], through which a listener tells a waiting handler that its client has left.

use tokio::sync::watch;

/// Notifies a handler that the client has stopped sending, which usually means that it disconnected. Only POST requests
/// carry this extension.
#[derive(Clone)]
pub struct ClientEof(watch::Receiver<bool>);

impl ClientEof {
    /// Creates the notification and the sender that triggers it.
    pub fn new() -> (watch::Sender<bool>, Self) {
        let (sender, receiver) = watch::channel(false);
        (sender, Self(receiver))
    }

    /// Waits until the client closes its sending half.
    pub(super) async fn wait(mut self) {
        // A dropped sender also means that the connection has closed.
        drop(self.0.wait_for(|ended| *ended).await);
    }
}
