//! [`Descendants`] finds the processes that a command has started, for a command that has no process group of its own.
//!
//! It reads Linux's `/proc`, and finds nothing elsewhere. It misses a process whose parent had exited before the first
//! search, such as a daemon.

use std::fs;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

/// The processes found so far. They are remembered, because a signal may end a parent and leave its children. PIDs are
/// reused, so a value must not be kept for long without a [refresh](Self::refresh).
#[derive(Default)]
pub(super) struct Descendants(Vec<Pid>);

impl Descendants {
    /// Forgets the processes that have ended, and adds all descendants of the others and of `root`.
    pub(super) fn refresh(&mut self, root: Option<Pid>) {
        self.0.retain(|pid| test_kill_process(*pid).is_ok());
        let mut parents = Vec::from_iter(self.0.iter().copied().chain(root));
        while let Some(parent) = parents.pop() {
            for child in children_of(parent) {
                if !self.0.contains(&child) {
                    self.0.push(child);
                    parents.push(child);
                }
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn signal(&self, signal: Signal) {
        for pid in &self.0 {
            // This fails only if the process has exited or belongs to another user.
            let _ignored = kill_process(*pid, signal);
        }
    }
}

/// Returns no children for a process or a thread that has exited.
fn children_of(parent: Pid) -> Vec<Pid> {
    let Ok(threads) = fs::read_dir(format!("/proc/{}/task", parent.as_raw_pid())) else { return Vec::new() };
    let mut children = Vec::new();
    for thread in threads.flatten() {
        let list = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(list.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)));
    }
    children
}
