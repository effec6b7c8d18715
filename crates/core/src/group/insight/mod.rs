//! What a group tells operators and subscribers about itself. Nothing here affects the result of a request.

mod curve;
mod events;
pub(crate) mod failures;
mod hot_keys;
mod spans;

pub(super) use self::{
    curve::CurveCounters,
    events::EventSource,
    hot_keys::HotKeyTracker,
    spans::{GroupSpans, describe_answer, run_in},
};
pub use self::{
    curve::{CurvePoint, MissRatioCurve},
    events::{EVENTS_MAX, Event, GroupEvents},
    failures::FailedRequests,
    hot_keys::{HOT_KEYS_MAX, HotKey},
};
