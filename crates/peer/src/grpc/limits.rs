//! Limits of the peer protocol and of the gRPC listener, with the reasons for their values.

use std::time::Duration;

use larder_core::{
    KEY_LEN_MAX,
    claim::CARRIED_LEN_MAX,
    health,
    internal::{PAGE_ENTRIES_MAX, PAGE_LEN},
};

/// Maximum connections per link, besides the one for bulk transfers. HTTP/2 uses one lock per connection, so a connection
/// can keep only about one core busy.
pub const LANES_MAX: usize = 4;

/// The link opens another lane when every lane has this many pending requests. Below that, extra lanes would only
/// shrink the batches.
pub const LANE_LOAD: usize = 1024;

/// An update of a copy that has this many bytes is a bulk transfer.
pub(super) const BULK_UPDATE_LEN_MIN: usize = 64 * 1024;

/// How long a bulk transfer waits for its lane to connect, before it takes an ordinary one.
pub(super) const BULK_CONNECT_WAIT: Duration = Duration::from_millis(250);

/// Responses with values up to this many bytes overtake those with larger ones.
pub(super) const SMALL_VALUE_LEN_MAX: usize = 16 * 1024;

/// Small responses may take this many bytes even if large ones have used up [`READY_LEN_MAX`].
pub(super) const SMALL_RESERVE_LEN: usize = 4 * 1024 * 1024;

/// Maximum pending requests per lane, including unsent ones. Matches the limit on flights. Further requests fail as
/// overloaded.
pub const PENDING_MAX: usize = 65_536;

/// Maximum requests in flight per lane. Further requests stay queued until their deadline. A node that loads this many
/// keys concurrently for one peer is already overloaded.
pub const IN_FLIGHT_MAX: usize = 8_192;

/// Maximum concurrent request tasks per connection. Matches the number of requests that a peer may have in flight.
pub const TASKS_MAX: usize = IN_FLIGHT_MAX;

/// Maximum requests or responses per frame. Larger frames add latency without saving work.
pub const FRAME_COUNT_MAX: usize = 1_024;

/// Maximum fields in an incoming message, counting each list element. This is far more than a node sends. The limit
/// exists because empty elements are small on the wire but large in memory.
pub const FIELDS_MAX: usize = 16 * FRAME_COUNT_MAX;

/// A frame is full at this many bytes, about what a connection sends in one write. The last item may exceed it.
pub const FRAME_LEN: usize = 128 * 1024;

/// Maximum size of a request in bytes, excluding a chunked value. Fits an inline value of [`CHUNK_LEN`] and as much
/// metadata. Larger requests fail without being sent.
pub const REQUEST_LEN_MAX: usize = 512 * 1024;

/// A control message or its reply is sent in chunks if it has more bytes than this. A page of small values has fewer.
pub const SLOTS_LEN_MAX: usize = REQUEST_LEN_MAX;

/// Maximum size of a control message or its reply, in bytes: the largest record that a journal holds, plus headroom.
pub(super) const CONTROL_LEN_MAX: usize = (1 << 30) + (1 << 20);

/// Maximum distinct outcomes in the response to a claim. One is enough if both nodes agree on the slots' history. Slots
/// that are left out are claimed again.
pub const CLAIM_ANSWERS_MAX: usize = 1_024;

/// Maximum size of a request frame in bytes: [`FRAME_LEN`], the largest request and one chunk of [`CHUNK_LEN`], plus
/// headroom.
pub const REQUEST_FRAME_LEN_MAX: usize = 1024 * 1024;

/// Maximum size of a response frame in bytes. It must also fit the largest view and the largest response to a claim.
pub const RESPONSE_FRAME_LEN_MAX: usize = 4 * 1024 * 1024;

/// Bytes reserved for a frame's fixed fields and field headers. About a hundred are needed.
const FRAME_OVERHEAD_MAX: usize = 4 * 1024;

/// Maximum size of a response in bytes, excluding a chunked value. It fits in a nearly full frame together with a
/// chunk. A larger response is replaced by an error.
pub const ANSWER_LEN_MAX: usize = RESPONSE_FRAME_LEN_MAX - FRAME_LEN - CHUNK_LEN - FRAME_OVERHEAD_MAX;

/// Maximum size of an error message sent to a peer, in bytes. Longer messages are truncated.
pub const ERROR_TEXT_LEN_MAX: usize = 8 * 1024;

/// Maximum size of each of an error's causes, in bytes. The 16 that are sent at most take twice as much as a message.
pub(crate) const ERROR_CAUSE_LEN_MAX: usize = 1024;

