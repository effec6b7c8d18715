//! [`Parser`] finds the requests in a buffer, without copying them.

use std::ops::Range;

use super::{ReplyError, inline, put_number};

/// The most words in a request. Frameworks clear a cache with one `DEL` of all its keys.
const WORDS_MAX: usize = 1 << 20;

/// The size limit of a request, which is Redis's limit for one argument. Up to here, a value that exceeds `max_value`
/// fails only its command, not the connection.
const REQUEST_LEN_MAX: usize = 512 << 20;

/// The words of a request, or some of them.
pub(crate) type Args<'a> = &'a [&'a [u8]];

/// Input after which the next request can't be found, so that the connection has to close.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum ProtocolError {
    Malformed(&'static str),
    NotBulk(u8),
    /// A web page can make a browser send commands as the body of a request.
    Http,
}

impl From<ProtocolError> for ReplyError {
    fn from(error: ProtocolError) -> Self {
        match error {
            ProtocolError::Malformed(reason) => format!("ERR Protocol error: {reason}").into(),
            ProtocolError::NotBulk(mark) => {
                format!("ERR Protocol error: expected '$', got '{}'", mark.escape_ascii()).into()
            }
            ProtocolError::Http => "ERR Protocol error: this port is for Redis clients, not for HTTP".into(),
        }
    }
}

/// Parses a buffer that grows. Each call resumes where the last one stopped, so a long request takes linear time.
#[derive(Default)]
pub(crate) struct Parser {
    words: Vec<Range<usize>>,
    /// Each complete request's part of `words`.
    requests: Vec<Range<usize>>,
    /// The bytes that the complete requests take.
    complete_len: usize,
    position: usize,
    /// How many words the current request still lacks.
    words_left: usize,
    /// Where the word that has not arrived in full will end.
    awaited_end: usize,
}

/// Complete requests, each with at least one word.
pub(crate) struct Requests<'a> {
    words: Vec<&'a [u8]>,
    requests: &'a [Range<usize>],
    /// The bytes that they take.
    pub(crate) len: usize,
}

impl Requests<'_> {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = Args<'_>> {
        self.requests.iter().map(|words| &self.words[words.clone()])
    }
}

impl Parser {
    /// Parses until `input` ends or `requests_max` are complete. Inline requests are unquoted in place. The requests
    /// before an error are valid.
    pub(crate) fn parse(&mut self, input: &mut [u8], requests_max: usize) -> Result<(), ProtocolError> {
        while self.requests.len() < requests_max {
            let parsed = match input.get(self.position) {
                None => None,
                Some(b'$') if self.words_left > 0 => self.parse_word(input)?,
                Some(mark) if self.words_left > 0 => return Err(ProtocolError::NotBulk(*mark)),
                Some(b'*') => self.parse_count(input)?,
                Some(_) => inline::parse(input, self.position, &mut self.words)?,
            };
            let Some(position) = parsed else { break };
            self.position = position;
            if self.words_left == 0 {
                let words = self.requests.last().map_or(0, |last| last.end)..self.words.len();
                if !words.is_empty() {
                    self.requests.push(words);
                }
                self.complete_len = position;
            }
        }
        Ok(())
    }

    /// Parses what [`encode_request`] has written.
    pub(crate) fn parse_all<'a>(&'a mut self, input: &'a mut [u8]) -> Result<Requests<'a>, ProtocolError> {
        self.parse(input, usize::MAX)?;
        if self.complete_len < input.len() {
            return Err(ProtocolError::Malformed("incomplete request"));
        }
        Ok(self.requests(input))
    }

    /// Returns the memory that the words take, here and in their [`Requests`].
    pub(crate) fn held_len(&self) -> usize {
        self.words.len() * (size_of::<Range<usize>>() + size_of::<&[u8]>())
    }

    /// Returns how long the input has to be for the current word to be complete, if that is known.
    pub(crate) fn awaited_len(&self) -> usize {
        self.awaited_end
    }

    pub(crate) fn complete_len(&self) -> usize {
        self.complete_len
    }

    pub(crate) fn requests<'a>(&'a self, input: &'a [u8]) -> Requests<'a> {
        let words = self.words.iter().map(|word| &input[word.clone()]).collect();
        Requests { words, requests: &self.requests, len: self.complete_len }
    }

    /// Starts over, after the caller has removed the complete requests from its buffer.
    pub(crate) fn reset(&mut self) {
        self.words.clear();
        self.words.shrink_to(1_024);
        self.requests.clear();
        (self.complete_len, self.position, self.words_left, self.awaited_end) = (0, 0, 0, 0);
    }

    fn parse_count(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let Some((count, end)) = length(input, self.position, WORDS_MAX, "invalid multibulk length")? else {
            return Ok(None);
        };
        self.words_left = count;
        Ok(Some(end))
    }

