//! `larder lock`: runs a command while a lock is held.
//!
//! A regular lock guard holds the lock through a node's HTTP API (`http_locks.rs`). If the lock is lost, the command
//! must exit before another client can acquire it. A lock that cannot be renewed is therefore treated as lost some time
//! before its TTL expires.

mod child;
mod descendants;
mod http_locks;
mod watchdog;

use std::{ffi::OsString, io, sync::Arc, time::Duration};

use clap::{Args, builder::TypedValueParser};
use larder::setup::SystemClock;
use larder_core::{
    Clock, ErrorKind, Locks, Moment,
    lock::{LOCK_TTL_MIN, LockGuard, LockName, LockRequest},
};
use rustix::process::Signal;
use tokio::{
    signal::unix::{self, SignalKind, signal},
    sync::mpsc,
    time::sleep,
};

use self::{
    child::{Child, SIGNAL_EXIT_BASE},
    http_locks::HttpLocks,
};
use super::{Exit, Failure, print_error, run_single_threaded};
use crate::cli::{options::NodeArgs, parsers::duration};

/// The longest time that a command gets to clean up after losing its lock. It gets less if the TTL expires sooner.
const GRACE_MAX: Duration = Duration::from_secs(2);

/// The shortest cleanup time. It applies even if the TTL may have expired, because the loss was reported late or this
/// process was paused.
const GRACE_MIN: Duration = Duration::from_millis(500);

/// How often to poll the clock and the child's process group. The clock is polled because timers stop while the machine
/// is suspended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The exit codes that shells use for a missing command and for one that cannot be executed.
const NOT_FOUND: u8 = 127;
const NOT_RUNNABLE: u8 = 126;

/// The signals that are forwarded to the command.
const FORWARDED: [(Signal, fn() -> SignalKind); 6] = [
    (Signal::HUP, SignalKind::hangup),
    (Signal::INT, SignalKind::interrupt),
    (Signal::QUIT, SignalKind::quit),
    (Signal::TERM, SignalKind::terminate),
    (Signal::USR1, SignalKind::user_defined1),
    (Signal::USR2, SignalKind::user_defined2),
];

/// The capacity of the signal queue. The operating system itself keeps only one pending signal of each kind.
const SIGNALS_MAX: usize = 16;

#[derive(Args)]
pub(crate) struct LockArgs {
    /// The lock's name: 1 to 1024 arbitrary bytes.
    #[arg(value_parser = lock_name_parser())]
    name: LockName,
    /// How long the lock lasts if this process dies: 100ms to 60s. It is renewed three times per TTL.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = lock_ttl)]
    ttl: Duration,
    /// How long to wait if the lock is held: up to 60s. With 0s, fails immediately.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = lock_wait)]
    wait: Duration,
    #[command(flatten)]
    node: NodeArgs,
    /// The command to run while the lock is held, with its arguments. It receives the fencing token in LARDER_FENCE.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Parses a lock name from the argument's raw bytes.
fn lock_name_parser() -> impl TypedValueParser<Value = LockName> {
    clap::builder::OsStringValueParser::new().try_map(|text| LockName::new(text.into_encoded_bytes()))
}

fn lock_ttl(text: &str) -> Result<Duration, String> {
    lock_time(text, |name, ttl| LockRequest::new(name, ttl, Duration::ZERO))
}

fn lock_wait(text: &str) -> Result<Duration, String> {
    lock_time(text, |name, wait| LockRequest::new(name, LOCK_TTL_MIN, wait))
}

fn lock_time(
    text: &str,
    request: impl FnOnce(LockName, Duration) -> Result<LockRequest, larder_core::Error>,
) -> Result<Duration, String> {
    let time = duration(text)?;
    let checked = LockName::new("any").and_then(|name| request(name, time));
    checked.map(|_| time).map_err(|error| error.message().to_owned())
}

/// Acquires the lock, runs the command and releases the lock. Returns the command's exit code.
///
/// # Errors
///
/// Fails if the lock cannot be acquired.
pub(crate) fn run(args: &LockArgs) -> Result<u8, Failure> {
    run_single_threaded(run_with_lock(args))
}

async fn run_with_lock(args: &LockArgs) -> Result<u8, Failure> {
    let mut signals =
        SignalQueue::listen().map_err(|error| Failure::failed(format!("can't install signal handlers: {error}")))?;
    let node = Arc::new(HttpLocks::new(args.node.url()?, args.ttl));
    let locks = Locks::new(node.clone(), SystemClock);
    let lock = locks.lock(args.name.as_bytes().to_vec()).ttl(args.ttl).wait(args.wait);
    let acquired = tokio::select! {
        acquired = lock.try_acquire() => acquired,
        // Dropping the future cancels the lock request.
        signal = signals.next() => return Ok(signal_exit_code(signal)),
    };
    let name = &args.name;
    let Some(guard) = acquired.map_err(|error| failure(args, &error))? else {
        let message = format!("another client holds the lock {name:?}: wait longer with --wait, or try again later");
        return Err(Failure::new(Exit::NotAcquired, message));
    };
    let outcome = match Child::start(&args.command, guard.fence()) {
        Ok(mut child) => {
            let outcome = supervise(&guard, &node, &mut child, signals).await;
            outcome.and_then(|outcome| child.dismiss_watchdog().map(|()| outcome))
        }
        Err(error) => {
            print_error(&format!("{:?} can't be run: {error}", args.command[0]));
            let code = if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_RUNNABLE };
            Ok(CommandOutcome { code, was_lost: false })
        }
    };
    // If the release fails, the lock expires with its TTL.
    let released = guard.release().await;
    let CommandOutcome { code, was_lost } =
        outcome.map_err(|error| Failure::failed(format!("can't wait for the command: {error}")))?;
    if matches!(released, Ok(false)) && !was_lost {
        print_error(&format!("the lock {name:?} was lost by the time the command ended: check what it did"));
    }
    Ok(code)
}

