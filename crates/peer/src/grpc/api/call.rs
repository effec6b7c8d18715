//! Deadlines and memory limits for client calls.
//!
//! tonic buffers a whole message before it hands it to the service. The body wrappers in this module therefore enforce
//! the deadline, the message size and the shared memory budget while the bytes are being transferred.

use std::{
    mem,
    pin::{Pin, pin},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures_util::future::{BoxFuture, poll_immediate};
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Frame, Incoming};
use larder_core::{
    Error, ErrorKind,
    group::{TIMEOUT_DEFAULT, TIMEOUT_MAX},
    lock::Delivery,
};
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, Sleep, sleep, sleep_until, timeout_at},
};
use tonic::{Status, body::Body};

use super::client_services::PutLimit;
use crate::grpc::{limits, status, streams::StreamGuard};

/// The size of a gRPC message prefix: a compression flag and a four-byte length.
const PREFIX_LEN: usize = 5;

/// The header in which the client sets the call's timeout.
const TIMEOUT_HEADER: &str = "grpc-timeout";

/// Limits the memory that large messages use, both per connection and across the listener.
pub(super) struct MessageBudget {
    connection: Arc<Semaphore>,
    /// The part of the connection's flow-control window that waiting requests may fill.
    waiting: Semaphore,
    /// Whether a request has waited for the overflow in vain. Until the connection's budget is free again, later ones
    /// do not wait for a first sign of progress, or retries would stall it for good.
    has_stalled: AtomicBool,
    /// Counts the pieces that have arrived of the requests that hold budget.
    pieces_read: AtomicU64,
    /// Cloned by each request that holds budget and has arrived whole. Those end without any more window.
    arrived: Arc<()>,
    global: GlobalBudget,
}

/// The budget that all connections share.
#[derive(Clone)]
pub(super) struct GlobalBudget {
    messages: Arc<Semaphore>,
    /// For requests that find the budget used up and can't wait for long.
    overflow: Arc<Semaphore>,
}

/// A message's share of the global budget and, unless that is the overflow, of the connection budget.
type BudgetPermits = (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>);

impl MessageBudget {
    pub(super) fn new_global() -> GlobalBudget {
        let (messages, overflow) = (semaphore(limits::MESSAGES_LEN_MAX), semaphore(limits::OVERFLOW_LEN_MAX));
        GlobalBudget { messages: Arc::new(messages), overflow: Arc::new(overflow) }
    }

    pub(super) fn for_connection(global: GlobalBudget) -> Arc<Self> {
        let connection = Arc::new(semaphore(limits::CONNECTION_MESSAGES_LEN_MAX));
        Arc::new(Self {
            connection,
            waiting: semaphore(limits::WAITING_LEN_MAX),
            has_stalled: AtomicBool::new(false),
            pieces_read: AtomicU64::new(0),
            arrived: Arc::default(),
            global,
        })
    }

    /// Waits until `len` bytes are available and reserves them. Returns `None` for small messages, which are exempt.
    async fn reserve(self: Arc<Self>, len: usize, deadline: Instant) -> Result<Option<BudgetPermits>, Error> {
        if len <= limits::LONG_MESSAGE_LEN {
            return Ok(None);
        }
        let units = to_units(len.min(limits::CONNECTION_MESSAGES_LEN_MAX));
        let permits = async {
            // Acquire the connection's permits first, so that a blocked connection holds none of the global budget.
            let connection = self.connection.clone().acquire_many_owned(units).await.ok()?;
            let global = self.global.messages.clone().acquire_many_owned(units).await.ok()?;
            Some((global, Some(connection)))
        };
        let permits = timeout_at(deadline, permits).await.ok().flatten();
        permits.map(Some).ok_or_else(overloaded)
    }

