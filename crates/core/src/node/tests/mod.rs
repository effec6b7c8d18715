//! Tests of claims between full nodes, under paused time.

mod explore;

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use tokio::time::{sleep, timeout};

use super::Node;
use crate::{
    GroupConfig, Key, Member, MemberState, Membership, NodeConfig, Version,
    cluster::ContactFailure,
    lock::{LockName, LockToken},
    message::{CarriedLock, CarriedLocks, ClaimResponse, PastWrite, ReleasedState, SlotsClaim},
    ownership::{HANDOFF_TIME, PurgeExemptions},
    placement::{Slot, SlotSet},
    stats::Protocol,
    testing::{
        clock::TokioClock,
        fake_peer::FakeNetwork,
        node::{members, node_config},
        registry::Registry,
    },
    transfer::CLAIM_BACK_INTERVAL,
    types::{HybridTime, QUIET_PERIOD},
};

fn node(network: &FakeNetwork, clock: &Arc<TokioClock>, name: &str, names: &[&str]) -> Node {
    let config = NodeConfig {
        incarnation: u32::from(name.as_bytes()[0]),
        seed: 1,
        clock: clock.clone(),
        ..node_config(name, network.for_new_node())
    };
    let node = Node::new(config, members(names)).expect("a node");
    network.add(node.name().clone(), node.service(Protocol::Grpc));
    node.open_group("g", GroupConfig::default(), None).expect("a group");
    node
}

/// A node refuses to give slots back while it waits for their entries, which no peer sends in these tests.
fn give_up_entries(node: &Node, slots: &SlotSet) {
    node.group("g").expect("the group").parts().purge(slots, &PurgeExemptions::default());
}

/// State received with a slot is passed to the next claimer, even if its claim arrives before the slot is served (C2).
#[test]
fn state_received_with_a_slot_is_passed_to_the_next_claimer() {
    // Occupy the only blocking thread so that the node cannot purge its stores.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).max_blocking_threads(1).build();
    let (unblock, blocker) = std::sync::mpsc::channel::<()>();
    runtime.expect("a runtime").block_on(async {
        let blocker = tokio::task::spawn_blocking(move || blocker.recv());
        claim_newly_acquired_slots(unblock).await;
        blocker.await.expect("it ends").expect_err("nothing is sent");
    });
}

async fn claim_newly_acquired_slots(unblock: std::sync::mpsc::Sender<()>) {
    let b = node(&FakeNetwork::with_claims(), &Arc::new(TokioClock::new()), "b", &["a", "b"]);
    // Let the leases of any earlier incarnation expire.
    tokio::time::advance(b.0.groups.hot_lease()).await;
    // Allow early reads, which forces a purge of the stores when the claim is answered.
    b.0.ownership.claims().mark_late_claims(|_| true, b.0.cluster.now());
    let (a, claim) = b.0.ownership.claims().claims_to_send().pop().expect("it claims its slots");
    let mut keys = (0..).filter_map(|number: u32| Key::new(number.to_string()).ok());
    let key = keys.find(|key| claim.slots.contains(Slot::of("g", key.as_bytes()))).expect("one of its keys");
    let remembered = |idempotency_key: &str| PastWrite {
        group: "g".into(),
        key: key.clone(),
        idempotency_key: idempotency_key.into(),
        version: None,
        fingerprint: 0,
        age: Duration::from_secs(1),
    };
    let carried = ReleasedState {
        leased: [Slot::of("g", key.as_bytes())].into_iter().collect(),
        leases_left: Duration::from_millis(500),
        guards: vec![("g".into(), key.clone())],
        write_outcomes: vec![remembered(""), remembered("once")],
        ..ReleasedState::default()
    };
    let answers = vec![(claim.slots.clone(), ClaimResponse::Released { was_active: true })];
    let mut answered =
        Box::pin(b.0.driver.claimer().handle_claim_response(&a, claim.term, b.0.cluster.now(), answers, &carried));
    assert!((&mut answered).now_or_never().is_none(), "the slots are not served yet");
    let next = SlotsClaim { term: b.0.cluster.next_version(), ..claim.clone() };
    let (answers, _) = b.0.releaser.handle_claim(&a, &next);
    let is_refused = |answer: &ClaimResponse| matches!(answer, ClaimResponse::Refused { owner: None, .. });
    assert!(answers.iter().all(|(_, answer)| is_refused(answer)), "its stores may hold stale entries: {answers:?}");
    drop(unblock);
    answered.await;
    give_up_entries(&b, &claim.slots);
    let next = SlotsClaim { term: b.0.cluster.next_version(), ..claim };
    let (answers, passed_on) = b.0.releaser.handle_claim(&a, &next);
    assert_eq!(answers, [(next.slots, ClaimResponse::Released { was_active: true })]);
    assert_eq!(ReleasedState { locks: None, ..passed_on }, carried);
}