const _: () = assert!(
    PAGE_LEN + SMALL_VALUE_LEN_MAX + KEY_LEN_MAX + 256 * PAGE_ENTRIES_MAX <= SLOTS_LEN_MAX
        && FRAME_LEN + REQUEST_LEN_MAX + KEY_LEN_MAX + CHUNK_LEN + FRAME_OVERHEAD_MAX < REQUEST_FRAME_LEN_MAX
        && CLAIM_ANSWERS_MAX * 3 * 1024 + CARRIED_LEN_MAX < ANSWER_LEN_MAX
);

/// Values larger than this many bytes are sent in chunks of this size. On a gigabit link, one chunk delays other
/// traffic by 2 ms.
pub const CHUNK_LEN: usize = 256 * 1024;

/// Maximum total size of incomplete chunked requests per connection, in bytes: eight values of the default `max_value`.
/// A larger control message is admitted alone.
pub const PARTIAL_LEN_MAX: usize = 64 * 1024 * 1024;

/// Maximum number of incomplete chunked requests per connection. Large values reach [`PARTIAL_LEN_MAX`] first.
pub const PARTIAL_COUNT_MAX: usize = 1_024;

/// Maximum total size of incomplete chunked responses per connection, in bytes. The responder buffers at most a quarter
/// of this ([`READY_LEN_MAX`]). The rest allows for chunks that have already arrived.
pub const ANNOUNCED_LEN_MAX: usize = 4 * READY_LEN_MAX;

/// While this many bytes of responses are queued, a connection reads requests only as fast as it sends small responses.
pub const READY_LEN: usize = 16 * 1024 * 1024;

/// Maximum bytes of queued responses per connection. The same limit applies separately to the results of finished
/// tasks. A value that does not fit waits for space until its deadline. A value larger than the limit fails as too
/// large.
pub const READY_LEN_MAX: usize = 64 * 1024 * 1024;

/// Returns what a response of `len` bytes counts towards the limits of a connection. A reply to a control message may
/// exceed them, and then takes all the space.
pub(super) fn buffered_len(len: usize) -> usize {
    len.min(READY_LEN_MAX)
}

/// A connection stops reading requests while this many responses are queued.
pub const READY_COUNT: usize = 8_192;

/// Maximum request frames read before responses are sent. This batches frames that arrive together, without letting a
/// steady stream delay responses.
pub const FRAMES_PER_POLL_MAX: usize = 8;

/// A lane yields to its callers after it has completed one in this many of its pending requests. This lets both nodes
/// work in parallel, and quarter-size frames cost little more than full ones.
pub const DISPATCH_BATCH_DIVISOR: usize = 4;

/// Minimum responses that a lane dispatches between yields. Smaller batches cost more than they save.
pub const DISPATCH_BATCH_MIN: usize = 32;

/// Maximum responses that a lane dispatches between yields. A full batch gives the callers a few hundred microseconds
/// of work.
pub const DISPATCH_BATCH_MAX: usize = 256;

/// Maximum length of a group name, in bytes.
pub const GROUP_LEN_MAX: usize = 64;

/// The HTTP/2 flow-control window per stream, in bytes. Enough to fill a gigabit link with a 60 ms round trip.
pub const STREAM_WINDOW: u32 = 8 * 1024 * 1024;

/// The HTTP/2 flow-control window per connection, in bytes.
pub const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;

/// Maximum size of an HTTP/2 frame from a responder, in bytes, so that a response frame is written and read in one
/// piece. The default of 16 KiB would cost a system call for every four 4 KiB values.
pub const HTTP_FRAME_LEN_MAX: u32 = 256 * 1024;

/// The timeout for connecting, including the handshake. A healthy node needs only milliseconds.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The initial backoff after a failed connection attempt. It doubles with each failure, and jitter shortens it by up to
/// half.
pub const BACK_OFF_MIN: Duration = Duration::from_millis(50);

/// The maximum backoff between connection attempts. It is short because the core applies its own, longer backoff to
/// unreachable peers.
pub const BACK_OFF_MAX: Duration = Duration::from_millis(250);

// A link must recover within two seconds. The worst case is a connection attempt that started just before the peer
// returned, then the core's backoff (never shorter than the link's), then a handshake.
const _: () = assert!(
    CONNECT_TIMEOUT.as_millis() + health::BACK_OFF_MAX.as_millis() < 2_000
        && BACK_OFF_MAX.as_millis() <= health::BACK_OFF_MAX.as_millis() / 2
);

/// The interval between liveness checks on a connection with pending requests.
pub const TICK: Duration = Duration::from_millis(100);

/// The interval between liveness checks on an idle connection.
pub const TICK_IDLE: Duration = Duration::from_millis(500);

/// A lane pings the peer after this many ticks of silence (half a second).
pub const PING_AFTER_TICKS: u32 = 5;

/// A lane drops the connection after this many ticks of silence (one second after the ping).
pub const GIVE_UP_AFTER_TICKS: u32 = 15;

