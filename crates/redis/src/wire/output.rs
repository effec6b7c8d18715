//! [`Output`] encodes replies, and holds them until they are sent.

use std::{collections::VecDeque, io::IoSlice, mem};

use bytes::{Buf, Bytes};

use super::{Protocol, Reply, format_float, put_number};

/// A value of this size is sent from the store instead of being copied.
const SHARED_LEN_MIN: usize = 16 << 10;

/// With this many bytes waiting, much smaller values are sent from the store too, so a large reply copies little.
const LONG_OUTPUT_LEN: usize = 1 << 20;
const SHARED_IN_LONG_OUTPUT_LEN_MIN: usize = 1 << 10;

/// The capacity that a connection keeps between its replies.
const KEPT_CAPACITY_MAX: usize = 32 << 10;

#[derive(Default)]
pub(crate) struct Output {
    pub(crate) protocol: Protocol,
    /// The bytes that precede `tail`. No chunk is empty.
    chunks: VecDeque<Bytes>,
    chunks_len: usize,
    tail: Vec<u8>,
}

impl Output {
    pub(crate) fn push(&mut self, reply: Reply) {
        match (reply, self.protocol) {
            (Reply::Null, Protocol::Resp2) => self.tail.extend_from_slice(b"$-1\r\n"),
            (Reply::NullArray, Protocol::Resp2) => self.tail.extend_from_slice(b"*-1\r\n"),
            (Reply::Null | Reply::NullArray, Protocol::Resp3) => self.tail.extend_from_slice(b"_\r\n"),
            (Reply::Boolean(is_true), Protocol::Resp2) => self.push(Reply::count(is_true)),
            (Reply::Boolean(is_true), Protocol::Resp3) => self.put_line(b'#', if is_true { "t" } else { "f" }),
            (Reply::Double(number), Protocol::Resp2) => self.push(Reply::bulk(format_float(number, None))),
            (Reply::Double(number), Protocol::Resp3) => self.put_line(b',', &format_float(number, None)),
            (Reply::Status(text), _) => self.put_line(b'+', &text),
            (Reply::Error(error), _) => self.put_line(b'-', &error.text),
            (Reply::Integer(number), _) => put_number(&mut self.tail, b':', number),
            (Reply::Bulk(value), _) => {
                put_number(&mut self.tail, b'$', value.len());
                self.put_bytes(value);
                self.tail.extend_from_slice(b"\r\n");
            }
            (Reply::Encoded(bytes), _) => self.put_bytes(bytes),
            (Reply::Members(set), _) => self.push(Reply::set(set.members())),
            (Reply::Map(items), Protocol::Resp3) => {
                put_number(&mut self.tail, b'%', items.len() / 2);
                items.into_iter().for_each(|item| self.push(item));
            }
            (Reply::Set(items), Protocol::Resp3) => {
                put_number(&mut self.tail, b'~', items.len());
                items.into_iter().for_each(|item| self.push(item));
            }
            (Reply::Push(items), Protocol::Resp3) => {
                put_number(&mut self.tail, b'>', items.len());
                items.into_iter().for_each(|item| self.push(item));
            }
            (Reply::Publishing(publication), _) => self.push(publication.reply.unwrap_or_default()),
            (Reply::Pairs(items), Protocol::Resp3) => {
                self.begin_array(items.len() / 2);
                for (index, item) in items.into_iter().enumerate() {
                    if index.is_multiple_of(2) {
                        self.begin_array(2);
                    }
                    self.push(item);
                }
            }
            (
                Reply::Array(items) | Reply::Push(items) | Reply::Map(items) | Reply::Set(items) | Reply::Pairs(items),
                _,
            ) => {
                self.begin_array(items.len());
                items.into_iter().for_each(|item| self.push(item));
            }
        }
    }

    /// Frees the memory that earlier replies have left.
    pub(crate) fn shrink(&mut self) {
        self.tail.shrink_to_fit();
        self.chunks.shrink_to_fit();
    }

    pub(crate) fn capacity(&self) -> usize {
        self.tail.capacity() + self.chunks.capacity() * size_of::<Bytes>()
    }

    /// Makes an array of the next `len` replies.
    pub(crate) fn begin_array(&mut self, len: usize) {
        put_number(&mut self.tail, b'*', len);
    }

    /// Replaces control characters, with which a client's text could pass for another reply.
    fn put_line(&mut self, mark: u8, text: &str) {
        self.tail.push(mark);
        self.tail.extend(text.bytes().map(|byte| if byte.is_ascii_control() { b' ' } else { byte }));
        self.tail.extend_from_slice(b"\r\n");
    }

    fn put_bytes(&mut self, bytes: impl AsRef<[u8]> + Send + 'static) {
        let slice = bytes.as_ref();
        if slice.len() < SHARED_IN_LONG_OUTPUT_LEN_MIN
            || slice.len() < SHARED_LEN_MIN && self.remaining() < LONG_OUTPUT_LEN
        {
            return self.tail.extend_from_slice(slice);
        }
        self.close_tail();
        self.chunks_len += slice.len();
        self.chunks.push_back(Bytes::from_owner(bytes));
    }

    fn close_tail(&mut self) {
        if !self.tail.is_empty() {
            self.chunks_len += self.tail.len();
            self.chunks.push_back(mem::take(&mut self.tail).into());
        }
    }
}

impl Buf for Output {
    fn remaining(&self) -> usize {
        self.chunks_len + self.tail.len()
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&self.tail, |chunk| chunk)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let chunks = self.chunks.iter().map(|chunk| &chunk[..]).chain([&self.tail[..]]);
        for (slice, chunk) in slices.iter_mut().zip(chunks) {
            *slice = IoSlice::new(chunk);
        }
        slices.len().min(self.chunks.len() + usize::from(!self.tail.is_empty()))
    }

    fn advance(&mut self, mut len: usize) {
        if len == self.remaining() {
            len -= self.tail.len();
            self.tail.clear();
            self.tail.shrink_to(KEPT_CAPACITY_MAX);
        }
        self.close_tail();
        self.chunks_len -= len;
        while let Some(first) = self.chunks.front_mut() {
            if len < first.len() {
                return first.advance(len);
            }
            len -= first.len();
            self.chunks.pop_front();
        }
    }
}
