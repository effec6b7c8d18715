//! Bounds the memory of responses that tasks have produced but the exchange has not collected yet.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use larder_core::peer::PeerResponse;

use crate::grpc::limits;

/// A budget of [`limits::READY_LEN_MAX`] bytes per connection. Without it, task results would pile up while the peer is
/// not reading.
#[derive(Clone, Default)]
pub(super) struct ResponseBudget(Arc<AtomicUsize>);

/// Bytes reserved from a [`ResponseBudget`], released on drop.
pub(super) struct ResponseReservation {
    budget: ResponseBudget,
    len: usize,
}

impl ResponseBudget {
    /// Reserves `len` bytes, or returns `None` if that would exceed the budget.
    pub(super) fn try_reserve(&self, len: usize) -> Option<ResponseReservation> {
        let reservation = ResponseReservation { budget: self.clone(), len };
        (self.0.fetch_add(len, Ordering::Relaxed) + len <= limits::READY_LEN_MAX).then_some(reservation)
    }
}

impl ResponseReservation {
    pub(super) fn is_enough_for(&self, len: usize) -> bool {
        len <= self.len
    }
}

impl Drop for ResponseReservation {
    fn drop(&mut self) {
        self.budget.0.fetch_sub(self.len, Ordering::Relaxed);
    }
}

/// Returns the variable part of a response's memory use: the value and its metadata.
pub(super) fn response_len(response: &PeerResponse) -> usize {
    match response {
        PeerResponse::Found { value: Some(value), .. } => value.len() + value.overhead(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_and_failed_reservations_release_their_bytes() {
        let budget = ResponseBudget::default();
        let half = budget.try_reserve(limits::READY_LEN_MAX / 2).unwrap();
        assert!(budget.try_reserve(limits::READY_LEN_MAX).is_none());
        let rest = budget.try_reserve(limits::READY_LEN_MAX / 2).unwrap();
        assert!(budget.try_reserve(1).is_none() && budget.try_reserve(0).is_some());
        drop((half, rest));
        assert!(budget.try_reserve(limits::READY_LEN_MAX).is_some());
    }
}
