//! [`Scheduler`]: advances the runtimes in turn, and starts, pauses and kills the nodes as the plan says.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use larder_core::{Member, placement::Slot};
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
    task::{JoinHandle, LocalSet},
    time::{advance, sleep},
};

use super::{Event, TICK, World, number_of, process::Process};
use crate::{
    SimResult,
    plan::{Fault, NODES_MAX, Plan},
};

pub(crate) struct Scheduler {
    world: Arc<World>,
    outside: Runtime,
    hosts: [Host; NODES_MAX],
    starts: u32,
    /// Holds the data directories.
    files: PathBuf,
}

#[derive(Default)]
struct Host {
    should_run: bool,
    moves: u32,
    lost_disks: u32,
    running: Option<RunningProcess>,
}

/// Dropping this kills the process.
struct RunningProcess {
    runtime: Runtime,
    main: JoinHandle<()>,
    stop: watch::Sender<bool>,
    paused_for: Duration,
    recorded_view: Option<u64>,
}

impl Scheduler {
    pub(crate) fn new(plan: Plan, files: &Path) -> io::Result<Self> {
        let outside = paused_runtime()?;
        let hosts = std::array::from_fn(|node| Host { should_run: node < plan.nodes, ..Host::default() });
        Ok(Self {
            world: World::new(plan, outside.handle().clone()),
            outside,
            hosts,
            starts: 0,
            files: files.to_owned(),
        })
    }

    pub(crate) fn world(&self) -> Arc<World> {
        self.world.clone()
    }

    /// Runs the world until `clients` completes.
    pub(crate) fn run<T: 'static>(mut self, clients: impl Future<Output = T> + 'static) -> SimResult<T> {
        let (world, tasks) = (self.world(), LocalSet::new());
        let clients = tasks.spawn_local(clients);
        let mut order: [usize; NODES_MAX] = std::array::from_fn(|node| node);
        while !clients.is_finished() {
            let now = world.tick_start();
            let is_due = |at| (at..at + TICK).contains(&now);
            if world.plan.faults.iter().any(|it| is_due(it.start) || is_due(it.end)) {
                world.update_network();
            }
            world.plan.faults.iter().filter(|it| is_due(it.end)).for_each(|it| self.end(it.fault));
            if world.plan.faults.iter().any(|it| is_due(it.start)) {
                (0..NODES_MAX).for_each(|node| world.note_copies(node));
            }
            world.plan.faults.iter().filter(|it| is_due(it.start)).for_each(|it| self.begin(it.fault));
            tasks.block_on(&self.outside, async { sleep(TICK).await });
            world.rng.lock().shuffle(&mut order);
            for node in order {
                self.step(node)?;
            }
            world.now_ns.store((now + TICK).as_nanos() as u64, Relaxed);
        }
        Ok(self.outside.block_on(clients)?)
    }

    fn begin(&mut self, fault: Fault) {
        self.world.record(Event::Began(fault));
        match fault {
            Fault::Join { node } => self.hosts[node].should_run = true,
            Fault::Drain { node, .. } => {
                self.hosts[node].should_run = false;
                if let Some(process) = &self.hosts[node].running {
                    process.stop.send_replace(true);
                }
            }
            Fault::Crash { node, keeps_disk, moves } => {
                self.hosts[node].should_run = false;
                self.hosts[node].moves += u32::from(moves);
                self.kill(node);
                if !keeps_disk {
                    self.hosts[node].lost_disks += 1;
                    self.world.lose_disk(node);
                }
            }
            // The part of the world that any other fault affects looks it up itself.
            _ => {}
        }
    }

    fn end(&mut self, fault: Fault) {
        self.world.record(Event::Ended(fault));
        if let Fault::Crash { node, .. } | Fault::Drain { node, returns: true } = fault {
            self.hosts[node].should_run = true;
        }
    }

    /// Gives a node its turn. A paused node gets none, and its clock jumps when it resumes.
    fn step(&mut self, node: usize) -> io::Result<()> {
        if self.hosts[node].should_run && self.hosts[node].running.is_none() {
            self.start(node)?;
        }
        let Some(process) = &mut self.hosts[node].running else { return Ok(()) };
        if self.world.has_fault(Fault::Pause { node }) {
            process.paused_for += TICK;
            return Ok(());
        }
        self.world.current_node.store(node, Relaxed);
        let paused_for = std::mem::take(&mut process.paused_for);
        process.runtime.block_on(async {
            if !paused_for.is_zero() {
                advance(paused_for).await;
            }
            // A paused runtime moves its clock only when all its tasks wait.
            sleep(TICK).await;
        });
        if let Some((core, _)) = &self.world.open_nodes.lock()[node]
            && process.recorded_view.replace(core.view_changes()) != process.recorded_view
        {
            let describe = |member: &Member| (number_of(&member.name), member.state, member.incarnation);
            let view = core.view();
            let slots = Slot::all().filter(|slot| view.is_mine(*slot, &[])).collect();
            self.world.record(Event::View { node, members: view.members().iter().map(describe).collect(), slots });
        }
        self.world.note_reported_losses(node);
        if process.main.is_finished() {
            self.kill(node);
        }
        Ok(())
    }

    fn start(&mut self, node: usize) -> io::Result<()> {
        self.starts += 1;
        self.world.record(Event::Started { node });
        let runtime = paused_runtime()?;
        let stop = watch::Sender::new(false);
        let (world, incarnation, moves) = (self.world(), self.starts, self.hosts[node].moves);
        let disk = format!("n{node}-{}", self.hosts[node].lost_disks);
        let data_dir = world.plan.has_data_dirs.then(|| self.files.join(disk));
        let process = Process { world, node, incarnation, moves, data_dir, stop: stop.subscribe() };
        let main = runtime.spawn(async move {
            if let Err(error) = Box::pin(process.run()).await {
                panic!("n{node} failed to start: {error}");
            }
        });
        self.hosts[node].running =
            Some(RunningProcess { runtime, main, stop, paused_for: Duration::ZERO, recorded_view: None });
        Ok(())
    }

    fn kill(&mut self, node: usize) {
        self.world.current_node.store(node, Relaxed);
        self.world.open_nodes.lock()[node] = None;
        self.hosts[node].running = None;
        self.world.record(Event::Stopped { node });
    }
}

fn paused_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_time().start_paused(true).build()
}
