//! `count`: compares the instructions per request with a recorded baseline.
//!
//! On a shared machine, timing noise can hide even a twofold slowdown. Valgrind's callgrind counts instructions
//! instead, which is repeatable. This module runs `larder-count` under callgrind for each kind of request.
//!
//! The program is built with [`OPTIMIZED`]. A release build inlines more and executes 10% to 40% fewer instructions.
//!
//! A regression fails `cargo xtask test`. Either fix it or update the baseline, which makes the cost visible in the
//! diff.

use std::{collections::VecDeque, fmt, fs, process::Command, sync::Mutex, thread};

use crate::{
    TaskResult,
    command::{OPTIMIZED, cargo, run},
    needs, workspace,
};

/// The cache sizes to measure, in keys. The cost of a request must not depend on the size.
const KEYS: [usize; 2] = [1_000, 100_000];

/// The cache sizes for `--long`.
const KEYS_LONG: [usize; 2] = [1_000, 3_000_000];

/// The allowed relative deviation from the baseline. Unrelated changes can move a count by 1% or 2% through inlining.
const DIFFERENCE_MAX: f64 = 0.05;

/// The allowed relative increase from the small cache to the large one.
const GROWTH_MAX: f64 = 0.10;

/// `--update` ignores relative changes below this, so that a commit only shows the counts it affected.
const UPDATE_THRESHOLD: f64 = 0.01;

/// The function of `larder-count` whose instructions are counted.
const COUNTED_FUNCTION: &str = "larder_count::collected*";

const BASELINE_PATH: &str = "crates/count/figures.txt";

const BASELINE_HEADER: &str = "\
# Instructions a request, at a node that holds 1,000 keys and at one that holds 100,000.
# `cargo xtask count --update` writes this file. CONTRIBUTING.md says when.
";

/// The instruction counts for one kind of request.
#[derive(Clone, Debug, PartialEq)]
struct RequestCost {
    request: String,
    /// Instructions per request, for each cache size.
    counts: [u64; 2],
}

/// The recorded counts, as stored in [`BASELINE_PATH`].
#[derive(Debug, PartialEq)]
struct Baseline {
    /// The compiler version. Counts from different compilers are not comparable.
    compiler: String,
    figures: Vec<RequestCost>,
}

/// `count [--update | --long] [REQUEST…]`.
pub(crate) fn count(arguments: &[&str]) -> TaskResult {
    let (options, requests): (Vec<&str>, Vec<&str>) = arguments.iter().partition(|argument| argument.starts_with("--"));
    needs::VALGRIND.require()?;
    match options.as_slice() {
        [] => compare(&requests),
        ["--update"] => update(&requests),
        ["--long"] => {
            let figures = measure(&requests, KEYS_LONG)?;
            fail_if_any(&growth_errors(&figures))
        }
        _ => Err("`count` takes --update or --long, and the names of requests.".into()),
    }
}

fn compare(requests: &[&str]) -> TaskResult {
    let (record, compiler) = (Baseline::read()?, compiler()?);
    let figures = measure(requests, KEYS)?;
    let mut errors = growth_errors(&figures);
    let differing = record.deviations(&figures, requests.is_empty());
    if record.compiler == compiler {
        errors.extend(differing);
    } else if !differing.is_empty() {
        println!(
            "The recorded figures are from {}, but this is {compiler}. So these are only warnings:",
            record.compiler
        );
        println!("{}", differing.join("\n"));
    }
    fail_if_any(&errors)
}

fn update(requests: &[&str]) -> TaskResult {
    let compiler = compiler()?;
    let record = Baseline::read().ok().filter(|record| record.compiler == compiler);
    if record.is_none() && !requests.is_empty() {
        return Err("The recorded figures are from another compiler: record all of them.".into());
    }
    let figures = measure(requests, KEYS)?;
    let errors = growth_errors(&figures);
    let record = Baseline {
        compiler,
        figures: record.map_or(figures.clone(), |record| record.updated(figures, requests.is_empty())),
    };
    fs::write(workspace::root().join(BASELINE_PATH), record.to_string())?;
    fail_if_any(&errors)
}

fn fail_if_any(errors: &[String]) -> TaskResult {
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n").into()) }
}

impl Baseline {
    fn read() -> TaskResult<Self> {
        let text = fs::read_to_string(workspace::root().join(BASELINE_PATH))
            .map_err(|error| format!("{BASELINE_PATH}: {error}."))?;
        Self::parse(&text)
            .ok_or_else(|| format!("{BASELINE_PATH} can't be read: regenerate it with `count --update`.").into())
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let compiler = lines.next()?.to_owned();
        let figures = lines.map(|line| {
            let mut words = line.split_whitespace();
            let request = words.next()?.to_owned();
            let mut count = || words.next()?.replace(',', "").parse().ok();
            Some(RequestCost { request, counts: [count()?, count()?] })
        });
        Some(Self { compiler, figures: figures.collect::<Option<_>>()? })
    }

