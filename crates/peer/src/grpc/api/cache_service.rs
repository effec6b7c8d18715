//! The `larder.v1.Cache` service (`proto/larder/v1/cache.proto`). Each call behaves like the HTTP API request of the
//! same name.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::HeaderValue;
use larder_core::{
    Answer, Clock, Error, ErrorKind, Group, Node, Value, Version, check_group_name,
    group::{MARKS_AT_ONCE_MAX, WriteOptions},
    internal::Gathered,
    peer::{Condition, WriteOp},
    stats::GetOutcome,
    store::TagList,
};
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{
    DeleteRequest, DeleteResponse, Failed, GetManyRequest, GetManyResponse, GetRequest, GetResponse, InvalidateRequest,
    InvalidateResponse, KeyAnswer, NotFound, PutRequest, PutResponse, cache_server::Cache, call::ClientCall,
    condition::When, key_answer,
};
use crate::{
    grpc::{api, limits::LONG_MESSAGE_LEN, status, wire::convert::millis},
    security::{Caller, Permission},
};

/// The media type used if neither the origin nor the writer set one.
const DEFAULT_CONTENT_TYPE: &str = "application/octet-stream";

/// The error of a key whose value would make the response to a `GetMany` too long.
const RESPONSE_FULL: &str = "the response is full: request this key in another call";

/// What the answer for one key usually needs besides its value.
const ANSWER_METADATA_LEN: usize = 256;

pub(super) struct CacheService(pub(super) Node);

#[tonic::async_trait]
impl Cache for CacheService {
    #[inline]
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let (call, caller, GetRequest { group, key, known_version }) = split_request(request)?;
        let group = self.group(&group, &caller, Permission::Read)?;
        let start = Instant::now();
        let answer = group.get(&key, call.time_left()).await;
        group.stats().get_durations.of(GetOutcome::of(&answer)).observe(start.elapsed());
        let mut value = to_api_value(answer.map_err(status::from_error)?, self.0.identity().cluster_clock())
            .map_err(|cache_status| status::not_found(&cache_status))?;
        let unchanged = !value.version.is_empty() && value.version == known_version;
        if unchanged {
            value.data = Bytes::new();
        }
        call.reserve_response(reservation_len(value.data.len(), value.content_type.len()))
            .await
            .map_err(status::from_error)?;
        Ok(Response::new(GetResponse { value: Some(value), unchanged }))
    }

    #[inline]
    async fn get_many(&self, request: Request<GetManyRequest>) -> Result<Response<GetManyResponse>, Status> {
        let (call, caller, GetManyRequest { group, keys }) = split_request(request)?;
        let group = self.group(&group, &caller, Permission::Read)?;
        loop {
            let mut values_len = 0;
            let reserve = |len| {
                values_len = len;
                call.try_reserve_response(len)
            };
            let gathered = group.reads().gather_answers(&keys, call.time_left(), RESPONSE_FULL, reserve).await;
            let lacking_len = match gathered.map_err(status::from_error)? {
                Gathered::NoRoom { values_len } => reservation_len(values_len, keys.len() * ANSWER_METADATA_LEN),
                Gathered::Answers(answers) => {
                    let clock = self.0.identity().cluster_clock();
                    let answers = answers.into_iter().map(|answer| key_answer(answer, clock)).collect();
                    let response = GetManyResponse { answers };
                    let len = reservation_len(values_len, response.encoded_len() - values_len);
                    if call.try_reserve_response(len) {
                        return Ok(Response::new(response));
                    }
                    len
                }
            };
            call.reserve_response(lacking_len).await.map_err(status::from_error)?;
        }
    }

    #[inline]
    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (call, caller, request) = split_request(request)?;
        let PutRequest { group, key, value, content_type, ttl_ms, condition, tags, idempotency_key } = request;
        let group = self.group(&group, &caller, Permission::Write)?;
        // With an origin, a TTL of 0 writes the value without caching it. Without an origin, the value would be lost.
        if ttl_ms == Some(0) && !group.has_origin() {
            return Err(invalid(
                "a ttl of 0 would discard the value: call Delete to remove it, or omit ttl_ms or set it to at least 1",
            ));
        }
        let value = with_content_type(Value::new(value), content_type)?.with_tag_list(parse_tags(&tags)?);
        let op = WriteOp::Put { value, ttl: ttl_ms.map(Duration::from_millis) };
        let options = write_options(&call, condition, idempotency_key)?;
        let version = group.write(&key, op, options).await.map_err(status::from_error)?;
        Ok(Response::new(PutResponse { version: format_version(version) }))
    }

    #[inline]
    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        let (call, caller, DeleteRequest { group, key, condition, idempotency_key }) = split_request(request)?;
        let group = self.group(&group, &caller, Permission::Write)?;
        let options = write_options(&call, condition, idempotency_key)?;
        group.write(&key, WriteOp::Delete, options).await.map_err(status::from_error)?;
        Ok(Response::new(DeleteResponse {}))
    }

    #[inline]
    async fn invalidate(&self, request: Request<InvalidateRequest>) -> Result<Response<InvalidateResponse>, Status> {
        let (call, caller, InvalidateRequest { group, keys, tags, all }) = split_request(request)?;
        let group = self.group(&group, &caller, Permission::Write)?;
        if keys.is_empty() && tags.is_empty() && !all {
            return Err(invalid("nothing to invalidate: give keys or tags, or set all"));
        }
        if tags.len() > MARKS_AT_ONCE_MAX {
            return Err(invalid(&format!("{} tags in one request: the limit is {MARKS_AT_ONCE_MAX}", tags.len())));
        }
        let tags: Vec<&[u8]> = tags.iter().map(|name| trim_tag(name)).collect();
        group
            .invalidations()
            .invalidate_selection(&keys, &tags, all, call.time_left())
            .await
            .map_err(status::from_error)?;
        Ok(Response::new(InvalidateResponse {}))
    }

    async fn sync(&self, request: Request<api::SyncRequest>) -> Result<Response<api::SyncResponse>, Status> {
        let (call, caller, api::SyncRequest { group }) = split_request(request)?;
        let synced = if group.is_empty() {
            caller.require(Permission::Read).map_err(status::from_error)?;
            self.0.sync(|name| caller.covers(name.as_bytes()), call.time_left()).await
        } else {
            self.group(&group, &caller, Permission::Read)?.sync(call.time_left()).await
        };
        synced.map_err(status::from_error)?;
        Ok(Response::new(api::SyncResponse {}))
    }
}

