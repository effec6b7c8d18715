//! Prints the nodes' logs with simulated times.
//!
//! `tracing-subscriber` would create hash maps, and so change the random numbers of the run that it is meant to show.

use std::{fmt, sync::Arc};

use tracing::{Event, Metadata, Subscriber, field::Field, span};

use crate::world::World;

pub(crate) struct NodeLog(pub(crate) Arc<World>);

impl Subscriber for NodeLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target().starts_with("larder")
    }

    fn event(&self, event: &Event<'_>) {
        print!("{:8.3}  n{} {}", self.0.tick_start().as_secs_f64(), self.0.current_node(), event.metadata().level());
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| match field.name() {
            "message" => print!(" {value:?}"),
            name => print!(" {name}={value:?}"),
        });
        println!();
    }

    // No span is enabled.
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
