//! The keys that are changed only once. On a busy key, the next write would hide a lost value or a lost invalidation.

use std::{sync::Arc, time::Duration};

use fastrand::Rng;
use futures_util::future::join_all;
use tokio::{join, time::sleep};

use super::{
    History, INVALIDATION_TIME_MAX, KeyHistory, PROBE_INTERVAL, RECOVERY_TIME_MAX, Usage, after, await_invalidations,
    client::KeyClient, read_everywhere, recovers, requests::Request, up_to_ms,
};
use crate::{
    check::Outcome,
    plan::{HOT_LEASE, Plan, Scenario},
    world::{Event, World},
};

/// The quiet rows of an ordinary run, and of one that aims at invalidations.
const ROWS_LEN: usize = 3;
const AIMED_ROWS_LEN: usize = 24;

/// The rows that show what a fault costs the origin.
const IDLE_ROWS_LEN: usize = 100;
pub(crate) const IDLE_ROW_PREFIX: &str = "i";

/// How long before the first fault the clients begin to put the residents, which takes them a second.
const PUT_LEAD: Duration = Duration::from_secs(2);

/// How long before the start or the end of a fault the clients look at what is cached.
const READ_LEAD: Duration = Duration::from_millis(400);

/// How far from the start or the end of a fault a resident changes, in milliseconds.
const CHANGE_DISTANCE_MS_MAX: u64 = 2_000;

pub(super) async fn use_rows(world: &Arc<World>) -> History {
    let (mut rng, plan) = (world.rng(), &world.plan);
    let count = if plan.scenario == Scenario::MissedInvalidation { AIMED_ROWS_LEN } else { ROWS_LEN };
    let rows = plan.groups.iter().cycle().take(count).enumerate().map(|(index, group)| {
        let client = KeyClient::new(world, *group, format!("q{index}-{}", rng.u16(..)), Usage::Row, None);
        use_row(client, rng.fork())
    });
    join_all(rows).await
}

/// Caches a row before a fault, changes it early in the fault, and reads it late in the fault and afterwards.
pub(super) async fn use_row(client: Arc<KeyClient>, mut rng: Rng) -> KeyHistory {
    let plan = &client.world.plan;
    let fault = plan.faults[rng.usize(..plan.faults.len())];
    join!(
        after(fault.start - READ_LEAD, client.send_to_any(Request::Read)),
        after(fault.start + up_to_ms(&mut rng, 2_000), client.send_to_any(Request::Write)),
        after(fault.end - READ_LEAD, read_everywhere(&client)),
        sleep(plan.faults_end() + 2 * HOT_LEASE),
    );
    await_invalidations(&client).await;
    client.history(recovers(&client, false).await)
}

/// Caches many rows before a lone fault, and reads them again once all that follows from it must have happened.
pub(super) async fn use_idle_rows(world: &Arc<World>) -> History {
    let plan = &world.plan;
    if plan.scenario != Scenario::LoneFault {
        return History::new();
    }
    let mut rng = world.rng();
    let keys = (0..IDLE_ROWS_LEN).map(|index| format!("{IDLE_ROW_PREFIX}{index}-{}", rng.u16(..)));
    let clients: Vec<_> = keys.map(|key| KeyClient::new(world, plan.groups[0], key, Usage::Constant, None)).collect();
    let read_all = || join_all(clients.iter().map(|client| client.send_to_any(Request::Read)));
    // The invalidation of another key's tag keeps a running load out of the cache, so one read is not enough.
    let first_reads = [2, 3, 4].map(|lead| after(plan.faults[0].start - Duration::from_secs(lead), read_all()));
    join!(join_all(first_reads), sleep(plan.faults_end() + INVALIDATION_TIME_MAX));
    join_all(clients.iter().map(read_resident)).await
}

/// Puts the residents, and reads them once the faults are over and the copies are complete again.
pub(super) async fn use_residents(world: &Arc<World>) -> History {
    let (mut rng, plan) = (world.rng(), &world.plan);
    let Some(group) = plan.group_with_residents() else { return History::new() };
    let keys = (0..plan.residents.count).map(|index| format!("r{index}-{}", rng.u16(..)));
    let clients: Vec<_> = keys.map(|key| KeyClient::new(world, group, key, Usage::Resident, None)).collect();
    let first_uses = join_all(clients.iter().map(|client| settle_resident(client, rng.fork())));
    join!(first_uses, sleep(plan.faults_end() + 2 * HOT_LEASE));

    while let Some(node) = world.node_lacking_copies() {
        if world.now() > world.calm_since() + RECOVERY_TIME_MAX {
            world.record(Event::StaysUnprotected { node });
            break;
        }
        sleep(PROBE_INTERVAL).await;
    }
    join_all(clients.iter().map(read_resident)).await
}

/// Puts a resident. In a full group, a read then shows whether it has stayed. Elsewhere, a few are read during the faults.
/// If all nodes stop, half of the residents change instead, so that a snapshot may have their old values.
async fn settle_resident(client: &Arc<KeyClient>, mut rng: Rng) {
    let plan = &client.world.plan;
    let start = plan.faults[0].start;
    let second_use = match plan.scenario {
        Scenario::FullGroup => Some((start - READ_LEAD, Request::Read)),
        _ if plan.stops_all_nodes() && rng.bool() => Some(draw_change(plan, &mut rng)),
        _ => (rng.u8(..8) == 0).then(|| (start + (plan.faults_end() - start).mul_f64(rng.f64()), Request::Read)),
    };
    join!(
        after(start - PUT_LEAD + up_to_ms(&mut rng, 1_000), client.send_to_any(Request::Write)),
        join_all(second_use.map(|(at, request)| after(at, client.send_to_any(request)))),
    );
}

/// Returns a change shortly before a node stops, or shortly after one starts.
fn draw_change(plan: &Plan, rng: &mut Rng) -> (Duration, Request) {
    let fault = plan.faults[rng.usize(..plan.faults.len())];
    let distance = up_to_ms(rng, CHANGE_DISTANCE_MS_MAX);
    let at = if rng.u8(..3) == 0 { fault.end + distance } else { fault.start - distance / 2 };
    (at, if rng.u8(..3) == 0 { Request::Write } else { Request::Invalidate })
}

async fn read_resident(client: &Arc<KeyClient>) -> KeyHistory {
    // All at once, the reads would fill a slow link for longer than their timeouts.
    let world = &client.world;
    let span = world.plan.transfer_time();
    sleep(span.mul_f64(world.rng().f64())).await;
    while client.send_to_any(Request::Read).await == Outcome::Failed {
        if world.now() > world.calm_since() + RECOVERY_TIME_MAX + span + 4 * PROBE_INTERVAL {
            return client.history(false);
        }
        sleep(PROBE_INTERVAL).await;
    }
    client.history(true)
}
