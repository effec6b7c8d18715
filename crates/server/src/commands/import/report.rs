//! The output of an import: its progress on stderr, and the skipped keys and the totals on stdout.

use std::time::Duration;

use indicatif::ProgressBar;
use tokio::time::Instant;

use super::entry::{CopyOutcome, NotCopied};
use crate::{
    commands::{Failure, print, print_error},
    console::text::escape,
};

/// The pause between progress lines if stderr is not a terminal. An hour's import still leaves a short log.
const LOG_PAUSE: Duration = Duration::from_secs(10);

pub(super) struct ImportReport {
    /// How many keys the source had at the start. Unknown if only those that match a pattern count.
    total: Option<u64>,
    copied: u64,
    kept: u64,
    gone: u64,
    skipped: u64,
    spinner: ProgressBar,
    logged_at: Instant,
}

impl ImportReport {
    pub(super) fn new(total: Option<u64>) -> Self {
        let spinner = ProgressBar::new_spinner();
        Self { total, copied: 0, kept: 0, gone: 0, skipped: 0, spinner, logged_at: Instant::now() }
    }

    /// Counts a key, and lists it if it was skipped. Fails if the outcome ends the import.
    pub(super) fn record(&mut self, database: i64, key: &[u8], outcome: CopyOutcome) -> Result<(), Failure> {
        match outcome {
            Ok(_) => self.copied += 1,
            Err(NotCopied::Kept) => self.kept += 1,
            Err(NotCopied::Gone) => self.gone += 1,
            Err(NotCopied::Skipped(reason)) => {
                self.skipped += 1;
                let line = format!("skipped\tdb{database}\t{}\t{}\n", escape(key), escape(reason.as_bytes()));
                self.spinner.suspend(|| print(line.as_bytes()))?;
            }
            Err(NotCopied::Fatal(failure)) => return Err(failure),
        }
        self.show_progress();
        Ok(())
    }

    pub(super) fn show_progress(&mut self) {
        if !self.spinner.is_hidden() {
            self.spinner.set_message(self.progress());
        } else if self.logged_at.elapsed() >= LOG_PAUSE {
            self.logged_at = Instant::now();
            print_error(&self.progress());
        }
    }

    pub(super) fn print_summary(&self) -> Result<(), Failure> {
        self.spinner.finish_and_clear();
        print(format!("{}\n", self.counts()).as_bytes())
    }

    /// Fails if Larder may lack some of the source's keys.
    pub(super) fn verdict(&self, missing: usize, evicted: u64) -> Result<(), Failure> {
        let mut problems = Vec::new();
        if self.skipped > 0 {
            problems.push(format!("the import has finished, but skipped {} of the keys", self.skipped));
        }
        if missing > 0 {
            problems.push(format!(
                "Larder no longer has {missing} of the keys: unless an application has deleted them, raise the group's \
                 capacity, and import again"
            ));
        } else if evicted > 0 {
            problems.push(format!(
                "the node evicted {evicted} of its keys during the import: raise the group's capacity, and import again"
            ));
        }
        if problems.is_empty() { Ok(()) } else { Err(Failure::failed(problems.join("\n"))) }
    }

    fn progress(&self) -> String {
        let done = self.copied + self.kept + self.gone + self.skipped;
        match self.total {
            Some(total) => format!("{done} of about {total} keys: {}", self.counts()),
            None => format!("{done} keys: {}", self.counts()),
        }
    }

    fn counts(&self) -> String {
        let Self { copied, kept, gone, skipped, .. } = self;
        format!("{copied} copied, {kept} already in Larder, {gone} expired or deleted, {skipped} skipped")
    }
}