/// The minimum interval between sweeps for expired requests. Deadlines do not need millisecond precision.
pub const SWEEP_EVERY_MIN: Duration = Duration::from_millis(2);

/// The maximum interval between sweeps for expired requests.
pub const SWEEP_EVERY_MAX: Duration = Duration::from_secs(1);

/// The time that a connecting peer has to send its handshake.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum open connections: [`LANES_MAX`] for each of about a thousand peers, plus [`CLIENT_CONNECTIONS_MAX`].
pub const CONNECTIONS_MAX: usize = 4_096 + CLIENT_CONNECTIONS_MAX;

/// Maximum client connections. A gRPC client shares one or a few connections among all its callers.
pub const CLIENT_CONNECTIONS_MAX: usize = 4_096;

/// The time that a new connection has to send its first request. Matches the HTTP listener.
pub const FIRST_STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// An idle connection is closed after this time. Clients reconnect transparently on their next call.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The time allowed for a connection to close after its last stream has ended.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum concurrent streams per connection, counting the exchange and client calls. A client with more calls queues
/// them or opens another connection. RFC 9113 recommends at least 100.
pub const STREAMS_MAX: u32 = 256;

/// Maximum streams that are reset before they are accepted. This allows a client to cancel all its calls at once. More
/// resets indicate abuse.
pub const RESETS_MAX: usize = STREAMS_MAX as usize;

/// Maximum size of a request's headers, in bytes. Headers may hold trace context and tokens, but not keys or group
/// names.
pub const HEADERS_LEN_MAX: u32 = 16 * 1024;

/// Maximum message size for most calls, in bytes: a key and a group name, plus headroom for future fields.
pub const MESSAGE_LEN_MAX: usize = 8 * 1024;

/// Maximum size of a `GetMany` or `Invalidate` message, in bytes. Fits the maximum number of full-length keys and as
/// many tags of that length.
pub const GET_MANY_LEN_MAX: usize = 2 * 1024 * 1024;

/// Maximum size of a put message excluding its value, in bytes. Fits the most tags that a value can have, at about 60
/// bytes each.
pub const PUT_HEAD_LEN_MAX: usize = MESSAGE_LEN_MAX + 64 * 1024;

/// Messages larger than this many bytes count against the memory budget. The stream limit bounds the memory of smaller
/// ones.
pub const LONG_MESSAGE_LEN: usize = MESSAGE_LEN_MAX;

/// The memory budget for large requests and responses across all client calls, in bytes: 32 values of the default
/// `max_value`. Calls over budget wait until their deadline, or use the overflow.
pub const MESSAGES_LEN_MAX: usize = 256 * 1024 * 1024;

/// The memory budget for large messages per connection, in bytes. It fits the largest response, and ensures that a
/// client that stops reading blocks only itself.
pub const CONNECTION_MESSAGES_LEN_MAX: usize = 64 * 1024 * 1024;

/// Maximum unread bytes of a connection's requests that wait for the memory budget. The rest of the window keeps the
/// other streams moving.
pub(super) const WAITING_LEN_MAX: usize = CONNECTION_WINDOW as usize - 1024 * 1024;

/// Additional memory for requests beyond [`WAITING_LEN_MAX`], across all connections, in bytes. One connection may hold
/// all of it.
pub(super) const OVERFLOW_LEN_MAX: usize = 256 * 1024 * 1024;

/// How long a connection may stand still while a request waits and the overflow is used up too.
pub(super) const OVERFLOW_WAIT_MAX: Duration = Duration::from_secs(1);

/// The number of bytes that one semaphore permit represents in the memory budgets.
pub const MESSAGES_LEN_UNIT: usize = 1024;

/// Maximum bytes of a response passed to HTTP/2 at a time. Passed bytes are no longer tracked, so this bounds what a
/// stalled client can hold beyond the HTTP/2 buffers.
pub const PIECE_LEN: usize = 64 * 1024;

/// Maximum duration of a call: the longest deadline, plus 30 s for the client to read the response. After that, the
/// connection is aborted.
pub const CALL_TIME_MAX: Duration = Duration::from_secs(90);

/// The interval at which health watchers poll readiness. Its inputs, such as the view, send no change notifications.
pub const WATCH_EVERY: Duration = Duration::from_millis(500);

/// The interval at which the server sends HTTP/2 keep-alive pings on an idle connection.
pub const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(10);

/// The time that the server waits for the reply to a keep-alive ping.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum timeout of a peer request. Longer timeouts are capped.
pub const DEADLINE_MAX: Duration = Duration::from_secs(60);

/// How long the responder keeps working past a deadline, so that the requester times out first even if its clock lags
/// slightly.
pub const DEADLINE_GRACE: Duration = Duration::from_secs(1);
