//! Captures log output for tests to inspect.

use std::{fmt::Debug, sync::OnceLock};

use tokio::sync::watch;
use tracing::{
    Dispatch, Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    span::{Attributes, Id, Record},
    subscriber::NoSubscriber,
};

/// Captures the current thread's log messages until dropped.
pub struct LogCapture {
    lines: watch::Sender<Vec<String>>,
    _guard: tracing::subscriber::DefaultGuard,
}

impl LogCapture {
    /// Starts capturing messages of level `INFO` and above.
    #[must_use]
    pub fn start() -> Self {
        // While a process has a single subscriber, tracing disables a message for good if the first thread that logs it
        // has none. With a second one, it asks the current thread's subscriber each time.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(NoSubscriber::new()));
        let lines = watch::Sender::new(Vec::new());
        Self { _guard: tracing::subscriber::set_default(CapturingSubscriber(lines.clone())), lines }
    }

    /// Waits until a line that contains the given text has been logged.
    pub async fn wait_for(&self, text: &str) {
        let mut lines = self.lines.subscribe();
        lines.wait_for(|lines| lines.iter().any(|line| line.contains(text))).await.unwrap();
    }

    /// Returns the number of logged lines that contain the given text.
    pub fn count(&self, text: &str) -> usize {
        self.lines.borrow().iter().filter(|line| line.contains(text)).count()
    }
}

struct CapturingSubscriber(watch::Sender<Vec<String>>);

impl Subscriber for CapturingSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::INFO
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        struct LineBuilder(String);
        impl Visit for LineBuilder {
            fn record_debug(&mut self, _: &Field, value: &dyn Debug) {
                self.0 += &format!("{value:?} ");
            }
        }
        let mut text = LineBuilder(String::new());
        event.record(&mut text);
        self.0.send_modify(|lines| lines.push(text.0));
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