impl CacheService {
    /// Looks up a group for a caller that needs `permission` in it. A malformed name fails as `bad-request` rather than
    /// `unknown-group`.
    fn group(&self, name: &str, caller: &Caller, permission: Permission) -> Result<Group, Status> {
        caller.require_in(permission, name.as_bytes()).map_err(status::from_error)?;
        let unknown = |unknown| check_group_name(name).err().unwrap_or(unknown);
        self.0.group(name).map_err(|error| status::from_error(unknown(error)))
    }
}

/// Splits a request into its call state, its sender and its message.
pub(super) fn split_request<M>(mut request: Request<M>) -> Result<(Arc<ClientCall>, Caller, M), Status> {
    // The listener attaches both to every request.
    let extensions = request.extensions_mut();
    let attached = extensions.remove::<Arc<ClientCall>>().zip(extensions.remove::<Caller>());
    let (call, caller) = attached.ok_or_else(|| Status::internal("the call state is missing"))?;
    Ok((call, caller, request.into_inner()))
}

/// Converts a get result to its API message. If the key was not found, returns the cache status as the error.
fn to_api_value(answer: Answer, clock: &dyn Clock) -> Result<api::Value, String> {
    let (cache_status, age) = (answer.cache_status().into_owned(), answer.age(clock));
    let Answer { value: Some(value), version, ttl_left, .. } = answer else { return Err(cache_status) };
    Ok(api::Value {
        content_type: value.content_type().unwrap_or(DEFAULT_CONTENT_TYPE).to_owned(),
        data: value.into_bytes(),
        version: format_version(version),
        age_ms: millis(age),
        ttl_left_ms: ttl_left.map(millis),
        cache_status,
    })
}

/// Returns the number of bytes to reserve for a response. Metadata, such as media types and errors, counts only if it
/// is large.
fn reservation_len(values_len: usize, metadata_len: usize) -> usize {
    if metadata_len > LONG_MESSAGE_LEN { values_len + metadata_len } else { values_len }
}

/// Converts the result for one key of a `GetMany` call.
fn key_answer(answer: Result<Answer, Error>, clock: &dyn Clock) -> KeyAnswer {
    let outcome = match answer.map(|answer| to_api_value(answer, clock)) {
        Err(error) => key_answer::Outcome::Failed(to_api_error(&error)),
        Ok(Err(cache_status)) => key_answer::Outcome::NotFound(NotFound { cache_status }),
        Ok(Ok(value)) => key_answer::Outcome::Value(value),
    };
    KeyAnswer { outcome: Some(outcome) }
}

fn to_api_error(error: &Error) -> Failed {
    Failed {
        r#type: error.kind().slug().to_owned(),
        message: error.message().to_owned(),
        retry_after_ms: error.retry_after().map(millis),
    }
}

fn format_version(version: Option<Version>) -> String {
    version.map_or(String::new(), |version| version.to_string())
}

/// Rejects unknown conditions, because ignoring one would make the write unconditional.
fn parse_condition(condition: Option<api::Condition>) -> Result<Condition, Status> {
    let Some(condition) = condition else { return Ok(Condition::Always) };
    match condition.when {
        Some(When::IfAbsent(true)) => Ok(Condition::IfAbsent),
        Some(When::IfAbsent(false)) => Ok(Condition::Always),
        Some(When::IfVersion(version)) => version
            .parse()
            .map(Condition::IfVersion)
            .map_err(|_| invalid("a version has 24 hexadecimal digits: use one returned by Get or Put")),
        None => Err(invalid("unknown condition: set if_version or if_absent")),
    }
}

/// Sets the value's media type. It must be a valid header value, because the HTTP API returns it as `Content-Type`.
fn with_content_type(value: Value, content_type: String) -> Result<Value, Status> {
    if content_type.is_empty() {
        return Ok(value);
    }
    if HeaderValue::from_bytes(content_type.as_bytes()).is_err() {
        return Err(invalid("invalid content type: use a media type such as application/json"));
    }
    Ok(value.with_content_type(content_type))
}

fn write_options(
    call: &ClientCall,
    condition: Option<api::Condition>,
    idempotency_key: String,
) -> Result<WriteOptions, Status> {
    let idempotency_key = (!idempotency_key.is_empty()).then(|| Arc::from(idempotency_key));
    Ok(WriteOptions { condition: parse_condition(condition)?, idempotency_key, timeout: call.time_left() })
}

/// Strips whitespace around a tag name, as the HTTP API does.
fn trim_tag(tag: &str) -> &[u8] {
    tag.as_bytes().trim_ascii()
}

fn parse_tags(names: &[String]) -> Result<TagList, Status> {
    TagList::from_names(names.iter().map(|name| trim_tag(name)))
        .ok_or_else(|| invalid(&format!("a value can have {} tags at most: remove some", TagList::LEN_MAX)))
}

fn invalid(message: &str) -> Status {
    status::from_error(Error::new(ErrorKind::Invalid, message))
}
