//! Fills for callers that can't wait at the owner, because they share a connection whose replies come in order.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{Fill, FillPath, FillTicket};
use crate::{
    Error, Key,
    group::{issuer::check_fill_time, limits::ROUTE_TRIES_MAX, ticket_calls::is_owner_changing},
    message::{TIMEOUT_MAX, TicketOp},
};

impl FillPath {
    /// Like [`get_or_ticket`](crate::Group::get_or_ticket), but returns `None` while another caller has the ticket.
    /// That counts as no request, because the caller will ask again.
    pub async fn poll_fill(
        self: &Arc<Self>,
        key: &[u8],
        fill_time: Duration,
        timeout: Duration,
    ) -> Result<Option<Fill>, Error> {
        check_fill_time(fill_time)?;
        let fill = match self.reads.lookup_local(key).filter(|answer| self.ends_fill_wait(answer, false)) {
            Some(answer) => {
                self.spans.trace_hit(key, &answer);
                Ok(Some(Fill::Found(answer)))
            }
            None => {
                let (key, deadline) = (Key::copy_from(key)?, Instant::now() + timeout.min(TIMEOUT_MAX));
                Box::pin(self.cluster.runtime().run(|| self.ask_once(&key, fill_time, deadline))).await
            }
        };
        match &fill {
            Ok(Some(Fill::Found(answer))) => self.counters.count_answer(key, answer),
            Ok(Some(Fill::Ticket(_))) => self.counters.count_miss(key, None),
            Ok(None) => {}
            Err(error) => self.counters.count_miss(key, Some(error)),
        }
        fill
    }

    async fn ask_once(
        self: &Arc<Self>,
        key: &Key,
        fill_time: Duration,
        deadline: Instant,
    ) -> Result<Option<Fill>, Error> {
        let mut reroutes = 0;
        loop {
            let answer = match self.reads.lookup_local(key.as_bytes()) {
                Some(answer) => answer,
                None => self.reads.fetch_with_reroute(key.as_bytes(), None, deadline).await?,
            };
            if self.ends_fill_wait(&answer, false) {
                return Ok(Some(Fill::Found(answer)));
            }
            let op = TicketOp::Acquire { fill_time, wait: Duration::ZERO };
            match self.ticket_calls.call_ticket_owner(key, op, deadline).await {
                Ok(id) => {
                    return Ok(id.map(|id| Fill::Ticket(FillTicket::new(self.clone(), key.clone(), id, fill_time))));
                }
                Err(error) if is_owner_changing(&error) && reroutes < ROUTE_TRIES_MAX => {
                    self.reads.back_off_before_reroute(reroutes, deadline).await?;
                    reroutes += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }
}