/// A view change saves its proofs, then the release arrives, and only then does the change take the slots away.
#[tokio::test(start_paused = true)]
async fn release_that_arrives_during_a_view_change_is_passed_on_with_a_proof() {
    let b = node(&FakeNetwork::with_claims(), &Arc::new(TokioClock::new()), "b", &["a", "b"]);
    let (authority, now) = (&b.0.authority, b.0.cluster.now());
    authority.enable();
    let (a, SlotsClaim { slots, term, .. }) = b.0.ownership.claims().claims_to_send().pop().expect("a claim");
    authority.save_proof_for_lost_slots(|_| true);
    let answers = vec![(slots.clone(), ClaimResponse::Released { was_active: true })];
    let carried = ReleasedState { proven: slots.clone(), ..ReleasedState::default() };
    b.0.driver.claimer().handle_claim_response(&a, term, now, answers, &carried).await;
    authority.save_proof_for_late_releases(&slots, now, now + Duration::from_secs(4));
    b.0.ownership.claims().lose_unowned_slots(&SlotSet::default(), |_| true, now, Duration::ZERO);
    assert_eq!(authority.prove_release(&slots, now).len(), slots.len());
}

/// The response takes a second, and this node has no proof of its own.
#[tokio::test(start_paused = true)]
async fn proof_of_a_release_is_passed_on_for_no_longer_than_it_is_valid() {
    let b = node(&FakeNetwork::with_claims(), &Arc::new(TokioClock::new()), "b", &["a", "b"]);
    let (authority, asked_at, seconds) = (&b.0.authority, b.0.cluster.now(), Duration::from_secs);
    authority.enable();
    let (a, claim) = b.0.ownership.claims().claims_to_send().pop().expect("a claim");
    let answers = vec![(claim.slots.clone(), ClaimResponse::Released { was_active: true })];
    let carried = ReleasedState { proven: claim.slots.clone(), proof_left: seconds(4), ..ReleasedState::default() };
    sleep(seconds(1)).await;
    b.0.driver.claimer().handle_claim_response(&a, claim.term, asked_at, answers, &carried).await;
    give_up_entries(&b, &claim.slots);
    let next = SlotsClaim { term: b.0.cluster.next_version(), ..claim };
    let (_, passed_on) = b.0.releaser.handle_claim(&a, &next);
    assert_eq!((passed_on.proven, passed_on.proof_left), (carried.proven, seconds(3)));
    sleep(seconds(3)).await;
    assert!(b.0.releaser.handle_claim(&a, &next).1.proven.is_empty());
}

