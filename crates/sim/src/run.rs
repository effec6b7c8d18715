//! [`Run`]: one seed, from its plan to its report.

use std::{
    env, fmt, fs, io, panic,
    path::{Path, PathBuf},
    process, thread,
    time::Duration,
};

use tempfile::TempDir;

use crate::{
    SimResult,
    log::NodeLog,
    plan::{Mode, Plan},
    verdict, workload,
    world::Scheduler,
};

/// The rule against late writes. Its switch is in the link, and all others are in the core.
const TRANSIT_RULE: &str = "P8";

/// The real time after which a run counts as hung. A slow one takes a few seconds without optimization.
const REAL_TIME_MAX: Duration = Duration::from_secs(150);

/// A file system in memory, on which syncing a snapshot takes no time.
const MEMORY_DIR: &str = "/dev/shm";

/// Everything that decides a run. It is displayed as the options that replay it.
#[derive(Clone, Copy)]
pub(crate) struct Run {
    pub(crate) seed: u64,
    pub(crate) mode: Mode,
    pub(crate) without: Option<&'static str>,
}

impl Run {
    /// Returns the rules that can be switched off.
    pub(crate) fn rules() -> Vec<&'static str> {
        [TRANSIT_RULE].into_iter().chain(larder_core::simulation::rules()).collect()
    }

    /// Runs in a new process. Returns the report of a failure, whose first line says what failed.
    pub(crate) fn spawn(self) -> SimResult<Option<String>> {
        let output = process::Command::new(env::current_exe()?).args(self.to_string().split(' ')).output()?;
        let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Ok((!output.status.success()).then_some(report))
    }

    /// Runs in this process, which must not have run a seed before. Returns whether the checks passed.
    pub(crate) fn execute(self, logs: bool) -> SimResult<bool> {
        let files = create_temp_dir()?;
        exit_on_panic_or_hang(files.path().to_owned());
        larder_core::simulation::enter(self.without);
        let scheduler = Scheduler::new(Plan::new(self.seed, self.mode), files.path())?;
        let world = scheduler.world();
        if self.without == Some(TRANSIT_RULE) {
            larder_peer::grpc::simulation::ignore_transit();
        }
        if logs {
            tracing::subscriber::set_global_default(NodeLog(world.clone()))?;
        }
        let clients = world.clone();
        let history = scheduler.run(async move { workload::run(&clients).await })?;
        if logs {
            println!("{history:?}");
        }

        let outcome = verdict::check(&world, &history);
        let mut lines: Vec<_> = world.timeline().into_iter().map(|(at, event)| (at, event.to_string())).collect();
        let headline = match &outcome {
            Ok(()) => format!("passed after {:.1?} of simulated time", world.now()),
            Err(failure) => {
                lines.extend_from_slice(&failure.trace);
                format!("{}: {}", failure.promise, failure.message)
            }
        };
        lines.sort_by_key(|(at, _)| *at);
        let lines = lines.iter().map(|(at, line)| format!("{:8.3}  {line}\n", at.as_secs_f64()));
        let report: String = [format!("{headline}\n{}\n", world.plan)].into_iter().chain(lines).collect();
        print!("{report}");
        Ok(outcome.is_ok())
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--mode {} --seed {}", self.mode.name(), self.seed)?;
        self.without.map_or(Ok(()), |rule| write!(f, " --without {rule}"))
    }
}

/// Creates the directory for the nodes' data directories.
fn create_temp_dir() -> io::Result<TempDir> {
    let parent = if Path::new(MEMORY_DIR).is_dir() { MEMORY_DIR.into() } else { env::temp_dir() };
    TempDir::with_prefix_in("larder-sim-", parent)
}

/// Tokio would hide a task's panic, and a task that never waits would stop the simulated time.
fn exit_on_panic_or_hang(temp_dir: PathBuf) {
    panic::set_hook(Box::new(move |panic| {
        eprintln!("{panic}");
        if let Err(error) = fs::remove_dir_all(&temp_dir) {
            eprintln!("can't remove {}: {error}", temp_dir.display());
        }
        process::exit(1);
    }));
    thread::spawn(|| {
        #[expect(clippy::disallowed_methods, reason = "the simulated time stands still in a hung run")]
        thread::sleep(REAL_TIME_MAX);
        panic!("the run hangs");
    });
}
