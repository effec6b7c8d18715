//! Child processes that don't outlive their test.

use std::process::Child;

/// Kills the child even if the test fails.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Neither can fail in a way that leaves a process behind.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
