//! Works out the refusals of a node of commit 3deaf58a, which names none.

use larder_core::{Error, ErrorKind, claim::ControlCall, internal::Refusal};

use crate::grpc::proto::{Failed, answer::Outcome};

/// The kind of each refusal in that release, and the start of its message.
const REFUSALS: [(ErrorKind, &str, Refusal); 12] = [
    (ErrorKind::UnknownGroup, "there is no group", Refusal::NoGroup),
    (ErrorKind::OwnerUnreachable, "the node that received the write does not own the key", Refusal::NotOwner),
    (ErrorKind::Draining, "the node is shutting down and has not run the request", Refusal::ShuttingDown),
    (ErrorKind::Overloaded, "the group is full", Refusal::GroupFull),
    (ErrorKind::Invalid, "this node has no journal", Refusal::NoJournal),
    (ErrorKind::Invalid, "the group has no copies", Refusal::NoCopies),
    (ErrorKind::Invalid, "this node is leaving", Refusal::Leaving),
    (ErrorKind::Invalid, "the copy has been replaced", Refusal::CopyReplaced),
    (ErrorKind::Invalid, "the node has no editor", Refusal::NoEditor),
    (ErrorKind::Invalid, "the script needs further keys", Refusal::NeedsMoreKeys),
    (ErrorKind::Invalid, "a script can list keys only", Refusal::NeedsListing),
    (ErrorKind::TooLarge, "the results do not fit into a reply", Refusal::ResultsTooLarge),
];

pub(super) fn refusal_in(failed: &Failed) -> Option<Refusal> {
    let is_match = |kind: ErrorKind, start: &str| failed.slug == kind.slug() && failed.message.starts_with(start);
    REFUSALS.into_iter().find_map(|(kind, start, refusal)| is_match(kind, start).then_some(refusal))
}

/// Returns whether `outcome` is a failure of that release, whose nodes go on granting locks after closing their port.
pub(crate) fn may_still_grant_locks(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Failed(failed) if failed.refusal.is_none())
}

/// Names the refusals that have many messages, and so can be told only from their `call`.
pub(super) fn with_refusal_of(call: &ControlCall, failed: Failed) -> Failed {
    let is_named = failed.refusal.is_some() || refusal_in(&failed).is_some();
    if is_named || failed.slug != ErrorKind::Invalid.slug() {
        return failed;
    }
    let refusal = match call {
        ControlCall::Edit(_) => Refusal::EditRejected,
        ControlCall::GiveBack { .. }
        | ControlCall::Journals
        | ControlCall::Report(_)
        | ControlCall::Roll(_)
        | ControlCall::Ticket(_) => Refusal::Unsupported,
        _ => return failed,
    };
    Failed { refusal: Some(refusal.slug().to_owned()), ..failed }
}

/// Returns the field by which that release recognizes a full group.
pub(super) fn group_full_flag(error: &Error) -> Option<bool> {
    (error.kind() == ErrorKind::Overloaded).then(|| Refusal::of(error) == Some(Refusal::GroupFull))
}

#[cfg(test)]
mod tests {
    use larder_core::peer::PeerError;

    use super::*;
    use crate::grpc::wire::control::parse_reply;

    fn received(call: &ControlCall, message: &str, name: Option<&str>) -> Option<Refusal> {
        let failed = Failed {
            slug: "bad-request".into(),
            message: message.into(),
            refusal: name.map(str::to_owned),
            ..Failed::default()
        };
        let Err(PeerError::Remote(error)) = parse_reply(call, Outcome::Failed(failed)) else { panic!("no error") };
        Refusal::of(&error)
    }

    #[test]
    fn closed_port_ends_the_grants_only_of_a_peer_that_names_the_refusal() {
        let (kind, message, refusal) = REFUSALS.into_iter().find(|(.., it)| *it == Refusal::ShuttingDown).unwrap();
        let closed_port = |refusal| {
            Outcome::Failed(Failed { slug: kind.slug().into(), message: message.into(), refusal, ..Failed::default() })
        };
        assert!(may_still_grant_locks(&closed_port(None)));
        assert!(!may_still_grant_locks(&closed_port(Some(refusal.slug().to_owned()))));
    }

    #[test]
    fn refusal_is_derived_only_for_a_peer_that_names_none() {
        for (call, message, derived) in [
            (ControlCall::Held, "the group has no copies", Some(Refusal::NoCopies)),
            (ControlCall::Held, "this node's wall clock has leapt ahead: connect again", None),
            (ControlCall::Journals, "this node's journal has no ID", Some(Refusal::Unsupported)),
        ] {
            assert_eq!(received(&call, message, None), derived, "{message}");
            assert_eq!(received(&call, message, Some("")), None, "{message}");
            assert_eq!(received(&call, message, Some("of-a-later-release")), None, "{message}");
        }
    }
}