    fn parse_word(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let len_max = REQUEST_LEN_MAX.saturating_sub(self.position - self.complete_len);
        let Some((len, start)) = length(input, self.position, len_max, "invalid bulk length")? else { return Ok(None) };
        let end = start + len;
        let Some(line_end) = input.get(end..end + 2) else {
            self.awaited_end = end + 2;
            return Ok(None);
        };
        if line_end != b"\r\n" {
            return Err(ProtocolError::Malformed("invalid bulk length"));
        }
        self.words.push(start..end);
        self.words_left -= 1;
        Ok(Some(end + 2))
    }
}

/// Parses a line such as `$5` at `start`. Returns its number and its end, or `None` if it is incomplete.
#[inline]
fn length(
    input: &[u8],
    start: usize,
    max: usize,
    error: &'static str,
) -> Result<Option<(usize, usize)>, ProtocolError> {
    let (mut number, mut position) = (0_usize, start + 1);
    loop {
        let is_first = position == start + 1;
        match input[position..] {
            _ if number > max => break,
            [digit @ b'0'..=b'9', ..] if is_first || number > 0 => {
                number = number.saturating_mul(10).saturating_add(usize::from(digit - b'0'));
            }
            [b'\r', b'\n', ..] if !is_first => return Ok(Some((number, position + 2))),
            [] | [b'\r'] => return Ok(None),
            _ => break,
        }
        position += 1;
    }
    Err(ProtocolError::Malformed(error))
}

/// Appends one request, made of the words of `head` and `tail`.
pub(crate) fn encode_request(buffer: &mut Vec<u8>, head: Args<'_>, tail: Args<'_>) {
    put_number(buffer, b'*', head.len() + tail.len());
    for word in head.iter().chain(tail) {
        put_number(buffer, b'$', word.len());
        buffer.extend_from_slice(word);
        buffer.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use larder_core::testing::fuzz;

    use super::*;

    /// Returns each request as its words between bars, when the input arrives in pieces.
    fn parse(input: &[u8], piece_len: usize) -> (Vec<String>, Result<(), ProtocolError>) {
        let (mut parser, mut buffer) = (Parser::default(), Vec::new());
        let result = input.chunks(piece_len).try_for_each(|piece| {
            buffer.extend_from_slice(piece);
            parser.parse(&mut buffer, usize::MAX)
        });
        let requests = parser.requests(&buffer);
        (requests.iter().map(|words| String::from_utf8_lossy(&words.join(&b'|')).into_owned()).collect(), result)
    }

    const VALID: [(&str, &[&str]); 4] = [
        ("*2\r\n$3\r\nGET\r\n$2\r\n\r\n\r\n*0\r\n*1\r\n$0\r\n\r\n*2\r\n$1\r\na\r\n", &["GET|\r\n", ""]),
        ("PING\r\n\r\n  get \t a\n", &["PING", "get|a"]),
        ("set \"a b\\x41\\n\\\"\" 'c\\'\\n' \"\"\r\n", &["set|a bA\n\"|c'\\n|"]),
        ("SET version HTTP/1.1\r\n", &["SET|version|HTTP/1.1"]),
    ];

    #[test]
    fn requests_are_split_into_words() {
        for (input, expected) in VALID {
            let (requests, result) = parse(input.as_bytes(), 1);
            assert_eq!(requests, expected);
            assert_eq!(result, Ok(()));
        }
    }

    #[test]
    fn bad_input_is_refused_without_waiting_for_more() {
        use ProtocolError::{Http, Malformed, NotBulk};
        for (input, error) in [
            ("*1048577", Malformed("invalid multibulk length")),
            ("*00", Malformed("invalid multibulk length")),
            ("*1\r\n$536870913", Malformed("invalid bulk length")),
            ("*1\r\n$-", Malformed("invalid bulk length")),
            ("*1\r\n$1\r\nabc", Malformed("invalid bulk length")),
            ("*1\r\n:", NotBulk(b':')),
            ("get \"a\n", Malformed("unbalanced quotes in request")),
            ("get 'a'b\n", Malformed("unbalanced quotes in request")),
            (&"a".repeat(65_536), Malformed("too big inline request")),
            ("GET /a HTTP/1.1\r\n", Http),
            ("Host: a\r\n", Http),
        ] {
            assert_eq!(parse(format!("PING\n{input}").as_bytes(), 4_096), (vec!["PING".into()], Err(error)));
        }
    }

    #[test]
    fn fuzz_requests_parse_alike_however_they_arrive() {
        for case in fuzz::cases(&VALID.map(|(input, _)| input), 3_000) {
            assert_eq!(parse(&case.bytes, 1 + case.bytes.len() / 64), parse(&case.bytes, usize::MAX));
        }
    }
}
