use super::*;

const TTL: Duration = Duration::from_secs(10);
const START_MS: u64 = 1_750_000_000_000;

fn time_at(secs: u64) -> LockTime {
    LockTime { now: at(secs), clock_ms: START_MS + secs * 1_000 }
}

fn at(secs: u64) -> Moment {
    Moment::default() + Duration::from_secs(3_600 + secs)
}

fn lock_name(name: &str) -> LockName {
    LockName::new(name.to_owned()).unwrap()
}

fn token(token: &str) -> LockToken {
    LockToken::new(token).unwrap()
}

fn slot() -> Slot {
    Slot::new(7).unwrap()
}

/// Returns a request for lock `a` that waits until second `until_secs`.
fn request_by(client: &str, until_secs: u64) -> AcquireRequest {
    AcquireRequest {
        name: lock_name("a"),
        slot: slot(),
        token: token(client),
        ttl: TTL,
        deadline: at(until_secs),
        from: "n0".into(),
    }
}

/// A lock table and the events it has emitted.
#[derive(Default)]
struct LockTableFixture {
    table: LockTable,
    events: Vec<LockWaiterEvent>,
}

impl LockTableFixture {
    fn acquire(&mut self, request: AcquireRequest, secs: u64) -> AcquireOutcome {
        self.table.acquire(request, GrantGate::Open, time_at(secs), &mut self.events)
    }

    fn release(&mut self, client: &str, secs: u64) -> TokenStatus {
        self.table.release(&lock_name("a"), &token(client), GrantGate::Open, time_at(secs), &mut self.events)
    }

    fn grant_next(&mut self, secs: u64) {
        self.table.grant_next(&lock_name("a"), GrantGate::Open, time_at(secs), &mut self.events);
    }

    fn renew(&mut self, client: &str, secs: u64) -> TokenStatus {
        self.table.renew(&lock_name("a"), &token(client), GrantGate::Open, at(secs)).0
    }

    /// Returns the waiters granted the lock since the last call.
    fn take_granted(&mut self) -> Vec<LockTicket> {
        let granted = |event: LockWaiterEvent| {
            if let LockWaiterEvent::Granted { ticket, .. } = event { Some(ticket) } else { None }
        };
        std::mem::take(&mut self.events).into_iter().filter_map(granted).collect()
    }
}

fn ticket(outcome: AcquireOutcome) -> LockTicket {
    let AcquireOutcome::Queued(ticket) = outcome else { panic!("{outcome:?}") };
    ticket
}

fn fence(outcome: AcquireOutcome) -> u64 {
    let AcquireOutcome::Granted { fence, .. } = outcome else { panic!("{outcome:?}") };
    fence
}

#[test]
fn waiters_are_granted_in_order_of_arrival_with_growing_fences() {
    let mut fixture = LockTableFixture::default();
    let first = fence(fixture.acquire(request_by("x", 0), 0));
    assert_eq!(fixture.acquire(request_by("nobody", 0), 0), AcquireOutcome::Held);
    let tickets: Vec<LockTicket> = ["y", "z"].map(|client| ticket(fixture.acquire(request_by(client, 60), 1))).into();
    assert_eq!(fixture.release("x", 2), TokenStatus::Held);
    let Some(LockWaiterEvent::Granted { ticket, fence: second, ttl: TTL }) =
        fixture.events.iter().copied().find(is_grant)
    else {
        panic!("{:?}", fixture.events)
    };
    assert!(ticket == tickets[0] && second > first);
    assert_eq!(fixture.take_granted(), [tickets[0]]);
    assert_eq!(fixture.acquire(request_by("w", 2), 2), AcquireOutcome::Held, "it is handed over without being free");
    fixture.release("y", 3);
    assert_eq!(fixture.take_granted(), [tickets[1]]);
    fixture.release("z", 4);
    assert!(fixture.table.locks.is_empty() && fixture.table.waiter_count == 0);
}

fn is_grant(event: &LockWaiterEvent) -> bool {
    matches!(event, LockWaiterEvent::Granted { .. })
}

