//! Distributes the writes of a pipeline over their keys' owners.

use futures_util::{FutureExt, StreamExt, future::join_all, stream::FuturesUnordered};
use larder_core::internal::{BatchOwner, EditOrder};
use smallvec::SmallVec;
use tokio::task::coop::consume_budget;

use super::{CONCURRENT_STEPS_MAX, KeySteps, Step, write::StepRunner};

/// How many writes run alone after a whole batch was skipped. The next batch would probably be skipped too, which costs a
/// round trip.
const ALONE_AFTER_SKIP: usize = 16;

/// The writes that have the same way to go.
struct Share<'s, 'a> {
    group: usize,
    /// `None` for the writes that can't be in a batch.
    owner: Option<BatchOwner>,
    writes: Vec<KeySteps<'s, 'a>>,
}

/// Runs independent writes. No key waits for another owner than its own.
pub(super) async fn write_all(runner: &StepRunner<'_>, writes: Vec<KeySteps<'_, '_>>) {
    let (mut shares, count) = (SmallVec::<Share<'_, '_>, 3>::new(), writes.len());
    for (index, steps) in writes.into_iter().enumerate() {
        let (group, owner) = (steps[0].group, runner.batch_owner(&steps, EditOrder::Any));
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
        alone.extend(skipped.into_iter().map(|index| std::mem::take(&mut rest[index])));
        rest = &mut rest[count..];
        consume_budget().await;
    }
    write_each(runner, alone, steps_max).await;
}

/// Runs writes in their order, and returns how many it has run. It stops after one that `is_last`, which must have failed
/// without effect.
pub(super) async fn write_in_order(
    runner: &mut StepRunner<'_>,
    writes: &mut [KeySteps<'_, '_>],
    is_last: impl Fn(&Step<'_>) -> bool,
) -> usize {
    let (mut done, mut shares_from) = (0, 0);
    while done < writes.len() {
        let end = if done < shares_from { done + 1 } else { writes.len().min(done + CONCURRENT_STEPS_MAX) };
        runner.wall_ms = runner.budget.server.wall_ms();
        let batch = write_next(runner, &mut writes[done..end]).await;
        done += batch.count;
        if batch.was_in_vain {
            shares_from = done + ALONE_AFTER_SKIP;
        }
        if is_last(writes[done - 1][0]) {
            break;
        }
    }
    done
}

struct OrderedBatch {
    /// How many writes have run. Only the last of them can have failed without effect.
    count: usize,
    /// Whether several writes were offered, and the first had to run alone.
    was_in_vain: bool,
}

/// Runs the first of `writes`, as far as they can share a batch.
async fn write_next(runner: &StepRunner<'_>, writes: &mut [KeySteps<'_, '_>]) -> OrderedBatch {
    let group = writes[0][0].group;
    let Some(owner) = runner.batch_owner(&writes[0], EditOrder::AsGiven) else {
        Box::pin(runner.write_alone(&mut writes[0])).await;
        return OrderedBatch { count: 1, was_in_vain: false };
    };
    let has_all_keys = owner == BatchOwner::ThisNode && runner.groups[group].cache().has_one_owner();
    let has_same_way = |steps: &&KeySteps<'_, '_>| {
        steps[0].group == group
            && (has_all_keys || runner.batch_owner(steps, EditOrder::AsGiven).as_ref() == Some(&owner))
    };
    let offered = 1 + writes[1..].iter().take_while(has_same_way).count();
    let (count, skipped) = runner.write_batch(&owner, &mut writes[..offered], EditOrder::AsGiven).await;
    for index in &skipped {
        Box::pin(runner.write_alone(&mut writes[*index])).await;
    }
    consume_budget().await;
    OrderedBatch { count, was_in_vain: offered > 1 && skipped.len() == count }
}

/// Runs writes alone, and keeps up to `steps_max` steps under way, unless one key has more.
async fn write_each(runner: &StepRunner<'_>, mut writes: Vec<KeySteps<'_, '_>>, steps_max: usize) {
    if writes.len() <= 1 {
        if let Some(steps) = writes.first_mut() {
            Box::pin(runner.write_alone(steps)).await;
        }
        return;
    }
    let (mut running, mut steps_running) = (FuturesUnordered::new(), 0);
    for steps in &mut writes {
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
