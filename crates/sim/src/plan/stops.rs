//! Plans that stop the whole cluster and start it again (N4).

use std::time::Duration;

use fastrand::Rng;

use super::{
    ABSENT_MEMBER_WAIT, DRAIN_TIMEOUT, Discovery, Fault, GroupPlan, Mode, PLAIN, Plan, STRONG, Scenario, THROUGH,
    fault_length, millis, pick,
};

/// Half of these residents change, so that both a lost value and a returned one show.
const RESIDENTS_PER_NODE: usize = 24;

/// A node is down this long after its signal, unless it stays for its copies.
const STOP_TIME: Duration = DRAIN_TIMEOUT.saturating_add(Duration::from_millis(500));

/// One in this many disturbed stops has a member that the others give up. Such a run is several times as long.
const LATE_MEMBER_ONE_IN: u8 = 24;

/// What goes wrong around a stop. The default is a clean one.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct StopTroubles {
    /// Whether the first node to stop is cut off, so that it saves values which the others then change.
    is_first_cut_off: bool,
    /// How many nodes crash instead of stopping, or while they stop.
    crashes: usize,
    loses_disk: bool,
    joiner: Option<JoinTime>,
    start: Option<StartTrouble>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum JoinTime {
    /// The new node takes slots, and stops with the others.
    BeforeStop,
    /// It starts while the others are down or starting, and stays.
    BeforeStart,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StartTrouble {
    Cut,
    Crash,
    /// One node returns only after the others have stopped waiting for it.
    LateMember,
}

/// The time from a node's signal to its next start.
#[derive(Clone, Copy)]
struct Downtime {
    node: usize,
    start: Duration,
    end: Duration,
}

impl StopTroubles {
    /// Returns whether a node without a record may serve by itself before the others are back. It has to stay within
    /// their reach, because they can't detect that it has served once it has gone again.
    fn lets_node_serve_alone(self, plan: &Plan) -> bool {
        let lacks_record = self.crashes > 0 || self.loses_disk || self.joiner == Some(JoinTime::BeforeStart);
        lacks_record && plan.min_members == 1 && plan.discovery != Discovery::Static
    }
}

impl Plan {
    /// Stops all nodes and starts them again, with at least one other fault unless the stop `is_clean`.
    pub(super) fn add_full_stop(&mut self, rng: &mut Rng, start: Duration, is_clean: bool) {
        self.scenario = if is_clean { Scenario::CleanStop } else { Scenario::DisturbedStop };
        self.prepare_for_stop(rng);
        let mut troubles = StopTroubles::default();
        while !is_clean && troubles == StopTroubles::default() {
            troubles = self.draw_troubles(rng);
        }
        let mut downtimes = self.draw_signals(rng, start, troubles);
        let last_signal = downtimes.iter().map(|it| it.start).fold(start, Duration::max);
        // As when all nodes get `systemctl restart`, some may be back before others have stopped.
        let is_hasty = !troubles.loses_disk && rng.u8(..4) == 0;
        let down_at = last_signal + if is_hasty { millis(rng, 300..3_000) } else { STOP_TIME };
        if troubles.is_first_cut_off {
            self.add(start, down_at, Fault::Split { minority: 1 << downtimes[0].node });
        }

        rng.shuffle(&mut downtimes);
        let first_start = down_at + millis(rng, 20..2_000);
        let has_false_start = !is_hasty && !troubles.lets_node_serve_alone(self) && rng.u8(..4) == 0;
        let early_len = if has_false_start { rng.usize(1..downtimes.len()) } else { 0 };
        let false_start_length = pick(rng, [20..3_000, 3_000..10_000]);
        let stopped_again = first_start + millis(rng, false_start_length);
        let restart = if has_false_start { stopped_again + STOP_TIME } else { first_start };
        draw_starts(rng, &mut downtimes, restart, troubles);
        self.add_start_troubles(rng, &downtimes, down_at, troubles);
        for early in &mut downtimes[..early_len] {
            self.add(stopped_again + millis(rng, 0..100), early.end, Fault::Drain { node: early.node, returns: true });
            early.end = first_start;
        }
        self.add_stops(rng, downtimes, down_at, troubles);
    }

    fn prepare_for_stop(&mut self, rng: &mut Rng) {
        self.has_data_dirs = true;
        // No snapshot has locks, and their quiet period would be most of the run.
        self.has_locks = false;
        let (without_copies, copies_one_in) = if self.mode == Mode::Strong { (STRONG, 4) } else { (PLAIN, 2) };
        let has_copies = rng.u8(..copies_one_in) == 0;
        self.groups = vec![if has_copies { GroupPlan::with_copies(rng) } else { without_copies }];
        self.groups.extend((rng.u8(..6) == 0).then_some(THROUGH));
        self.zones = if has_copies { pick(rng, [1, 1, 3]) } else { 1 };
        self.resize(pick(rng, [3, 3, 3, 4, 4, 5]));
        self.residents.count = RESIDENTS_PER_NODE * self.nodes;
    }

    fn draw_troubles(&self, rng: &mut Rng) -> StopTroubles {
        let may_grow = self.discovery != Discovery::Static && self.nodes < self.nodes_max();
        let mut troubles = StopTroubles {
            is_first_cut_off: rng.u8(..3) == 0,
            crashes: pick(rng, [0, 0, 0, 1, 1, 2]),
            loses_disk: rng.u8(..8) == 0,
            joiner: (may_grow && rng.u8(..3) == 0).then(|| pick(rng, [JoinTime::BeforeStop, JoinTime::BeforeStart])),
            start: pick(rng, [None, None, None, None, Some(StartTrouble::Cut), Some(StartTrouble::Crash)]),
        };
        if troubles.lets_node_serve_alone(self) {
            troubles.start = None;
        } else if rng.u8(..LATE_MEMBER_ONE_IN) == 0 {
            troubles.start = Some(StartTrouble::LateMember);
        }
        troubles
    }

    /// Returns the downtimes in the order of their starts, still without their ends.
    fn draw_signals(&mut self, rng: &mut Rng, start: Duration, troubles: StopTroubles) -> Vec<Downtime> {
        let mut nodes = self.victims(rng);
        let first_signal = start + if troubles.is_first_cut_off { millis(rng, 0..1_500) } else { Duration::ZERO };
        // The others may go on for long enough to take over the first one's slots, or to make new copies.
        let lead = match (troubles.is_first_cut_off, rng.u8(..4)) {
            (_, 0) => 2_000..7_000,
            (true, _) => 11_000..15_000,
            (false, _) => 0..1,
        };
        let mut at = first_signal + millis(rng, lead);
        if troubles.joiner == Some(JoinTime::BeforeStop) {
            let joined_at = start + (at - start).mul_f64(rng.f64() / 2.0);
            self.add(joined_at, at + Duration::from_millis(20), Fault::Join { node: self.nodes });
            nodes.insert(rng.usize(1..=nodes.len()), self.nodes);
            at += millis(rng, 20..3_000);
        }
        let gap = pick(rng, [0..1, 0..1, 0..30, 30..400, 400..2_500, 5_000..10_500]);
        let mut downtimes = vec![Downtime { node: nodes[0], start: first_signal, end: first_signal }];
        for &node in &nodes[1..] {
            at += millis(rng, gap.clone());
            downtimes.push(Downtime { node, start: at, end: at });
        }
        downtimes
    }

    fn add_stops(&mut self, rng: &mut Rng, mut downtimes: Vec<Downtime>, down_at: Duration, troubles: StopTroubles) {
        rng.shuffle(&mut downtimes);
        for (index, &Downtime { node, start, end }) in downtimes.iter().enumerate() {
            let crashes = index < troubles.crashes;
            let drains = !crashes || rng.u8(..3) == 0;
            if drains {
                self.add(start, end, Fault::Drain { node, returns: true });
            }
            if crashes {
                let delay = if drains { millis(rng, 5..300) } else { Duration::ZERO };
                self.add(start + delay, end, Fault::Crash { node, keeps_disk: true, moves: false });
            } else if troubles.loses_disk && index == troubles.crashes {
                self.add(down_at, end, Fault::Crash { node, keeps_disk: false, moves: false });
            }
        }
    }

    fn add_start_troubles(&mut self, rng: &mut Rng, downtimes: &[Downtime], down_at: Duration, troubles: StopTroubles) {
        let Downtime { node, end: started_at, .. } = downtimes[rng.usize(..downtimes.len())];
        if troubles.joiner == Some(JoinTime::BeforeStart) {
            let joined_at = pick(rng, [down_at, started_at]);
            self.add(joined_at, joined_at + Duration::from_secs(1), Fault::Join { node: self.nodes });
        }
        match troubles.start {
            Some(StartTrouble::Cut) => {
                let other = (node + 1) % self.nodes;
                let fault = pick(rng, [Fault::Split { minority: 1 << node }, Fault::Cut { from: node, to: other }]);
                let start = started_at + pick(rng, [Duration::ZERO, Duration::from_secs(3)]).mul_f64(rng.f64());
                self.add(start, start + fault_length(rng), fault);
            }
            Some(StartTrouble::Crash) => {
                // Without a quorum, it would serve alone if it returned before the others.
                let last_start = downtimes.iter().map(|it| it.end).fold(started_at, Duration::max);
                let delay = pick(rng, [20..600, 600..4_000]);
                let start = started_at + millis(rng, delay);
                let end = start.max(last_start) + fault_length(rng);
                self.add(start, end, Fault::Crash { node, keeps_disk: true, moves: false });
            }
            Some(StartTrouble::LateMember) | None => {}
        }
    }
}

/// Ends the downtimes from `restart` on: at once, a moment apart, or in turn.
fn draw_starts(rng: &mut Rng, downtimes: &mut [Downtime], restart: Duration, troubles: StopTroubles) {
    let gap = pick(rng, [0..1, 0..1, 0..300, 300..2_500, 2_500..8_000]);
    let mut at = restart;
    for downtime in &mut *downtimes {
        downtime.end = at;
        at += millis(rng, gap.clone());
    }
    if let Some(last) = downtimes.last_mut().filter(|_| troubles.start == Some(StartTrouble::LateMember)) {
        last.end += ABSENT_MEMBER_WAIT + millis(rng, 10_000..20_000);
    }
}