#[test]
fn lock_expires_one_ttl_after_its_last_renewal() {
    let mut fixture = LockTableFixture::default();
    fixture.acquire(request_by("x", 0), 0);
    assert_eq!(fixture.renew("x", 5), TokenStatus::Held);
    let waiter = ticket(fixture.acquire(request_by("y", 60), 6));
    assert_eq!(fixture.table.next_check_at(&lock_name("a"), waiter, GrantGate::Open), Some(at(15)));
    fixture.grant_next(14);
    assert_eq!(fixture.take_granted(), []);
    fixture.grant_next(15);
    assert_eq!(fixture.take_granted(), [waiter]);
    assert_eq!((fixture.renew("x", 15), fixture.release("x", 15)), (TokenStatus::NotHeld, TokenStatus::NotHeld));
    assert_eq!(fixture.renew("y", 16), TokenStatus::Held);
    assert_eq!(fixture.renew("y", 26), TokenStatus::NotHeld, "an uncontended lock expires too");
}

#[test]
fn retry_with_the_same_token_keeps_its_grant_or_queue_position() {
    let mut fixture = LockTableFixture::default();
    let first = fence(fixture.acquire(request_by("x", 0), 0));
    assert_eq!(fence(fixture.acquire(request_by("x", 0), 5)), first);
    let [y, z] = ["y", "z"].map(|client| ticket(fixture.acquire(request_by(client, 60), 1)));
    let again = ticket(fixture.acquire(request_by("y", 60), 2));
    assert_eq!(std::mem::take(&mut fixture.events), [LockWaiterEvent::Removed(y)]);
    fixture.release("x", 3);
    assert_eq!(fixture.take_granted(), [again], "it kept its place before {z}");
    // Dropping the earlier call must not revoke a grant that the retry has received.
    fixture.acquire(request_by("y", 60), 4);
    fixture.table.revoke_grant(&lock_name("a"), again, GrantGate::Open, time_at(4), &mut fixture.events);
    assert_eq!(fixture.renew("y", 4), TokenStatus::Held);
}

#[test]
fn cancelled_waiter_is_skipped() {
    let mut fixture = LockTableFixture::default();
    fixture.acquire(request_by("x", 0), 0);
    let [y, z] = ["y", "z"].map(|client| ticket(fixture.acquire(request_by(client, 60), 1)));
    assert!(
        fixture.table.remove_waiter(&lock_name("a"), y, at(1), &mut fixture.events)
            && fixture.events == [LockWaiterEvent::AtFront(z)]
    );
    assert!(!fixture.table.remove_waiter(&lock_name("a"), y, at(1), &mut fixture.events));
    fixture.release("x", 2);
    assert_eq!(fixture.take_granted(), [z]);
    // The waiter is cancelled before it sees the grant.
    let w = ticket(fixture.acquire(request_by("w", 60), 3));
    fixture.table.revoke_grant(&lock_name("a"), z, GrantGate::Open, time_at(3), &mut fixture.events);
    assert_eq!(fixture.take_granted(), [w]);
}

#[test]
fn acquire_arriving_after_its_release_is_rejected() {
    let mut fixture = LockTableFixture::default();
    assert_eq!(fixture.release("x", 0), TokenStatus::NotHeld);
    assert_eq!(fixture.acquire(request_by("x", 60), 1), AcquireOutcome::Cancelled);
    assert!(matches!(fixture.acquire(request_by("y", 60), 1), AcquireOutcome::Granted { .. }));
    // Cancelling a queued request does not block its token.
    fixture.acquire(request_by("z", 60), 2);
    fixture.release("z", 2);
    assert!(matches!(fixture.acquire(request_by("z", 60), 2), AcquireOutcome::Queued(_)));
}

#[test]
fn waiter_past_its_deadline_is_skipped() {
    let mut fixture = LockTableFixture::default();
    fixture.acquire(request_by("x", 0), 0);
    let [y, z] = [("y", 3), ("z", 60)].map(|(client, until)| ticket(fixture.acquire(request_by(client, until), 1)));
    assert_eq!(fixture.table.next_check_at(&lock_name("a"), y, GrantGate::Open), Some(at(3)));
    fixture.release("x", 3);
    assert_eq!(fixture.take_granted(), [z]);
}

