//! Seeded fuzzing for parsers: valid inputs first, then mutations of them.
//!
//! A target is a test whose name starts with `fuzz_` and that loops over [`cases`]. `cargo xtask fuzz parsers` runs
//! those tests for longer, by setting `LARDER_FUZZ_SECONDS` and `LARDER_FUZZ_SEED`.

use std::{
    cell::Cell,
    env, panic,
    sync::Once,
    thread,
    time::{Duration, Instant},
};

use fastrand::Rng;

/// The most mutations in one case. With more, few inputs get past a parser's first check.
const MUTATIONS_MAX: usize = 3;

/// Replacements for a decimal number.
const NUMBERS: [&str; 10] = [
    "",
    "0",
    "-1",
    "65536",
    "4294967296",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
    "99999999999999999999999",
    "1e999",
];

/// Bytes with a meaning in URLs, JSON, HTTP or terminals, a character of two bytes, and the longest varints.
const FRAGMENTS: [&[u8]; 18] = [
    b"\0",
    b"\r\n",
    b"\x1b[2J",
    b"\\n",
    b"\\u001b",
    b"\"",
    b"\\",
    b"%",
    b"/../",
    b"?",
    b"#",
    b",",
    b"=",
    b"null",
    "é".as_bytes(),
    b"\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
    b"\x80\x80\x80\x80\x80\x80\x80\x80\x80\x01",
];

thread_local! {
    /// The panics on this thread, including those that a runtime caught in a spawned task.
    static PANICS: Cell<usize> = const { Cell::new(0) };
}

/// One input for a parser. If the test fails while it exists, it prints its bytes and how to reproduce it.
pub struct FuzzCase {
    /// The input.
    pub bytes: Vec<u8>,
    /// The index of the corpus entry from which the input derives.
    pub entry: usize,
    /// Whether the input equals that entry.
    pub is_intact: bool,
    seed: Option<u64>,
    panics_before: usize,
}

impl Drop for FuzzCase {
    /// Fails the test if a task on this thread panicked during the case.
    #[expect(clippy::print_stderr, reason = "the test runner shows the output of a failed test")]
    fn drop(&mut self) {
        if PANICS.get() == self.panics_before {
            return;
        }
        eprintln!("the input, from corpus entry {}: b\"{}\"", self.entry, self.bytes.escape_ascii());
        if let Some(seed) = self.seed {
            eprintln!("to reproduce: cargo xtask fuzz parsers --seconds 1 --seed {seed}");
        }
        assert!(thread::panicking(), "a task panicked");
    }
}

/// Returns each entry of `corpus`, followed by `count` mutations. If `LARDER_FUZZ_SECONDS` is set, the mutations go on
/// for that long instead. `LARDER_FUZZ_SEED` is the seed of the first one.
///
/// ```
/// for case in larder_core::testing::fuzz::cases(&["42", "-7"], 100) {
///     let number = String::from_utf8_lossy(&case.bytes).parse::<i32>();
///     assert!(number.is_ok() || !case.is_intact);
/// }
/// ```
#[expect(clippy::disallowed_methods, reason = "the run must end in real time, even if the test pauses tokio's clock")]
pub fn cases(corpus: &[impl AsRef<[u8]>], count: u64) -> impl Iterator<Item = FuzzCase> {
    count_panics();
    let (start, time) = (Instant::now(), env_number("LARDER_FUZZ_SECONDS").map(Duration::from_secs));
    let first = env_number("LARDER_FUZZ_SEED").unwrap_or(1);
    let numbers = (0..).take_while(move |number| time.map_or(*number < count, |time| start.elapsed() < time));
    let mutated = numbers.map(move |number| {
        let seed = first.wrapping_add(number);
        let mut rng = Rng::with_seed(seed);
        let entry = rng.usize(..corpus.len());
        let mut bytes = corpus[entry].as_ref().to_vec();
        for _ in 0..rng.usize(1..=MUTATIONS_MAX) {
            let other = corpus[rng.usize(..corpus.len())].as_ref();
            mutate(&mut bytes, other, &mut rng);
        }
        (entry, bytes, Some(seed))
    });
    let intact = corpus.iter().enumerate().map(|(entry, bytes)| (entry, bytes.as_ref().to_vec(), None));
    intact.chain(mutated).map(|(entry, bytes, seed)| FuzzCase {
        is_intact: bytes == corpus[entry].as_ref(),
        bytes,
        entry,
        seed,
        panics_before: PANICS.get(),
    })
}

/// Asserts that a message can go into a log line or to a terminal as it is.
#[track_caller]
pub fn assert_printable(message: impl std::fmt::Display) {
    let message = message.to_string();
    assert!(!message.contains(char::is_control), "control characters in {message:?}");
}

/// Changes `bytes` in one place. `other` is a corpus entry to copy from.
fn mutate(bytes: &mut Vec<u8>, other: &[u8], rng: &mut Rng) {
    let at = rng.usize(..=bytes.len());
    let rest = bytes.len() - at;
    let fragment = FRAGMENTS[rng.usize(..FRAGMENTS.len())];
    let (replaced, with) = match rng.u8(..10) {
        0 => (at..at + rest, Vec::new()),
        1 => (at..at + rng.usize(..=rest.min(8)), Vec::new()),
        2 if rest > 0 => (at..at + 1, vec![bytes[at] ^ (1 << rng.u8(..8))]),
        2 | 3 => (at..at + rest.min(1), vec![[0, 1, 0x7f, 0xff, rng.u8(..)][rng.usize(..5)]]),
        4 => (at..at, fragment.to_vec()),
        // Overwriting keeps the lengths in a binary format valid.
        5 | 6 => (at..at + rest.min(fragment.len()), fragment.to_vec()),
        7 => (at..at, bytes[at..at + rng.usize(..=rest.min(32))].repeat(rng.usize(1..40))),
        8 => (at..at + rest, other[rng.usize(..=other.len())..].to_vec()),
        _ => {
            let start = at + bytes[at..].iter().take_while(|byte| !byte.is_ascii_digit()).count();
            let end = start + bytes[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
            (start..end, NUMBERS[rng.usize(..NUMBERS.len())].into())
        }
    };
    bytes.splice(replaced, with);
}

fn env_number(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")))
}

fn count_panics() {
    static INSTALL_HOOK: Once = Once::new();
    INSTALL_HOOK.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            PANICS.set(PANICS.get() + 1);
            report(panic);
        }));
    });
}
