//! Runs fuzz cases concurrently and prints how to reproduce a failure.

use std::{
    panic::{AssertUnwindSafe, resume_unwind, set_hook, take_hook},
    sync::{
        Arc, Once,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use fastrand::Rng;
use futures_util::FutureExt;
use larder_testkit::env::env_number;
use tokio::{
    task::{JoinError, JoinSet},
    time::{Instant, timeout},
};

use crate::fuzz::{mutate, script::Script};

const CONCURRENT_CASES: usize = 32;

/// A case fails if it runs longer than this.
const CASE_TIME_MAX: Duration = Duration::from_secs(30);

/// The result of a fuzz case. An error describes how the side under test misbehaved.
pub(crate) type CaseResult = Result<(), String>;

static PANICS: AtomicUsize = AtomicUsize::new(0);

/// Runs the corpus for one side, followed by `count` mutated cases. If `LARDER_FUZZ_SECONDS` is set, runs mutated cases
/// for that long instead.
pub(crate) async fn run<F, Fut>(side: &'static str, count: u64, case: F)
where
    F: Fn(Script) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = CaseResult> + Send,
{
    count_panics();
    let (corpus, case) = (Script::corpus(side), Arc::new(case));
    for (name, script) in &corpus {
        check_case(&*case, script.clone()).await.unwrap_or_else(|reason| panic!("corpus/{side}/{name}: {reason}"));
    }
    let seconds = env_number("LARDER_FUZZ_SECONDS");
    let first = env_number("LARDER_FUZZ_SEED").unwrap_or(1);
    let (start, corpus) = (Instant::now(), Arc::new(corpus));
    let mut running = JoinSet::new();
    let mut cases = 0;
    for seed in first.. {
        let should_continue = match seconds {
            Some(seconds) => start.elapsed() < Duration::from_secs(seconds),
            None => cases < count,
        };
        if !should_continue {
            break;
        }
        if running.len() == CONCURRENT_CASES
            && let Some(joined) = running.join_next().await
        {
            propagate_panic(joined);
        }
        let (corpus, case) = (corpus.clone(), case.clone());
        running.spawn(async move {
            let script = mutate::generate_case(&corpus, &mut Rng::with_seed(seed));
            if let Err(reason) = check_case(&*case, script.clone()).await {
                panic!(
                    "{side}, seed {seed}: {reason}\nTo reproduce: cargo xtask fuzz peer --seed {seed}\n\
                     To keep the case, save this in crates/peer/tests/protocols/fuzz/corpus/{side}:\n{}",
                    script.text()
                );
            }
        });
        cases += 1;
    }
    while let Some(joined) = running.join_next().await {
        propagate_panic(joined);
    }
    println!("{side}: {} scripts and {cases} cases from seed {first} in {:?}", corpus.len(), start.elapsed());
}

fn propagate_panic(joined: Result<(), JoinError>) {
    if let Err(failure) = joined {
        resume_unwind(failure.into_panic());
    }
}

async fn check_case<Fut: Future<Output = CaseResult>>(case: &impl Fn(Script) -> Fut, script: Script) -> CaseResult {
    let before = PANICS.load(Ordering::Relaxed);
    let result = timeout(CASE_TIME_MAX, AssertUnwindSafe(case(script)).catch_unwind()).await;
    let result = result.map_err(|_| format!("the case took longer than {CASE_TIME_MAX:?}"))?;
    result.map_err(|_| "the test itself panicked".to_owned())??;
    match PANICS.load(Ordering::Relaxed) - before {
        0 => Ok(()),
        _ => Err("a task panicked in this case or a concurrent one".to_owned()),
    }
}

/// Installs a hook that counts panics, because a panic in a node's background task would not fail the test.
fn count_panics() {
    static INSTALL_HOOK: Once = Once::new();
    INSTALL_HOOK.call_once(|| {
        let report = take_hook();
        set_hook(Box::new(move |panic| {
            PANICS.fetch_add(1, Ordering::Relaxed);
            report(panic);
        }));
    });
}