#[test]
fn no_locks_are_granted_during_the_quiet_period() {
    let mut fixture = LockTableFixture::default();
    let quiet = GrantGate::Quiet(at(60));
    let acquire = |fixture: &mut LockTableFixture, request, secs| {
        fixture.table.acquire(request, quiet, time_at(secs), &mut fixture.events)
    };
    assert_eq!(acquire(&mut fixture, request_by("x", 0), 0), AcquireOutcome::Quiet(at(60)));
    assert_eq!(
        acquire(&mut fixture, request_by("x", 59), 0),
        AcquireOutcome::Quiet(at(60)),
        "the deadline is too early"
    );
    let waiter = ticket(acquire(&mut fixture, request_by("x", 61), 1));
    assert_eq!(fixture.table.next_check_at(&lock_name("a"), waiter, quiet), Some(at(60)));
    fixture.table.grant_next(&lock_name("a"), quiet, time_at(59), &mut fixture.events);
    assert_eq!(fixture.take_granted(), []);
    // An unknown token may hold a lock granted by the previous owner.
    assert_eq!(fixture.table.renew(&lock_name("b"), &token("b"), quiet, at(2)), (TokenStatus::Unknown, None));
    assert_eq!(
        fixture.table.release(&lock_name("b"), &token("b"), quiet, time_at(2), &mut fixture.events),
        TokenStatus::Unknown
    );
    fixture.grant_next(60);
    assert_eq!(fixture.take_granted(), [waiter]);
}

#[test]
fn retried_acquire_does_not_extend_the_lock_while_the_gate_is_closed() {
    let mut fixture = LockTableFixture::default();
    let first = fence(fixture.acquire(request_by("x", 0), 0));
    let outcome = fixture.table.acquire(request_by("x", 60), GrantGate::Closed, time_at(5), &mut fixture.events);
    assert_eq!(outcome, AcquireOutcome::Closed);
    assert!(!fixture.table.is_held(&lock_name("a"), at(10)), "the lock keeps its original expiry");
    assert_eq!(fence(fixture.acquire(request_by("x", 60), 6)), first, "the grant survives until the gate opens");
}

#[test]
fn waiter_at_a_closed_gate_does_not_spin_after_a_handoff() {
    let (mut fixture, name) = (LockTableFixture::default(), lock_name("a"));
    let carried =
        CarriedLock { name: name.clone(), token: token("x"), fence: 1, ttl: TTL, left: TTL, holder: "n0".into() };
    fixture.table.import(slot(), &carried, at(0));
    let waiter = ticket(fixture.acquire(request_by("y", 60), 1));
    fixture.table.grant_next(&name, GrantGate::Closed, time_at(10), &mut fixture.events);
    assert_eq!(fixture.table.next_check_at(&name, waiter, GrantGate::Closed), Some(at(60)));
}

#[test]
fn handoff_preserves_holder_fence_and_expiry() {
    let (mut fixture, mut next) = (LockTableFixture::default(), LockTableFixture::default());
    let first = fence(fixture.acquire(request_by("x", 0), 0));
    fixture.acquire(AcquireRequest { name: lock_name("b"), ..request_by("gone", 0) }, 0);
    fixture.release("x", 0);
    let second = fence(fixture.acquire(request_by("y", 0), 5));
    let slots: SlotSet = [slot()].into_iter().collect();
    let (carried, omitted, _) = fixture.table.export(&slots, at(12), 10, &mut 1_000);
    assert!(omitted.is_empty() && carried.len() == 1, "{carried:?}");
    next.table.import(slot(), &carried[0], at(12));
    assert_eq!(next.acquire(request_by("z", 12), 12), AcquireOutcome::Held);
    assert_eq!(next.renew("y", 12), TokenStatus::Held);
    let waiter = ticket(next.acquire(request_by("z", 60), 13));
    assert_eq!(next.table.next_check_at(&lock_name("a"), waiter, GrantGate::Open), Some(at(22)));
    next.grant_next(22);
    let third = next
        .events
        .iter()
        .find_map(|event| if let LockWaiterEvent::Granted { fence, .. } = event { Some(*fence) } else { None });
    assert!(first < second && second < third.unwrap());
}