    /// Like [`reserve`](Self::reserve), for a request that is still to be read. Its unread bytes use up the
    /// connection's flow-control window while it waits, and with none left, the requests that hold the budget could not
    /// finish. So if too many are waiting, it turns to the overflow, and gives up if the connection stalls.
    async fn reserve_request(self: Arc<Self>, len: usize, deadline: Instant) -> Result<Option<BudgetPermits>, Error> {
        if self.connection.available_permits() == to_units(limits::CONNECTION_MESSAGES_LEN_MAX) as usize {
            self.has_stalled.store(false, Ordering::Relaxed);
        }
        let mut reserving = pin!(self.clone().reserve(len, deadline));
        if let Some(reserved) = poll_immediate(&mut reserving).await {
            return reserved;
        }
        if let Ok(_place) = self.waiting.try_acquire_many(to_units(len.min(limits::STREAM_WINDOW as usize))) {
            return reserving.await;
        }
        let units = to_units(len.min(limits::CONNECTION_MESSAGES_LEN_MAX));
        tokio::select! {
            biased;
            reserved = reserving => reserved,
            Ok(permit) = self.global.overflow.clone().acquire_many_owned(units) => Ok(Some((permit, None))),
            () = self.stalled() => Err(overloaded()),
        }
    }

    /// Completes once the requests that hold budget are neither arriving nor being executed.
    async fn stalled(&self) {
        let is_executing = || Arc::strong_count(&self.arrived) > 1;
        let mut is_moving = is_executing() || !self.has_stalled.load(Ordering::Relaxed);
        while is_moving {
            let (was_executing, pieces_read) = (is_executing(), self.pieces_read.load(Ordering::Relaxed));
            sleep(limits::OVERFLOW_WAIT_MAX).await;
            is_moving = was_executing || pieces_read != self.pieces_read.load(Ordering::Relaxed);
        }
        self.has_stalled.store(true, Ordering::Relaxed);
    }
}

fn semaphore(len: usize) -> Semaphore {
    Semaphore::new(len / limits::MESSAGES_LEN_UNIT)
}

fn to_units(len: usize) -> u32 {
    // A message's length has 32 bits.
    u32::try_from(len.div_ceil(limits::MESSAGES_LEN_UNIT)).unwrap_or(u32::MAX)
}

fn overloaded() -> Error {
    Error::new(ErrorKind::Overloaded, "too many large messages are in flight: try again")
}

/// The state of a client call that is in progress.
pub(super) struct ClientCall {
    deadline: Instant,
    /// Whether the client sent a `grpc-timeout` header.
    has_explicit_timeout: bool,
    /// Releases a granted lock if the response is never sent.
    delivery: Mutex<Option<Delivery>>,
    budget: Arc<MessageBudget>,
    /// The budget held for the request, and later for the response.
    permits: Mutex<Option<BudgetPermits>>,
    /// See [`MessageBudget::arrived`].
    arrived: OnceLock<Arc<()>>,
    _stream: StreamGuard,
}

impl ClientCall {
    /// # Errors
    ///
    /// Fails if the `grpc-timeout` header is malformed.
    pub(super) fn new(
        headers: &HeaderMap,
        budget: Arc<MessageBudget>,
        stream: StreamGuard,
    ) -> Result<Arc<Self>, Error> {
        let (deadline, has_explicit_timeout) =
            (Instant::now() + timeout(headers)?, headers.contains_key(TIMEOUT_HEADER));
        let (delivery, permits) = (Mutex::default(), Mutex::default());
        Ok(Arc::new(Self {
            deadline,
            has_explicit_timeout,
            delivery,
            budget,
            permits,
            arrived: OnceLock::new(),
            _stream: stream,
        }))
    }

    /// Notes that a piece of the request has arrived, or its end.
    fn note_progress(&self, is_end: bool) {
        if self.permits.lock().is_some() {
            self.budget.pieces_read.fetch_add(1, Ordering::Relaxed);
            if is_end {
                self.arrived.get_or_init(|| self.budget.arrived.clone());
            }
        }
    }

    pub(super) fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the time left for a call that waits up to `wait` for a lock. The wait extends the default timeout, but
    /// not an explicit one.
    pub(super) fn time_left_with_wait(&self, wait: Duration) -> Duration {
        if self.has_explicit_timeout { self.time_left() } else { self.time_left() + wait }
    }

    /// Attaches a granted lock to the call. The lock is released unless the response is sent.
    pub(super) fn set_delivery(&self, delivery: Delivery) {
        *self.delivery.lock() = Some(delivery);
    }

    /// Releases the request's budget and reserves `len` bytes until the response has been sent.
    pub(super) async fn reserve_response(&self, len: usize) -> Result<(), Error> {
        drop(self.permits.lock().take());
        let permits = self.budget.clone().reserve(len, self.deadline).await?;
        *self.permits.lock() = permits;
        Ok(())
    }

