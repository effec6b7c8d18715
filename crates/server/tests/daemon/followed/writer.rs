//! [`SteadyWriter`]: keeps changing all rows of the table, while a test disturbs the nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
    },
    thread,
};

use super::*;

pub(crate) struct SteadyWriter {
    /// The value of the last commit. Each is greater than the one before.
    committed: Arc<AtomicU32>,
    is_stopped: Arc<AtomicBool>,
    thread: thread::JoinHandle<()>,
}

impl SteadyWriter {
    pub(crate) fn start(admin: Admin) -> Self {
        let (committed, is_stopped) = (Arc::new(AtomicU32::default()), Arc::new(AtomicBool::default()));
        let (latest, must_stop) = (committed.clone(), is_stopped.clone());
        let thread = thread::spawn(move || {
            for value in (1_000..).take_while(|_| !must_stop.load(SeqCst)) {
                // The pace lets values be cached between the commits.
                admin.run(&format!("SELECT pg_sleep(0.05); UPDATE t SET v = {value}"));
                latest.store(value, SeqCst);
            }
        });
        Self { committed, is_stopped, thread }
    }

    /// Syncs through each node, and checks that no get then returns a value from before the sync.
    pub(crate) async fn check_reads(&self, nodes: &[&Daemon]) {
        for node in nodes {
            let mut floor = 0;
            let is_synced = async || {
                floor = self.committed.load(SeqCst);
                sync(node).await == 204
            };
            poll_until(PATIENCE, "a sync", is_synced).await;
            for (key, reader) in (1..=KEYS).zip(nodes.iter().cycle()) {
                let response = reader.send(get_key(key.to_string())).await;
                assert!(response.text().parse().is_ok_and(|value: u32| value >= floor), "{floor}: {response:?}");
            }
        }
    }

    /// Returns the last value.
    pub(crate) fn stop(self) -> String {
        self.is_stopped.store(true, SeqCst);
        self.thread.join().unwrap();
        self.committed.load(SeqCst).to_string()
    }
}