    fn get(&self, request: &str) -> Option<&RequestCost> {
        self.figures.iter().find(|figure| figure.request == request)
    }

    /// Returns a message for each count that deviates from the baseline. If `is_complete`, also reports baseline
    /// entries that were not measured.
    fn deviations(&self, figures: &[RequestCost], is_complete: bool) -> Vec<String> {
        let mut errors = Vec::new();
        for RequestCost { request, counts } in figures {
            let Some(recorded) = self.get(request) else {
                errors.push(format!("{request} is not recorded: run `cargo xtask count --update`."));
                continue;
            };
            let changes = recorded.counts.iter().zip(counts).map(|(old, new)| relative_change(*old, *new));
            let change = changes.fold(0.0, |most: f64, change| if change.abs() > most.abs() { change } else { most });
            let (old, new) = (recorded.counts, counts);
            let percent = change.abs() * 100.0;
            if change > DIFFERENCE_MAX {
                errors.push(format!(
                    "{request} takes {percent:.0}% more instructions than recorded ({old:?}, now {new:?}). Make it cheaper again; \
                     or, if it is worth that, record it with `cargo xtask count --update` and say why in the commit."
                ));
            } else if change < -DIFFERENCE_MAX {
                // An unrecorded improvement could regress again unnoticed.
                errors.push(format!(
                    "{request} takes {percent:.0}% fewer instructions than recorded ({old:?}, now {new:?}). To keep the gain, record \
                     it with `cargo xtask count --update`."
                ));
            }
        }
        let removed =
            self.figures.iter().filter(|old| is_complete && figures.iter().all(|new| new.request != old.request));
        errors.extend(removed.map(|old| format!("{} is recorded and not counted any more.", old.request)));
        errors
    }

    /// Returns the new baseline entries. If `is_complete`, drops the entries that were not measured.
    fn updated(&self, figures: Vec<RequestCost>, is_complete: bool) -> Vec<RequestCost> {
        let is_same = |old: &RequestCost, new: &RequestCost| {
            old.counts.iter().zip(&new.counts).all(|(old, new)| relative_change(*old, *new).abs() < UPDATE_THRESHOLD)
        };
        let mut updated = if is_complete { Vec::new() } else { self.figures.clone() };
        for new in figures {
            let figure = self.get(&new.request).filter(|old| is_same(old, &new)).cloned().unwrap_or(new);
            match updated.iter_mut().find(|old| old.request == figure.request) {
                Some(old) => *old = figure,
                None => updated.push(figure),
            }
        }
        updated
    }
}

impl fmt::Display for Baseline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{BASELINE_HEADER}\n{}\n", self.compiler)?;
        self.figures.iter().try_for_each(|figure| writeln!(f, "{figure}"))
    }
}

impl fmt::Display for RequestCost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { request, counts: [few, many] } = self;
        write!(f, "{request:<20} {few:>9} {many:>9}")
    }
}

fn relative_change(old: u64, new: u64) -> f64 {
    (new as f64 - old as f64) / old.max(1) as f64
}

/// Returns a message for each request whose cost grows with the cache size. Updating the baseline does not silence
/// these.
fn growth_errors(figures: &[RequestCost]) -> Vec<String> {
    let growing = figures.iter().filter(|figure| relative_change(figure.counts[0], figure.counts[1]) > GROWTH_MAX);
    let message = |RequestCost { request, counts: [few, many] }: &RequestCost| {
        format!(
            "{request} grows with the number of keys: {few} instructions at a node with few, {many} at one with many."
        )
    };
    growing.map(message).collect()
}

/// Returns the compiler's version and host target.
fn compiler() -> TaskResult<String> {
    let output = Command::new("rustc").args(["--version", "--verbose"]).current_dir(workspace::root()).output()?;
    let version_info = String::from_utf8(output.stdout)?;
    let host = version_info.lines().find_map(|line| line.strip_prefix("host: "));
    let (version, host) = version_info.lines().next().zip(host).ok_or("rustc did not report its version.")?;
    Ok(format!("{version} {host}"))
}