    /// Enlarges the call's share of the budget to `len` bytes, without waiting. Returns whether there was room.
    pub(super) fn try_reserve_response(&self, len: usize) -> bool {
        let mut permits = self.permits.lock();
        // A share of the overflow has no part of the connection's budget, and does not count.
        let held = permits.as_ref().and_then(|(_, connection)| connection.as_ref());
        let held = held.map_or(0, |connection| connection.num_permits() as u32);
        let lacking = to_units(len.min(limits::CONNECTION_MESSAGES_LEN_MAX)).saturating_sub(held);
        if len <= limits::LONG_MESSAGE_LEN || lacking == 0 {
            return true;
        }
        let Ok(mut connection) = self.budget.connection.clone().try_acquire_many_owned(lacking) else { return false };
        let Ok(mut global) = self.budget.global.messages.clone().try_acquire_many_owned(lacking) else { return false };
        if let Some((held_global, Some(held_connection))) = permits.take() {
            global.merge(held_global);
            connection.merge(held_connection);
        }
        *permits = Some((global, Some(connection)));
        true
    }
}

/// Returns the call's timeout from the `grpc-timeout` header, which holds up to eight digits and a unit.
fn timeout(headers: &HeaderMap) -> Result<Duration, Error> {
    let Some(value) = headers.get(TIMEOUT_HEADER) else { return Ok(TIMEOUT_DEFAULT) };
    parse_timeout(value.as_bytes()).map(|timeout| timeout.min(TIMEOUT_MAX)).ok_or_else(|| {
        Error::new(ErrorKind::Invalid, "invalid grpc-timeout header: use up to eight digits and one of HMSmun")
    })
}

fn parse_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    if !(1..=8).contains(&digits.len()) || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let number = str::from_utf8(digits).ok()?.parse().ok()?;
    Some(match unit {
        b'H' => Duration::from_secs(number * 3600),
        b'M' => Duration::from_secs(number * 60),
        b'S' => Duration::from_secs(number),
        b'm' => Duration::from_millis(number),
        b'u' => Duration::from_micros(number),
        b'n' => Duration::from_nanos(number),
        _ => return None,
    })
}

/// A request body that enforces the call's limits. It fails at the deadline, and rejects a message that is too large or
/// over budget before reading it.
pub(super) struct LimitedRequestBody {
    body: Incoming,
    call: Arc<ClientCall>,
    len_max: MessageLimit,
    stage: ReadStage,
    deadline_timer: Pin<Box<Sleep>>,
}

/// The size limit for a request message.
pub(super) enum MessageLimit {
    Fixed(usize),
    /// Derived from the groups' `max_value` settings.
    Put(Arc<PutLimit>),
}

enum ReadStage {
    /// Reading the length prefix. Holds the bytes received so far.
    Prefix(BytesMut),
    /// Waiting for memory budget. Holds the bytes received so far.
    Reserving(Bytes, BoxFuture<'static, Result<Option<BudgetPermits>, Error>>),
    Streaming,
}

impl LimitedRequestBody {
    pub(super) fn new(body: Incoming, len_max: MessageLimit, call: Arc<ClientCall>) -> Self {
        let deadline_timer = Box::pin(sleep_until(call.deadline));
        Self { body, call, len_max, stage: ReadStage::Prefix(BytesMut::new()), deadline_timer }
    }

    /// Returns the next part of the body, once the message has passed the size and budget checks.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            match &mut self.stage {
                ReadStage::Streaming => {
                    let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
                    self.call.note_progress(frame.is_none());
                    return Poll::Ready(frame.map(|frame| frame.map_err(|error| interrupted(&error))));
                }
                ReadStage::Reserving(buffered, budget) => {
                    let permits = ready!(budget.as_mut().poll(cx)).map_err(status::from_error)?;
                    let buffered = mem::take(buffered);
                    *self.call.permits.lock() = permits;
                    self.stage = ReadStage::Streaming;
                    return Poll::Ready(Some(Ok(Frame::data(buffered))));
                }
                ReadStage::Prefix(buffered) => {
                    let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
                    let data = match frame.transpose().map_err(|error| interrupted(&error))?.map(Frame::into_data) {
                        Some(Ok(data)) => data,
                        // The body ended within the prefix. Pass the bytes on and let the decoder report the error.
                        _ => {
                            let buffered = mem::take(buffered).freeze();
                            self.stage = ReadStage::Streaming;
                            return Poll::Ready(Some(Ok(Frame::data(buffered))));
                        }
                    };
                    buffered.extend_from_slice(&data);
                    let Some([_, len @ ..]) = buffered.first_chunk::<PREFIX_LEN>() else { continue };
                    let len = u32::from_be_bytes(*len) as usize;
                    let len_max = match &self.len_max {
                        MessageLimit::Fixed(len_max) => *len_max,
                        MessageLimit::Put(put_limit) => put_limit.len_max(len),
                    };
                    if len > len_max {
                        return Poll::Ready(Some(Err(status::from_error(too_large(&self.len_max, len_max)))));
                    }
                    let buffered = mem::take(buffered).freeze();
                    let budget = self.call.budget.clone().reserve_request(len, self.call.deadline);
                    self.stage = ReadStage::Reserving(buffered, Box::pin(budget));
                }
            }
        }
    }
}

