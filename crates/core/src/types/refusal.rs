//! [`Refusal`]: why a node has turned a request down, in a form that other nodes can act on.
//!
//! An error's kind and message are for clients, and one kind covers unrelated causes. A node that took
//! [`Invalid`](ErrorKind::Invalid) for "I have no journal" would drop writes because of a wrong clock.

use super::{Error, ErrorKind};

/// The name of a refusal. It travels with the error, and always means that the request has had no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The node does not have the group, or shards it differently.
    NoGroup,
    /// The node does not serve the key.
    NotOwner,
    /// The node has closed its port and is about to exit. The link reports this as a request that was never sent,
    /// except to a watcher of the node's locks.
    ShuttingDown,
    /// The node or the transport takes no requests of this kind, because of its configuration.
    Unsupported,
    /// The group rejects writes while it is full.
    GroupFull,
    /// The node has no write-behind journal, and so no records.
    NoJournal,
    /// The node has the group, but without second copies.
    NoCopies,
    /// The node has drained, and accepts no more copies.
    Leaving,
    /// The node no longer holds the copy.
    CopyReplaced,
    /// The node lacks the editor of an edit.
    NoEditor,
    /// The edit can't be applied, for example because the editor does not understand its steps.
    EditRejected,
    /// The edit has to run again with more keys in its scope.
    NeedsMoreKeys,
    /// The edit has tried to list keys, which only its caller can do.
    NeedsListing,
    /// The results of the edit do not fit into a reply.
    ResultsTooLarge,
}

impl Refusal {
    /// Every refusal.
    pub const ALL: [Self; 14] = [
        Self::NoGroup,
        Self::NotOwner,
        Self::ShuttingDown,
        Self::Unsupported,
        Self::GroupFull,
        Self::NoJournal,
        Self::NoCopies,
        Self::Leaving,
        Self::CopyReplaced,
        Self::NoEditor,
        Self::EditRejected,
        Self::NeedsMoreKeys,
        Self::NeedsListing,
        Self::ResultsTooLarge,
    ];

    /// Returns the refusal that `error` names.
    #[must_use]
    pub fn of(error: &Error) -> Option<Self> {
        error.refusal()
    }

    /// Creates an error that names this refusal. Clients see only its kind and its message.
    pub fn error(self, kind: ErrorKind, message: impl Into<Box<str>>) -> Error {
        Error::new(kind, message).with_refusal(Some(self))
    }

    /// Returns the name on the wire.
    #[must_use]
    pub const fn slug(self) -> &'static str {
        match self {
            Self::NoGroup => "no-group",
            Self::NotOwner => "not-owner",
            Self::ShuttingDown => "shutting-down",
            Self::Unsupported => "unsupported",
            Self::GroupFull => "group-full",
            Self::NoJournal => "no-journal",
            Self::NoCopies => "no-copies",
            Self::Leaving => "leaving",
            Self::CopyReplaced => "copy-replaced",
            Self::NoEditor => "no-editor",
            Self::EditRejected => "edit-rejected",
            Self::NeedsMoreKeys => "needs-more-keys",
            Self::NeedsListing => "needs-listing",
            Self::ResultsTooLarge => "results-too-large",
        }
    }

    /// Returns `None` for an unknown name, so that the refusal of a later release counts as no answer.
    #[must_use]
    pub fn from_slug(slug: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|refusal| refusal.slug() == slug)
    }
}
