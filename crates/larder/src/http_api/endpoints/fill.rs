//! `Larder-Fill`: fill tickets for HTTP clients (F1, F2).
//!
//! On a GET, the header gives the time that the client needs to load the key. On a PUT or DELETE, it gives the ticket.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Method, header, request::Parts};
use larder_core::{
    ErrorKind, Group, Version,
    group::{Fill, FillTicket, check_fill_time},
    stats::GetOutcome,
};
use larder_peer::http::headers;
use tokio::time::Instant;

use super::get_response::CACHE_STATUS;
use crate::http_api::{
    Response,
    problem::{Problem, ProblemKind},
    request_headers::single_header,
};

pub(crate) const FILL: HeaderName = HeaderName::from_static("larder-fill");

/// The ticket that a write carries.
#[derive(Clone, Copy)]
pub(crate) struct PresentedTicket {
    pub(crate) id: Version,
    /// Whether the client's load failed.
    pub(crate) has_failed: bool,
}

/// Returns whether a request asks for a ticket. A group with an origin loads the key itself.
pub(crate) fn wants_ticket(group: &Group, request: &Parts) -> bool {
    !group.has_origin() && request.headers.contains_key(FILL) && request.method == Method::GET
}

/// Gets the value, after waiting for another client if necessary, or else a ticket.
pub(crate) async fn get_or_ticket(
    group: &Group,
    key: &[u8],
    request: &HeaderMap,
    timeout: Duration,
) -> Result<Fill, Problem> {
    let fill_time = single_header(request, &FILL)?.and_then(|_| headers::parse_millis(request, &FILL));
    let fill_time = fill_time.filter(|fill_time| check_fill_time(*fill_time).is_ok()).ok_or_else(|| {
        Problem::bad_request("On a GET, Larder-Fill takes the milliseconds that a load may take, from 1 to 60000.")
    })?;
    let start = Instant::now();
    let observe = |outcome| group.stats().get_durations.of(outcome).observe(start.elapsed());
    let answer = match group.get_or_ticket(key, fill_time, timeout).await {
        Ok(Fill::Ticket(ticket)) => {
            observe(GetOutcome::Miss);
            return Ok(Fill::Ticket(ticket));
        }
        Ok(Fill::Found(answer)) => Ok(answer),
        Err(error) => Err(error),
    };
    observe(GetOutcome::of(&answer));
    Ok(Fill::Found(answer?))
}

/// Parses the ticket of a PUT or DELETE, if it has one.
pub(crate) fn presented_ticket(group: &Group, request: &HeaderMap) -> Result<Option<PresentedTicket>, Problem> {
    let Some(value) = single_header(request, &FILL)? else { return Ok(None) };
    if group.has_origin() {
        return Err(Problem::bad_request("A group with an origin issues no tickets: remove Larder-Fill."));
    }
    if request.contains_key(header::IF_MATCH) || request.contains_key(header::IF_NONE_MATCH) {
        return Err(Problem::bad_request("A ticket is a condition already: remove If-Match and If-None-Match."));
    }
    let parse = |text: &str| {
        let (id, has_failed) = match text.split_once(';') {
            None => (text, false),
            Some((id, parameter)) if parameter.trim().eq_ignore_ascii_case("failed") => (id, true),
            Some(_) => return None,
        };
        Some(PresentedTicket { id: id.trim().parse().ok()?, has_failed })
    };
    let detail = "On a PUT or DELETE, Larder-Fill takes the ticket from the 404. After a failed load, append ;failed.";
    value.to_str().ok().and_then(parse).map(Some).ok_or_else(|| Problem::bad_request(detail))
}

pub(crate) fn closed_ticket() -> Problem {
    let detail = "The ticket has expired, or a write or invalidation overtook it. Nothing was stored: use the value \
                  without caching it, or GET the key again.";
    Problem::new(ErrorKind::VersionMismatch, detail)
}

pub(crate) fn ticket_response(ticket: FillTicket) -> Result<Response, Problem> {
    let id = HeaderValue::try_from(ticket.into_id().to_string());
    let id = id.map_err(|error| Problem::new(ErrorKind::Overloaded, error.to_string()))?;
    let detail = "Load the key, and PUT it with this response's Larder-Fill header. Other clients are waiting.";
    let mut response = Response::from(Problem::new(ProblemKind::NotFound, detail));
    // Like every problem, it has `Cache-Control: no-store`, so no proxy gives the ticket to a second client.
    response.headers_mut().extend([(FILL, id), (CACHE_STATUS, HeaderValue::from_static("larder; fwd=uri-miss"))]);
    Ok(response)
}