#[test]
fn export_reports_the_slots_of_omitted_locks() {
    let mut fixture = LockTableFixture::default();
    for name in ["a", "b", "c"] {
        fixture.acquire(AcquireRequest { name: lock_name(name), ..request_by(name, 0) }, 0);
    }
    let slots: SlotSet = [slot()].into_iter().collect();
    for (len_max, mut bytes_left) in [(2, 1_000), (3, 9)] {
        let (carried, omitted, until) = fixture.table.export(&slots, at(1), len_max, &mut bytes_left);
        assert!(carried.len() == 2 && omitted == slots && until == at(10), "{carried:?}");
    }
    let none = fixture.table.export(&SlotSet::default(), at(1), 3, &mut 1_000);
    assert!(none.0.is_empty() && none.1.is_empty());
}

#[test]
fn later_of_two_grants_wins_and_the_earlier_is_waited_out() {
    let (mut one, mut other) = (LockTableFixture::default(), LockTableFixture::default());
    let earlier = fence(one.acquire(request_by("x", 0), 0));
    other.table.fences().observe(earlier);
    let later = fence(other.acquire(request_by("y", 0), 4));
    let slots: SlotSet = [slot()].into_iter().collect();
    let (exported, ..) = other.table.export(&slots, at(5), 10, &mut 1_000);
    one.table.import(slot(), &exported[0], at(5));
    assert_eq!((one.renew("x", 5), one.renew("y", 5)), (TokenStatus::NotHeld, TokenStatus::Held));
    assert_eq!(one.table.held(at(5))[0].fence, later);
    one.release("y", 6);
    assert_eq!(one.acquire(request_by("z", 6), 6), AcquireOutcome::Held);
    let (held, quiet, until) = one.table.export(&slots, at(6), 10, &mut 1_000);
    assert!(held.is_empty() && quiet == slots && until == at(10));
    let waiter = ticket(one.acquire(request_by("z", 60), 6));
    assert_eq!(one.table.next_check_at(&lock_name("a"), waiter, GrantGate::Open), Some(at(10)));
    one.take_granted();
    one.grant_next(10);
    assert_eq!(one.take_granted(), [waiter]);
}

#[test]
fn waiters_are_notified_when_their_lock_moves() {
    let mut fixture = LockTableFixture::default();
    fixture.acquire(request_by("x", 0), 0);
    let waiter = ticket(fixture.acquire(request_by("y", 60), 1));
    fixture.table.redirect_waiters(|_| false, &mut fixture.events);
    assert_eq!(fixture.events, []);
    fixture.table.redirect_waiters(|candidate| candidate == slot(), &mut fixture.events);
    assert_eq!(fixture.events, [LockWaiterEvent::Removed(waiter)]);
    assert_eq!(fixture.renew("x", 1), TokenStatus::Held, "the lock is retained for the claimer");
    fixture.table.forget(|candidate| candidate == slot(), &mut fixture.events);
    assert!(fixture.table.locks.is_empty() && fixture.table.waiter_count == 0);
}

#[test]
fn full_table_rejects_requests_until_locks_expire() {
    let mut fixture = LockTableFixture::default();
    fixture.acquire(request_by("x", 0), 0);
    for number in 0..WAITERS_PER_LOCK_MAX {
        ticket(fixture.acquire(request_by(&format!("w{number}"), 60), 0));
    }
    assert_eq!(fixture.acquire(request_by("y", 60), 0), AcquireOutcome::Full);
    for number in fixture.table.locks.len()..LOCKS_MAX {
        let name = lock_name(&format!("n{number}"));
        let request = AcquireRequest { name, ..request_by(&format!("t{number}"), 0) };
        assert!(matches!(fixture.acquire(request, 1), AcquireOutcome::Granted { .. }));
    }
    let another = || AcquireRequest { name: lock_name("another"), ..request_by("z", 60) };
    assert_eq!(fixture.acquire(another(), 1), AcquireOutcome::Full);
    assert!(matches!(fixture.acquire(another(), 11), AcquireOutcome::Granted { .. }));
    assert!(fixture.table.locks.len() < 10, "{}", fixture.table.locks.len());
}
