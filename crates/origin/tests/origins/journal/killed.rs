//! Kills real processes while they write to a journal on a real disk.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Write},
    process::{Command, Stdio},
};

use larder_origin::{
    journal::{Mark, path_in},
    storage::DiskStorage,
};
use larder_testkit::child::KillOnDrop;

use super::*;

/// The environment variable that passes the round and the journal's directory to the child.
const CHILD_ENV: &str = "LARDER_TEST_JOURNAL";
const ROUNDS: u64 = 20;
const CALLERS: u64 = 8;

/// The entry point of the child process that the test below kills.
#[tokio::test]
#[ignore = "run by the test below, as a child process"]
async fn child() {
    let task = std::env::var(CHILD_ENV).unwrap();
    let (round, dir) = task.split_once(' ').unwrap();
    let round: u64 = round.parse().unwrap();
    let journal = open(DiskStorage::new(path_in(dir))).await.unwrap();
    let callers: Vec<_> =
        (0..CALLERS).map(|caller| tokio::spawn(append_forever(journal.clone(), round, caller))).collect();
    for caller in callers {
        caller.await.unwrap();
    }
}

async fn append_forever(journal: Journal, round: u64, caller: u64) {
    for number in round * 1_000_000..u64::MAX {
        let key = format!("k{caller}");
        journal.append(record(&key, number)).await.unwrap();
        report(&format!("appended {caller} {number}"));
        if number % 10 == 9 {
            report(&format!("settling {caller} {}", number - 5));
            journal.settle(vec![Mark::new(group_key(&key), version(number - 5))]).await.unwrap();
            report(&format!("settled {caller} {}", number - 5));
        }
    }
}

/// Writes a line to the parent, bypassing the test harness's output capture. Ignores errors, since the parent may have
/// exited.
fn report(line: &str) {
    let _ = std::io::stdout().write_all(format!("@{line}\n").as_bytes());
}

/// The operations reported by the child processes.
#[derive(Default)]
struct ChildReports {
    appended: BTreeSet<(u64, u64)>,
    settling: [u64; CALLERS as usize],
    settled: [u64; CALLERS as usize],
}

impl ChildReports {
    fn parse_line(&mut self, line: &str) -> bool {
        let Some((_, message)) = line.split_once('@') else { return false };
        let words: Vec<&str> = message.split(' ').collect();
        let [event, caller, number] = words[..] else { return false };
        let (caller, number): (u64, u64) = (caller.parse().unwrap(), number.parse().unwrap());
        match event {
            "appended" => drop(self.appended.insert((caller, number))),
            "settling" => self.settling[usize::try_from(caller).unwrap()] = number,
            _ => self.settled[usize::try_from(caller).unwrap()] = number,
        }
        true
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_a_killed_process() {
    let dir = tempfile::tempdir().unwrap();
    let mut random = fastrand::Rng::with_seed(7);
    let mut reports = ChildReports::default();
    for round in 1..=ROUNDS {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["journal::killed::child", "--exact", "--ignored", "--nocapture"]).stdout(Stdio::piped());
        command.env(CHILD_ENV, format!("{round} {}", dir.path().display()));
        let mut child = KillOnDrop(command.spawn().unwrap());
        let mut lines = BufReader::new(child.0.stdout.take().unwrap());
        let mut left = random.u32(1..60);
        loop {
            let mut line = String::new();
            lines.read_line(&mut line).unwrap();
            // Ignore a line that the kill cut short.
            if !line.ends_with('\n') {
                break;
            }
            left = left.saturating_sub(u32::from(reports.parse_line(line.trim_end())));
            if left == 0 {
                child.0.kill().unwrap();
            }
        }
        assert_eq!(left, 0, "round {round}: the child ended by itself");
    }

    let journal = open(DiskStorage::new(path_in(dir.path()))).await.unwrap();
    let stored: BTreeSet<RecordId> = ids(&journal).await.into_iter().collect();
    assert!(reports.appended.len() > 100, "{}", reports.appended.len());
    for (caller, number) in &reports.appended {
        let id = id(&format!("k{caller}"), *number);
        let settling = reports.settling[usize::try_from(*caller).unwrap()];
        assert!(stored.contains(&id) || *number <= settling, "{id} was acknowledged and is lost");
    }
    for (caller, settled) in reports.settled.iter().enumerate() {
        let is_stored = |number: u64| stored.contains(&id(&format!("k{caller}"), number));
        assert!((0..=*settled).rev().take(10).all(|number| !is_stored(number)), "a flushed record reappeared");
    }
}