/// Another thread takes the slots away and claims them as soon as this node holds them.
#[tokio::test(start_paused = true)]
async fn claim_that_races_with_a_release_gets_its_locks_and_proof() {
    let b = node(&FakeNetwork::with_claims(), &Arc::new(TokioClock::new()), "b", &["a", "b"]);
    b.0.authority.enable();
    let ((a, claim), now) = (b.0.ownership.claims().claims_to_send().pop().expect("a claim"), b.0.cluster.now());
    let (node, claimer, next) =
        (b.clone(), a.clone(), SlotsClaim { term: b.0.cluster.next_version(), ..claim.clone() });
    let (started, has_started) = tokio::sync::oneshot::channel();
    let (applying, applied) = tokio::sync::oneshot::channel::<()>();
    let racing = tokio::task::spawn_blocking(move || {
        let slot = next.slots.iter().next().expect("a slot");
        started.send(()).expect("the test waits");
        while node.0.ownership.held_term(slot).is_none() && !applying.is_closed() {
            std::hint::spin_loop();
        }
        node.0.ownership.claims().lose_unowned_slots(&SlotSet::default(), |_| true, now, Duration::ZERO);
        // The node refuses to release slots until it has merged their values, and a claimer then asks again.
        loop {
            let is_applied = applying.is_closed();
            give_up_entries(&node, &next.slots);
            let (answers, state) = node.0.releaser.handle_claim(&claimer, &next);
            if is_applied || answers.iter().any(|(_, answer)| !matches!(answer, ClaimResponse::Refused { .. })) {
                break state;
            }
        }
    });
    has_started.await.expect("it starts");
    let answers = vec![(claim.slots.clone(), ClaimResponse::Released { was_active: true })];
    // Many locks take long enough to import for the other thread to overtake this one.
    let (token, ttl) = (LockToken::new("token").expect("a token"), Duration::from_secs(9));
    let names = (0..4_096).map(|number| LockName::new(format!("lock {number}")).expect("a name"));
    let held =
        names.map(|name| CarriedLock { name, token: token.clone(), fence: 1, ttl, left: ttl, holder: a.clone() });
    let (proven, locks) = (claim.slots.clone(), Some(CarriedLocks { held: held.collect(), ..CarriedLocks::default() }));
    let carried = ReleasedState { proven, proof_left: Duration::from_secs(4), locks, ..ReleasedState::default() };
    b.0.driver.claimer().handle_claim_response(&a, claim.term, now, answers, &carried).await;
    drop(applied);
    let passed_on = racing.await.expect("it ends");
    assert_eq!((passed_on.proven, passed_on.locks.expect("locks").quiet), (claim.slots, SlotSet::default()));
}

