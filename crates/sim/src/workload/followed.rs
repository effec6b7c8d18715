//! The rows of the group that follows its query. No client invalidates them.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::{join, time::sleep};

use super::{
    History, PROBE_INTERVAL, RECOVERY_TIME_MAX, Usage, client::KeyClient, quiet::use_row, read_everywhere, use_key,
};
use crate::{
    plan::FOLLOWED,
    world::{Event, World},
};

/// The rows that change again and again, and those that change once.
const BUSY_ROWS_LEN: usize = 3;
const QUIET_ROWS_LEN: usize = 8;

pub(super) async fn use_rows(world: &Arc<World>) -> History {
    if !world.plan.follows {
        return History::new();
    }
    let mut rng = world.rng();
    let mut new_row = || (KeyClient::new(world, FOLLOWED, format!("f{}", rng.u32(..)), Usage::Row, None), rng.fork());
    let (probe, _) = new_row();
    let busy = (0..BUSY_ROWS_LEN).map(|_| new_row());
    let busy = join_all(busy.map(async |(client, rng)| client.history(use_key(&client, rng).await)));
    let quiet = join_all((0..QUIET_ROWS_LEN).map(|_| new_row()).map(|(client, rng)| use_row(client, rng)));
    let (busy, quiet) = join!(busy, quiet);
    await_caching(&probe).await;
    busy.into_iter().chain(quiet).collect()
}

/// A group that never cached anything would pass all checks of its values.
async fn await_caching(client: &Arc<KeyClient>) {
    let world = &client.world;
    let loads = || world.origin.loads(client.key.as_bytes()).len();
    loop {
        let before = loads();
        read_everywhere(client).await;
        if before > 0 && loads() == before {
            return;
        }
        if world.now() > world.calm_since() + RECOVERY_TIME_MAX {
            return world.record(Event::StaysUnfollowed);
        }
        sleep(PROBE_INTERVAL).await;
    }
}