/// Measures the named requests, or all if none is named, and prints the results.
fn measure(requests: &[&str], keys: [usize; 2]) -> TaskResult<Vec<RequestCost>> {
    run(&mut build())?;
    let program = Command::new(program()).output()?;
    let known = String::from_utf8(program.stdout)?;
    if let Some(unknown) = requests.iter().find(|request| known.lines().all(|known| known != **request)) {
        return Err(format!("There is no request `{unknown}`. There are:\n{known}").into());
    }
    let counted: Vec<&str> = known.lines().filter(|name| requests.is_empty() || requests.contains(name)).collect();
    // Start with the large caches, which take longest.
    let runs =
        keys.iter().enumerate().rev().flat_map(|(index, keys)| counted.iter().map(move |name| (*name, index, *keys)));
    let queue: Mutex<VecDeque<(&str, usize, usize)>> = Mutex::new(runs.collect());
    let counts = Mutex::new(Vec::new());
    let work = || {
        let next = || queue.lock().ok()?.pop_front();
        while let Some((name, index, keys)) = next() {
            let count = count_one(name, keys).map_err(|error| error.to_string());
            if let Ok(mut counts) = counts.lock() {
                counts.push((name, index, count));
            }
        }
    };
    thread::scope(|scope| {
        let workers = thread::available_parallelism().map_or(1, usize::from);
        (0..workers).for_each(|_| drop(scope.spawn(work)));
    });
    let mut figures: Vec<RequestCost> =
        counted.iter().map(|name| RequestCost { request: (*name).to_owned(), counts: [0; 2] }).collect();
    for (name, index, count) in counts.into_inner().map_err(|_| "A measurement thread panicked.")? {
        let figure = figures.iter_mut().find(|figure| figure.request == name);
        let count = count?;
        figure.into_iter().for_each(|figure| figure.counts[index] = count);
    }
    println!("{:<20} {:>9} {:>9}", "keys", keys[0], keys[1]);
    figures.iter().for_each(|figure| println!("{figure}"));
    Ok(figures)
}

/// Returns the command that builds `larder-count`.
fn build() -> Command {
    cargo(["build", "--locked", "--package", "larder-count"].iter().chain(&OPTIMIZED))
}

fn program() -> std::path::PathBuf {
    workspace::root().join("target/debug/larder-count")
}

/// Runs callgrind and returns the instructions per request.
fn count_one(name: &str, keys: usize) -> TaskResult<u64> {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--instr-atstart=no", "--callgrind-out-file=/dev/null"])
        .arg(format!("--toggle-collect={COUNTED_FUNCTION}"))
        .arg(program())
        .args([name, &keys.to_string()])
        .output()?;
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let requests: Option<u64> = stdout.trim().parse().ok();
    let collected = stderr.lines().find_map(|line| line.split_once("Collected : ")?.1.trim().parse::<u64>().ok());
    match (output.status.success(), requests, collected) {
        (true, Some(requests @ 1..), Some(collected @ 1..)) => Ok(collected / requests),
        _ => Err(format!("{name} could not be counted with {keys} keys: {stderr}").into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(request: &str, counts: [u64; 2]) -> RequestCost {
        RequestCost { request: request.to_owned(), counts }
    }

    fn record(figures: impl Into<Vec<RequestCost>>) -> Baseline {
        Baseline {
            compiler: "rustc 1.95.0 (59807616e 2026-04-14) x86_64-unknown-linux-gnu".to_owned(),
            figures: figures.into(),
        }
    }

    #[test]
    fn baseline_round_trips_through_text() {
        let record = record([figure("hit", [597, 599]), figure("claim-all-slots", [4_000_000, 4_000_001])]);
        assert_eq!(Baseline::parse(&record.to_string()), Some(record));
        assert_eq!(Baseline::parse("# nothing\n"), None);
        assert_eq!(Baseline::parse("rustc 1\nhit 597\n"), None);
    }

    #[test]
    fn deviation_over_five_percent_is_reported() {
        let record = record([figure("hit", [1_000, 1_000]), figure("put", [1_000, 1_000])]);
        let errors = |hit| record.deviations(&[figure("hit", hit), figure("put", [1_050, 950])], true);
        assert_eq!(errors([1_000, 1_049]), Vec::<String>::new());
        let [slower, faster] = [errors([1_000, 1_060]), errors([930, 1_000])];
        assert!(slower.len() == 1 && slower[0].starts_with("hit takes 6% more"), "{slower:?}");
        assert!(faster.len() == 1 && faster[0].starts_with("hit takes 7% fewer"), "{faster:?}");
    }

    #[test]
    fn added_and_removed_requests_are_reported() {
        let record = record([figure("hit", [1, 1])]);
        let errors = record.deviations(&[figure("put", [1, 1])], true);
        assert!(errors.len() == 2 && errors[0].starts_with("put is not") && errors[1].starts_with("hit is"));
        assert_eq!(record.deviations(&[], false), Vec::<String>::new(), "the others were not counted");
    }

    #[test]
    fn cost_that_grows_with_the_key_count_is_reported() {
        assert_eq!(growth_errors(&[figure("hit", [1_000, 1_099]), figure("put", [1_000, 500])]), Vec::<String>::new());
        assert!(growth_errors(&[figure("hit", [1_000, 1_101])])[0].starts_with("hit grows"));
    }

    #[test]
    fn update_rewrites_only_changed_counts() {
        let record = record([figure("hit", [1_000, 1_000]), figure("put", [1_000, 1_000]), figure("miss", [7, 7])]);
        let counted = [figure("hit", [1_005, 995]), figure("put", [1_000, 1_020])];
        let updated = record.updated(counted.to_vec(), false);
        assert_eq!(updated, [figure("hit", [1_000, 1_000]), figure("put", [1_000, 1_020]), figure("miss", [7, 7])]);
        assert_eq!(record.updated(counted.to_vec(), true).len(), 2);
    }
}
