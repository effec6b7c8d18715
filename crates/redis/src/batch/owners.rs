//! Distributes the writes of a pipeline over their keys' owners.

use futures_util::{FutureExt, StreamExt, future::join_all, stream::FuturesUnordered};
use larder_core::internal::{BatchOwner, EditOrder, has_one_owner};
use smallvec::SmallVec;
use tokio::task::coop::consume_budget;

use super::{CONCURRENT_STEPS_MAX, KeySteps, Step, write::StepRunner};

/// The writes that have the same way to go.
struct Share<'s, 'a> {
    group: usize,
    /// `None` for the writes that can't be in a batch.
    owner: Option<BatchOwner>,
    writes: Vec<KeySteps<'s, 'a>>,
}

/// Runs independent writes. No key waits for another owner than its own.
pub(super) async fn write_all(runner: &StepRunner<'_>, writes: Vec<KeySteps<'_, '_>>) {
    if let ([group], Some(first)) = (runner.groups, writes.first())
        && has_one_owner(group)
        && let owner @ Some(BatchOwner::ThisNode) = runner.batch_owner(first)
    {
        return write_share(runner, Share { group: 0, owner, writes }, CONCURRENT_STEPS_MAX).await;
    }
    let (mut shares, count) = (SmallVec::<[Share<'_, '_>; 3]>::new(), writes.len());
    for (index, steps) in writes.into_iter().enumerate() {
        let (group, owner) = (steps[0].group, runner.batch_owner(&steps));
        match shares.iter_mut().find(|share| share.group == group && share.owner == owner) {
            Some(share) => share.writes.push(steps),
            None => {
                let mut writes = Vec::with_capacity((count - index).min(16));
                writes.push(steps);
                shares.push(Share { group, owner, writes });
            }
        }
    }
    if shares.len() > 1 {
        let steps_max = CONCURRENT_STEPS_MAX / shares.len();
        let running = Vec::from_iter(shares.into_iter().map(|share| Box::pin(write_share(runner, share, steps_max))));
        join_all(running).await;
    } else if let Some(share) = shares.pop() {
        write_share(runner, share, CONCURRENT_STEPS_MAX).await;
    }
}

async fn write_share(runner: &StepRunner<'_>, Share { owner, mut writes, .. }: Share<'_, '_>, steps_max: usize) {
    let Some(owner) = owner else { return write_each(runner, writes, steps_max).await };
    let (mut rest, mut alone) = (&mut writes[..], Vec::new());
    while !rest.is_empty() {
        let (count, skipped) = runner.write_batch(&owner, rest, EditOrder::Any).await;
        alone.extend(skipped);
        rest = &mut rest[count..];
        consume_budget().await;
    }
    write_each(runner, alone, steps_max).await;
}

/// Runs steps in their order, and returns how many it has run. It stops after one that `is_last`, which must have failed
/// without effect.
pub(super) async fn write_in_order(
    runner: &mut StepRunner<'_>,
    steps: &mut [Step<'_>],
    wall_ms: impl Fn() -> i64,
    is_last: impl Fn(&Step<'_>) -> bool,
) -> usize {
    let (mut done, mut may_share) = (0, true);
    while done < steps.len() {
        let end = if may_share { steps.len() } else { done + 1 };
        runner.wall_ms = wall_ms();
        let batch = write_next(runner, &mut steps[done..end]).await;
        // The next batch would probably be skipped too, which costs a round trip.
        may_share &= !batch.was_in_vain;
        done += batch.count;
        if is_last(&steps[done - 1]) {
            break;
        }
    }
    done
}

struct OrderedBatch {
    /// How many steps have run. Only the last of them can have failed without effect.
    count: usize,
    /// Whether several steps were offered, and the first had to run alone.
    was_in_vain: bool,
}

/// Runs the first of `steps`, as far as they can share a batch.
async fn write_next(runner: &StepRunner<'_>, steps: &mut [Step<'_>]) -> OrderedBatch {
    let (mut writes, mut way) = (Vec::new(), None);
    for step in steps {
        let steps = KeySteps::from_buf([step]);
        let own_way = (steps[0].group, runner.batch_owner(&steps));
        if way.as_ref().is_some_and(|way: &(usize, Option<BatchOwner>)| *way != own_way || way.1.is_none()) {
            break;
        }
        way = Some(own_way);
        writes.push(steps);
    }
    let offered = writes.len();
    let (count, alone) = match way {
        Some((_, Some(owner))) => runner.write_batch(&owner, &mut writes, EditOrder::AsGiven).await,
        Some((_, None)) | None => (writes.len(), writes),
    };
    let was_in_vain = offered > 1 && alone.len() == count;
    write_each(runner, alone, 1).await;
    consume_budget().await;
    OrderedBatch { count, was_in_vain }
}

/// Runs writes alone, and keeps up to `steps_max` steps under way, unless one key has more.
async fn write_each(runner: &StepRunner<'_>, mut writes: Vec<KeySteps<'_, '_>>, steps_max: usize) {
    if writes.len() <= 1 {
        if let Some(steps) = writes.pop() {
            Box::pin(runner.write_alone(steps)).await;
        }
        return;
    }
    let (mut running, mut steps_running) = (FuturesUnordered::new(), 0);
    for steps in writes {
        let count = steps.len();
        while steps_running + count > steps_max
            && let Some(done) = running.next().await
        {
            steps_running -= done;
        }
        let mut write = Box::pin(runner.write_alone(steps));
        if write.as_mut().now_or_never().is_none() {
            running.push(write.map(move |()| count));
            steps_running += count;
        }
        consume_budget().await;
    }
    while running.next().await.is_some() {}
}
