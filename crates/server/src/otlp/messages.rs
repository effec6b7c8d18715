//! The messages of OTLP's trace service (`opentelemetry/proto/trace/v1/trace.proto`), with the fields that Larder uses.
//!
//! A test decodes them with OpenTelemetry's own definitions.

use std::collections::BTreeMap;

use bytes::Bytes;
use larder_core::trace::{AttributeValue, Span, SpanKind, TraceContext};
use prost::Message;

/// `Span.flags` and `Link.flags` for a sampled context.
const SAMPLED: u32 = 1;

/// `Status.code` for a failure.
const STATUS_ERROR: i32 = 2;

#[derive(Message)]
struct ExportRequest {
    #[prost(message, repeated, tag = "1")]
    resource_spans: Vec<ResourceSpans>,
}

#[derive(Message)]
struct ResourceSpans {
    #[prost(message, required, tag = "1")]
    resource: Resource,
    #[prost(message, repeated, tag = "2")]
    scope_spans: Vec<ScopeSpans>,
}

/// Describes the process that the spans come from.
#[derive(Clone, Message)]
pub(super) struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<OtlpKeyValue>,
}

#[derive(Message)]
struct ScopeSpans {
    #[prost(message, required, tag = "1")]
    scope: InstrumentationScope,
    #[prost(message, repeated, tag = "2")]
    spans: Vec<OtlpSpan>,
}

#[derive(Message)]
struct InstrumentationScope {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    version: String,
}

#[derive(Message)]
struct OtlpSpan {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    span_id: Vec<u8>,
    #[prost(string, tag = "3")]
    trace_state: String,
    #[prost(bytes = "vec", tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<OtlpKeyValue>,
    #[prost(message, repeated, tag = "13")]
    links: Vec<SpanLink>,
    #[prost(message, optional, tag = "15")]
    status: Option<SpanStatus>,
    #[prost(fixed32, tag = "16")]
    flags: u32,
}

#[derive(Message)]
struct SpanLink {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    span_id: Vec<u8>,
    #[prost(fixed32, tag = "6")]
    flags: u32,
}

#[derive(Message)]
struct SpanStatus {
    #[prost(string, tag = "2")]
    message: String,
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Clone, Message)]
struct OtlpKeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, required, tag = "2")]
    value: AnyValue,
}

/// A `oneof`, so at most one field is set.
#[derive(Clone, Message)]
struct AnyValue {
    #[prost(string, optional, tag = "1")]
    text: Option<String>,
    #[prost(bool, optional, tag = "2")]
    flag: Option<bool>,
    #[prost(int64, optional, tag = "3")]
    integer: Option<i64>,
}

#[derive(Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Message)]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_spans: i64,
    #[prost(string, tag = "2")]
    error_message: String,
}

impl Resource {
    /// Takes the last of the attributes with one key, and leaves out the empty ones.
    pub(super) fn new(attributes: impl Iterator<Item = (String, String)>) -> Self {
        let attributes = BTreeMap::from_iter(attributes.filter(|(_, text)| !text.is_empty()));
        Self { attributes: attributes.into_iter().map(|(key, text)| key_value((&key, text.into()))).collect() }
    }
}

/// Returns the body of a request that exports `spans`.
pub(super) fn encode_request(resource: &Resource, spans: Vec<Span>) -> Bytes {
    let scope = InstrumentationScope { name: "larder".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() };
    let scope_spans = vec![ScopeSpans { scope, spans: spans.into_iter().map(convert_span).collect() }];
    let resource_spans = vec![ResourceSpans { resource: resource.clone(), scope_spans }];
    ExportRequest { resource_spans }.encode_to_vec().into()
}

/// Returns how many spans a successful response rejects and why, if it rejects any.
pub(super) fn decode_rejection(body: Bytes) -> Option<(u64, String)> {
    let PartialSuccess { rejected_spans, error_message } = ExportResponse::decode(body).ok()?.partial_success?;
    Some((u64::try_from(rejected_spans).ok().filter(|spans| *spans > 0)?, error_message))
}

fn convert_span(span: Span) -> OtlpSpan {
    let ids = |context: TraceContext| (context.trace_id().to_be_bytes().into(), context.span_id().to_be_bytes().into());
    let (trace_id, span_id) = ids(span.context);
    let links = span.links.into_iter().map(ids);
    let nanos = u64::try_from(span.duration.as_nanos()).unwrap_or(u64::MAX);
    OtlpSpan {
        trace_id,
        span_id,
        trace_state: span.trace_state.as_deref().unwrap_or_default().to_owned(),
        parent_span_id: span.parent_id.map_or(Vec::new(), |id| id.to_be_bytes().into()),
        name: span.name.to_owned(),
        kind: match span.kind {
            SpanKind::Server => 2,
            SpanKind::Client => 3,
            _ => 1,
        },
        start_time_unix_nano: span.start_unix_nanos,
        end_time_unix_nano: span.start_unix_nanos.saturating_add(nanos),
        attributes: span.attributes.into_iter().map(key_value).collect(),
        links: links.map(|(trace_id, span_id)| SpanLink { trace_id, span_id, flags: SAMPLED }).collect(),
        status: span.error.map(|message| SpanStatus { message, code: STATUS_ERROR }),
        flags: SAMPLED,
    }
}

fn key_value((key, value): (&str, AttributeValue)) -> OtlpKeyValue {
    let value = match value {
        AttributeValue::Text(text) => AnyValue { text: Some(text.into_owned()), ..AnyValue::default() },
        AttributeValue::Boolean(flag) => AnyValue { flag: Some(flag), ..AnyValue::default() },
        AttributeValue::Integer(integer) => AnyValue { integer: Some(integer), ..AnyValue::default() },
        _ => AnyValue::default(),
    };
    OtlpKeyValue { key: key.to_owned(), value }
}