impl HttpBody for LimitedRequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let piece = this.poll(cx);
        if piece.is_pending() && this.deadline_timer.as_mut().poll(cx).is_ready() {
            let error = Error::new(ErrorKind::TimedOut, "the request was incomplete at the deadline: allow more time");
            return Poll::Ready(Some(Err(status::from_error(error))));
        }
        piece
    }
}

fn interrupted(error: &hyper::Error) -> Status {
    Status::cancelled(format!("the request was interrupted: {error}"))
}

fn too_large(limit: &MessageLimit, len_max: usize) -> Error {
    let reason = match limit {
        MessageLimit::Fixed(_) => "are allowed here",
        MessageLimit::Put(_) => "the largest max_value of any group allows",
    };
    Error::new(ErrorKind::TooLarge, format!("the request is longer than the {len_max} bytes that {reason}"))
}

/// A response body that yields bounded chunks and keeps the call alive until HTTP/2 has taken the last one.
pub(super) struct ChunkedResponseBody {
    body: Body,
    rest: Bytes,
    call: Arc<ClientCall>,
}

impl ChunkedResponseBody {
    pub(super) fn new(body: Body, call: Arc<ClientCall>) -> Self {
        Self { body, rest: Bytes::new(), call }
    }

    /// Records that the connection has taken the whole response, so a granted lock stays held.
    fn mark_delivered(&self) {
        if let Some(delivery) = self.call.delivery.lock().take() {
            delivery.delivered();
        }
    }
}

