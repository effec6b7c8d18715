//! Runs and times the steps of a command, then prints a summary.
//!
//! A failed step doesn't stop later ones. Most failures are independent, so one run should report them all.

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use crate::TaskResult;

struct StepResult {
    name: String,
    elapsed: Duration,
    failure: Option<String>,
}

pub(crate) struct Steps {
    started: Instant,
    results: Vec<StepResult>,
}

impl Steps {
    pub(crate) fn new() -> Self {
        Self { started: now(), results: Vec::new() }
    }

    pub(crate) fn step(mut self, name: &str, work: impl FnOnce() -> TaskResult) -> Self {
        println!("\n── {name} ──");
        let started = now();
        let failure = work().err().map(|error| error.to_string());
        if let Some(failure) = &failure {
            println!("{failure}");
        }
        self.results.push(StepResult { name: name.to_owned(), elapsed: started.elapsed(), failure });
        self
    }

    /// Adds a step that has passed in an earlier run.
    pub(crate) fn passed_earlier(mut self, name: &str, elapsed: Duration) -> Self {
        self.results.push(StepResult { name: name.to_owned(), elapsed, failure: None });
        self
    }

    /// Returns how long the last step took, if it passed.
    pub(crate) fn last_pass(&self) -> Option<Duration> {
        self.results.last().filter(|step| step.failure.is_none()).map(|step| step.elapsed)
    }

    /// Prints each step's result and error message, and returns the exit code.
    pub(crate) fn finish(self) -> ExitCode {
        println!("\n── summary ──\n{}", self.summary());
        if self.results.iter().all(|step| step.failure.is_none()) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn summary(&self) -> String {
        let width = self.results.iter().map(|step| step.name.len()).fold(14, usize::max);
        let line = |step: &StepResult| {
            let word = if step.failure.is_some() { "FAILED" } else { "ok" };
            let first = step.failure.as_deref().and_then(|text| text.lines().next()).unwrap_or_default();
            format!("{:<width$} {word:<6} {:>6.1} s  {first}", step.name, step.elapsed.as_secs_f64())
                .trim_end()
                .to_owned()
        };
        let failed = self.results.iter().filter(|step| step.failure.is_some()).count();
        let verdict = match failed {
            0 => "Everything passed".to_owned(),
            1 => "1 step failed".to_owned(),
            _ => format!("{failed} steps failed"),
        };
        let lines = self.results.iter().map(line).collect::<Vec<_>>().join("\n");
        format!("{lines}\n{verdict} in {:.0} s.", self.started.elapsed().as_secs_f64())
    }
}

#[expect(clippy::disallowed_methods, reason = "measures real elapsed time")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_step_is_reported_and_later_steps_still_run() {
        let steps = Steps::new()
            .step("one", || Ok(()))
            .step("two", || Err("The second thing is wrong.\nDetails.".into()))
            .step("three", || Ok(()));
        let summary = steps.summary();
        let lines: Vec<&str> = summary.lines().collect();
        assert!(lines[0].starts_with("one            ok"), "{summary}");
        assert!(lines[1].starts_with("two            FAILED") && lines[1].ends_with("The second thing is wrong."));
        assert!(lines[2].starts_with("three          ok"), "{summary}");
        assert!(lines[3].starts_with("1 step failed in "), "{summary}");
        assert_eq!(steps.finish(), ExitCode::FAILURE);
    }

    #[test]
    fn steps_that_all_pass_are_a_success() {
        assert_eq!(Steps::new().step("one", || Ok(())).finish(), ExitCode::SUCCESS);
    }
}
