//! What a group tells operators about itself. Nothing here affects the result of a request.

mod curve;
mod hot_keys;
mod requests;
mod spans;

pub(super) use self::{
    curve::CurveCounters,
    spans::{GroupSpans, describe_answer, run_in},
};
pub use self::{
    curve::{CurvePoint, MissRatioCurve},
    hot_keys::{HOT_KEYS_MAX, HotKey},
    requests::{FailedRequests, RequestCounters},
};