impl HttpBody for ChunkedResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if this.rest.is_empty() {
            match ready!(Pin::new(&mut this.body).poll_frame(cx)).map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => this.rest = data,
                Some(Ok(Err(trailers))) => {
                    this.mark_delivered();
                    return Poll::Ready(Some(Ok(trailers)));
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => {
                    this.mark_delivered();
                    return Poll::Ready(None);
                }
            }
        }
        let piece = this.rest.split_to(this.rest.len().min(limits::PIECE_LEN));
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_digits_and_a_unit() {
        for (value, expected) in [
            ("10S", Some(Duration::from_secs(10))),
            ("1H", Some(Duration::from_secs(3600))),
            ("2M", Some(Duration::from_secs(120))),
            ("250m", Some(Duration::from_millis(250))),
            ("7u", Some(Duration::from_micros(7))),
            ("99999999n", Some(Duration::from_nanos(99_999_999))),
            ("0m", Some(Duration::ZERO)),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3600))),
            ("", None),
            ("S", None),
            ("10", None),
            ("100000000S", None),
            ("-1S", None),
            ("+1S", None),
            ("1.5S", None),
            ("1s", None),
            ("1 S", None),
        ] {
            assert_eq!(parse_timeout(value.as_bytes()), expected, "{value}");
        }
    }

    const MIB: usize = 1024 * 1024;

    #[tokio::test(start_paused = true)]
    async fn stalled_client_blocks_only_its_own_connection() {
        let global = MessageBudget::new_global();
        let (one, other) = (MessageBudget::for_connection(global.clone()), MessageBudget::for_connection(global));
        let soon = || Instant::now() + Duration::from_secs(1);
        let held = one.clone().reserve(limits::CONNECTION_MESSAGES_LEN_MAX, soon()).await.unwrap();
        let error = one.clone().reserve(MIB, soon()).await.err().unwrap();
        assert_eq!(error.kind(), ErrorKind::Overloaded);
        assert!(one.clone().reserve(limits::LONG_MESSAGE_LEN, soon()).await.unwrap().is_none(), "short ones need none");
        assert!(other.reserve(MIB, soon()).await.unwrap().is_some());
        drop(held);
        assert!(
            one.reserve(1024 * MIB, soon()).await.unwrap().is_some(),
            "an oversized message takes the whole budget"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn connections_share_the_global_budget() {
        let global = MessageBudget::new_global();
        let count = limits::MESSAGES_LEN_MAX / limits::CONNECTION_MESSAGES_LEN_MAX;
        let soon = || Instant::now() + Duration::from_secs(1);
        let mut held = Vec::new();
        for _ in 0..count {
            let budget = MessageBudget::for_connection(global.clone());
            held.push(budget.reserve(limits::CONNECTION_MESSAGES_LEN_MAX, soon()).await.unwrap());
        }
        let deadline_timer = MessageBudget::for_connection(global);
        assert!(deadline_timer.clone().reserve(MIB, soon()).await.is_err());
        let mut waits = pin!(deadline_timer.reserve(MIB, soon()));
        assert!(timeout_at(Instant::now() + Duration::from_millis(500), &mut waits).await.is_err());
        held.pop();
        assert!(waits.await.unwrap().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_while_the_window_has_room_then_overflow_then_fail() {
        let budget = MessageBudget::for_connection(MessageBudget::new_global());
        let request = || Box::pin(budget.clone().reserve_request(MIB, Instant::now() + TIMEOUT_DEFAULT));
        let (mut held, mut waiting) = (Vec::new(), Vec::new());
        for _ in 0..limits::CONNECTION_MESSAGES_LEN_MAX / MIB {
            held.push(request().await.unwrap());
        }
        for _ in 0..limits::WAITING_LEN_MAX / MIB {
            let mut request = request();
            assert!(poll_immediate(&mut request).await.is_none());
            waiting.push(request);
        }
        let start = Instant::now();
        for _ in 0..limits::OVERFLOW_LEN_MAX / MIB {
            held.push(request().await.unwrap());
        }
        for _ in 0..2 {
            assert_eq!(request().await.unwrap_err().kind(), ErrorKind::Overloaded);
            assert_eq!(start.elapsed(), limits::OVERFLOW_WAIT_MAX, "only the first one waits");
        }
        held.clear();
        assert!(waiting.remove(0).await.unwrap().is_some());
    }

    #[test]
    fn timeout_defaults_to_ten_seconds_and_is_capped_at_one_minute() {
        let timeout_for = |value: &'static str| {
            timeout(&HeaderMap::from_iter([("grpc-timeout".parse().unwrap(), value.parse().unwrap())]))
        };
        assert_eq!(timeout(&HeaderMap::new()).unwrap(), TIMEOUT_DEFAULT);
        assert_eq!(timeout_for("20S").unwrap(), Duration::from_secs(20));
        assert_eq!(timeout_for("5M").unwrap(), TIMEOUT_MAX);
        assert!(timeout_for("soon").unwrap_err().is_invalid());
    }

    #[tokio::test(start_paused = true)]
    async fn request_beyond_the_overflow_waits_while_others_arrive_or_execute() {
        let budget = MessageBudget::for_connection(MessageBudget::new_global());
        let request = || Box::pin(budget.clone().reserve_request(64 * MIB, Instant::now() + TIMEOUT_MAX));
        let held = request().await.unwrap();
        let _window = budget.waiting.try_acquire_many(to_units(limits::WAITING_LEN_MAX)).unwrap();
        let _overflow = budget.global.overflow.try_acquire_many(to_units(limits::OVERFLOW_LEN_MAX)).unwrap();
        let mut waiting = request();
        for _ in 0..10 {
            assert!(timeout_at(Instant::now() + limits::OVERFLOW_WAIT_MAX / 3, &mut waiting).await.is_err());
            budget.pieces_read.fetch_add(1, Ordering::Relaxed);
        }
        let _executing = budget.arrived.clone();
        assert!(timeout_at(Instant::now() + 5 * limits::OVERFLOW_WAIT_MAX, &mut waiting).await.is_err());
        drop(held);
        assert!(waiting.await.unwrap().is_some());
    }
}