/// A proof also changes the view, so a list that has waited for its turn may be older than the view by then.
#[tokio::test(start_paused = true)]
async fn list_that_is_replaced_while_another_view_change_runs_is_skipped() {
    let (a, registry) = (node(&FakeNetwork::default(), &Arc::new(TokioClock::new()), "a", &["a"]), Registry::default());
    let [own, other] = ["a", "b"].map(|name| Arc::new(registry.join(Member::new(name, name))));
    let mut following = Box::pin(a.clone().follow(own.clone()));
    {
        let _changing = a.0.cluster.begin_view_change();
        assert!((&mut following).now_or_never().is_none());
        for member in [&own, &other] {
            member.announce(MemberState::Serving).now_or_never().expect("no wait").expect("a free name");
        }
    }
    timeout(Duration::from_secs(1), following).await.expect_err("it runs until the membership closes");
    assert_eq!((a.view().members().len(), a.view_changes()), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn joining_node_gets_its_slots_as_soon_as_peers_list_it() {
    let (network, clock) = (FakeNetwork::with_claims(), Arc::new(TokioClock::new()));
    let start = |name: &str, names: &[&str]| {
        let node = node(&network, &clock, name, names);
        tokio::spawn(node.clone().claim_slots());
        node
    };
    let (a, b) = (start("a", &["a", "b"]), start("b", &["a", "b"]));
    sleep(Duration::from_secs(1)).await;
    let c = start("c", &["a", "b", "c"]);
    // Stop between a refusal and the next retry.
    sleep(Duration::from_secs(1) + CLAIM_BACK_INTERVAL / 4).await;
    assert!(c.is_settled() && !c.has_all_its_slots(), "the others don't know it");
    for node in [&a, &b] {
        node.change_view(members(&["a", "b", "c"])).expect("a view");
    }
    sleep(CLAIM_BACK_INTERVAL / 4).await;
    assert!(c.has_all_its_slots());
}

#[tokio::test(start_paused = true)]
async fn settled_node_sleeps_until_notified() {
    let (network, clock) = (FakeNetwork::with_claims(), Arc::new(TokioClock::new()));
    let start = |name: &str, names: &[&str]| {
        let node = node(&network, &clock, name, names);
        tokio::spawn(node.clone().claim_slots());
        node
    };
    let a = start("a", &["a"]);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(a.0.driver.claim_poll_delay(), None, "it is alone");
    let b = start("b", &["a", "b"]);
    a.change_view(members(&["a", "b"])).expect("a view");
    sleep(HANDOFF_TIME / 2).await;
    for node in [&a, &b] {
        assert!(
            node.0.driver.claim_poll_delay().is_some_and(|pause| pause > HANDOFF_TIME / 3),
            "entries may still be handed over"
        );
    }
    sleep(HANDOFF_TIME).await;
    assert_eq!((a.0.driver.claim_poll_delay(), b.0.driver.claim_poll_delay()), (None, None));
    a.change_view(members(&["a"])).expect("a view");
    sleep(Duration::from_secs(2)).await;
    assert!(a.is_settled() && a.0.ownership.unclaimed().len() == 16_384, "the view change woke the node");
}

#[tokio::test(start_paused = true)]
async fn failure_of_a_departed_member_is_forgotten_when_the_claim_ends() {
    let a = node(&FakeNetwork::with_claims(), &Arc::new(TokioClock::new()), "a", &["a", "b"]);
    tokio::spawn(a.clone().claim_slots());
    sleep(HANDOFF_TIME).await;
    a.change_view(members(&["a"])).expect("a view");
    sleep(a.0.groups.hot_lease() / 2).await;
    assert_eq!(a.0.cluster.known_members().claim_failure("b"), Some(ContactFailure::Unreachable));
    sleep(a.0.groups.hot_lease()).await;
    assert_eq!((a.0.ownership.unclaimed().len(), a.0.cluster.known_members().claim_failure("b")), (16_384, None));
}

#[tokio::test(start_paused = true)]
async fn late_response_to_an_earlier_claim_leaves_the_guards_of_a_later_one() {
    let b = node(&FakeNetwork::with_claims(), &Arc::new(TokioClock::new()), "b", &["a", "b"]);
    let (a, claim) = b.0.ownership.claims().claims_to_send().pop().expect("it claims its slots");
    let mut keys = (0..).filter_map(|number: u32| Key::new(number.to_string()).ok());
    let key = keys.find(|key| claim.slots.contains(Slot::of("g", key.as_bytes()))).expect("one of its keys");
    let carried = ReleasedState { guards: vec![("g".into(), key.clone())], ..ReleasedState::default() };
    for term in [claim.term, Version::ZERO] {
        let answers = vec![(claim.slots.clone(), ClaimResponse::Released { was_active: true })];
        b.0.driver.claimer().handle_claim_response(&a, term, b.0.cluster.now(), answers, &carried).await;
        assert!(b.group("g").expect("a group").parts().write_state.has_inherited_guard(&key), "{term}");
    }
}

/// Each of three members believes that the next one has the slots.
#[tokio::test(start_paused = true)]
async fn claim_that_is_redirected_in_a_circle_ends() {
    let (network, clock, names) = (FakeNetwork::with_claims(), Arc::new(TokioClock::new()), ["a", "b", "c", "d"]);
    let [a, b, c, d] = names.map(|name| node(&network, &clock, name, &names));
    for member in [&a, &b, &c] {
        tokio::spawn(member.clone().claim_slots());
    }
    sleep(HANDOFF_TIME).await;
    let claims = d.0.ownership.claims().claims_to_send();
    for (_, claim) in claims {
        for (member, next) in [(&a, &b), (&b, &c), (&c, &a)] {
            let earlier = SlotsClaim { term: Version::new(HybridTime::from_bits(1), 1), ..claim.clone() };
            let (answers, _) = member.0.releaser.handle_claim(next.name(), &earlier);
            assert_eq!(answers, [(earlier.slots, ClaimResponse::Released { was_active: false })]);
        }
    }
    // A claim from a node's start times out, so make these ordinary ones.
    d.0.ownership.slots().wait_for_listed_previous_owners(&Slot::all().collect());
    tokio::spawn(d.clone().claim_slots());
    sleep(HANDOFF_TIME).await;
    assert!(d.has_all_its_slots());
}

/// A view change forgets the locks of returning slots well before it gains them, and a claim may arrive in between.
#[tokio::test(start_paused = true)]
async fn slot_whose_locks_were_forgotten_is_released_with_a_quiet_period() {
    let a = node(&FakeNetwork::with_claims(), &Arc::new(TokioClock::new()), "a", &["a"]);
    let (slots, mut carried, mut room) = (Slot::all().collect(), CarriedLocks::default(), usize::MAX);
    a.0.ownership.claims().assume_no_locks();
    a.0.locks.forget_locks(&slots);
    a.0.locks.export_locks(&slots, &mut room, &mut carried);
    assert_eq!((carried.quiet.len(), carried.quiet_left), (slots.len(), QUIET_PERIOD));
}