/// The command's exit code, and whether the lock was lost while it ran.
struct CommandOutcome {
    code: u8,
    was_lost: bool,
}

/// Waits for the command to exit, and terminates it if the lock is lost.
async fn supervise(
    guard: &LockGuard,
    node: &HttpLocks,
    child: &mut Child,
    mut signals: SignalQueue,
) -> io::Result<CommandOutcome> {
    loop {
        tokio::select! {
            // Check for exit first, so that a finished command is not reported as having lost its lock.
            biased;
            code = child.wait() => return Ok(CommandOutcome { code: code?, was_lost: false }),
            signal = signals.next() => child.forward(signal),
            () = guard.lost() => break,
        }
    }
    print_error(&format!("the lock {:?} is lost, or can't be renewed: terminating the command", guard.name()));
    child.signal(Signal::TERM);
    let now = SystemClock.now();
    let kill_at = node.held_until().max(now + GRACE_MIN).min(now + GRACE_MAX);
    let code = tokio::select! {
        code = child.wait_for_all() => code?,
        () = wait_until(kill_at) => {
            child.signal(Signal::KILL);
            child.wait().await?
        }
    };
    // Never report success for a command that lost its lock.
    Ok(CommandOutcome { code: code.max(1), was_lost: true })
}

/// Waits until the system clock reaches `moment`, counting time spent suspended.
async fn wait_until(moment: Moment) {
    loop {
        let remaining = moment.since(SystemClock.now());
        if remaining.is_zero() {
            return;
        }
        sleep(remaining.min(POLL_INTERVAL)).await;
    }
}

/// A queue of the signals that this process receives.
struct SignalQueue(mpsc::Receiver<Signal>);

impl SignalQueue {
    fn listen() -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel(SIGNALS_MAX);
        for (number, kind) in FORWARDED {
            tokio::spawn(listen(number, signal(kind())?, sender.clone()));
        }
        Ok(Self(receiver))
    }

    async fn next(&mut self) -> Signal {
        match self.0.recv().await {
            Some(signal) => signal,
            None => std::future::pending().await,
        }
    }
}

async fn listen(number: Signal, mut signals: unix::Signal, sender: mpsc::Sender<Signal>) {
    while signals.recv().await.is_some() && sender.send(number).await.is_ok() {}
}

/// Returns the conventional exit code for a process killed by `signal`.
fn signal_exit_code(signal: Signal) -> u8 {
    u8::try_from(signal.as_raw()).map_or(1, |number| SIGNAL_EXIT_BASE | number)
}

fn failure(args: &LockArgs, error: &larder_core::Error) -> Failure {
    let exit = match error.kind() {
        ErrorKind::OwnerUnreachable => Exit::Unreachable,
        ErrorKind::Invalid | ErrorKind::TooLarge => Exit::Usage,
        ErrorKind::Overloaded | ErrorKind::NoAuthority | ErrorKind::Draining | ErrorKind::TimedOut => Exit::NotAcquired,
        _ => Exit::Failed,
    };
    Failure::new(exit, format!("the lock {:?} was not acquired: {}", args.name, error.message()))
}
