//! Generates malformed HTTP requests from a seed.

use fastrand::Rng;

const HOSTILE_HEADERS: &[&str] = &[
    "Content-Length: 3\r\nTransfer-Encoding: chunked\r\n",
    "Transfer-Encoding: chunked\r\nContent-Length: 3\r\n",
    "Content-Length: 0\r\nContent-Length: 36\r\n",
    "Content-Length: 0\r\ncontent-length: 0\r\n",
    "Content-Length: 0,36\r\n",
    "Content-Length: +0\r\n",
    "Content-Length: -0\r\n",
    "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
    "Transfer-Encoding: chunked, gzip\r\n",
    "Transfer-Encoding : chunked\r\n",
    "X: y\r\n\tContent-Length: 36\r\n",
    "X: y\nContent-Length: 36\r\n",
    "X: a\0b\r\n",
    "Host: other\r\n",
];

const SPECIAL: &[u8] = b"\0\r\n\t :;,+-#%/?0159afxX\x7f\x80\xff";

/// The bytes to send on one connection, and bounds on the number of responses.
pub(crate) struct Script {
    pub(crate) bytes: Vec<u8>,
    /// An upper bound on the number of requests.
    pub(crate) len: usize,
    /// The number of leading requests that are valid and must get a response.
    pub(crate) valid_count: usize,
}

/// Generates a few pipelined requests. `valid_count` builds a valid request from an ID and a body, and `target` builds
/// the path of a malformed one. `smuggled` is only embedded where a correct parser would not treat it as a request.
pub(crate) fn generate_script(
    rng: &mut Rng,
    smuggled: &str,
    target: impl Fn(usize) -> String,
    good: impl Fn(&mut Rng, usize, &str) -> String,
) -> Script {
    let mut script = Script { bytes: Vec::new(), len: rng.usize(1..5), valid_count: 0 };
    let mut intact = true;
    for id in 0..script.len {
        // After a malformed request the framing is undefined, so stop embedding the smuggled request.
        let body = if intact { smuggled } else { "a plain body" };
        match rng.u8(..10) {
            0..5 => {
                script.bytes.extend(good(rng, id, body).bytes());
                script.valid_count += usize::from(intact);
            }
            5..7 => {
                let headers = *rng.choice(HOSTILE_HEADERS).expect("some");
                let target = target(id);
                script
                    .bytes
                    .extend(format!("POST {target} HTTP/1.1\r\nHost: h\r\n{headers}\r\n0\r\n\r\n{body}").bytes());
                intact = false;
            }
            7 => {
                script.bytes.extend(chunked(rng, &target(id)).bytes());
                intact = false;
            }
            _ => {
                let mut bytes = good(rng, id, "a plain body").into_bytes();
                mutate(rng, &mut bytes);
                script.bytes.extend(bytes);
                intact = false;
            }
        }
    }
    script
}

fn chunked(rng: &mut Rng, target: &str) -> String {
    let size = *rng
        .choice(&["5", "05", "5;x=y", "5 ", "-5", "+5", "5,5", "0x5", "ffffffffffffffff", "10000000000000005"])
        .expect("some");
    let end = *rng.choice(&["0\r\n\r\n", "0\r\nT: t\r\n\r\n", "0\n\n", "0\r\n", ""]).expect("some");
    format!("POST {target} HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n{size}\r\nhello\r\n{end}")
}

fn mutate(rng: &mut Rng, bytes: &mut Vec<u8>) {
    for _ in 0..rng.usize(1..4) {
        let at = rng.usize(..bytes.len());
        let special = *rng.choice(SPECIAL).expect("some");
        match rng.u8(..4) {
            0 => bytes[at] = special,
            1 => bytes.insert(at, special),
            2 => {
                bytes.drain(at..(at + rng.usize(1..6)).min(bytes.len()));
            }
            _ => bytes.truncate(at + 1),
        }
        if bytes.is_empty() {
            bytes.push(special);
        }
    }
}
