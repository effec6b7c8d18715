//! Starts Larder, Redis or Valkey on free loopback ports, and reads what their processes use.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use crate::{TaskResult, command::command_line};

/// How long a server may take to start or to answer. An unoptimized daemon on a busy machine needs seconds.
const WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Linux's unit of CPU time in `/proc`.
const TICK: Duration = Duration::from_millis(10);

/// The processes of one server or cluster. Dropping it kills them.
pub(super) struct Servers {
    processes: Vec<Child>,
    /// Where the first process speaks the Redis protocol.
    pub(super) address: SocketAddr,
}

impl Servers {
    /// Starts a cluster with the databases 0 and 1. Each node has one worker, as Redis has one thread.
    pub(super) fn larder(binary: &Path, nodes: usize) -> TaskResult<Self> {
        let addresses = free_addresses(4 * nodes)?;
        let (nodes, _) = addresses.as_chunks::<4>();
        let members = Vec::from_iter(nodes.iter().enumerate().map(|(index, [_, peer, ..])| format!("n{index}={peer}")));
        let mut servers = Self { processes: Vec::new(), address: addresses[0] };
        for (index, [redis, peer, http, admin]) in nodes.iter().enumerate() {
            let arguments = format!(
                "serve --log=error --redis={redis} --peer={peer} --listen={http} --admin={admin} \
                 --set=node.name=n{index} --set=node.workers=1 --set=groups.default.capacity=1GiB"
            );
            let mut serve = Command::new(binary);
            serve.args(arguments.split(' '));
            if nodes.len() > 1 {
                serve.args(["--set=cluster.discovery=static", &format!("--set=cluster.members={members:?}")]);
            }
            servers.spawn(&mut serve)?;
        }
        for [.., admin] in nodes {
            servers.wait_for_reply(*admin, "GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n", "HTTP/1.1 200 OK")?;
        }
        Ok(servers)
    }

    /// Starts `redis-server` or `valkey-server`, without persistence.
    pub(super) fn redis(program: &str) -> TaskResult<Self> {
        let address = free_addresses(1)?[0];
        let mut servers = Self { processes: Vec::new(), address };
        let port = address.port().to_string();
        servers.spawn(Command::new(program).args(["--bind", "127.0.0.1", "--port", &port, "--save", ""]))?;
        servers.wait_for_reply(address, "PING\r\n", "+PONG")?;
        Ok(servers)
    }

    /// Returns the user and system time of all processes.
    pub(super) fn cpu_time(&self) -> TaskResult<Duration> {
        let ticks = self.sum_over("stat", |text| {
            let fields = text.rsplit_once(") ")?.1.split(' ');
            fields.skip(11).take(2).map(|ticks| ticks.parse::<u32>().ok()).sum()
        })?;
        Ok(TICK * ticks)
    }

    pub(super) fn resident_kib(&self) -> TaskResult<u32> {
        self.sum_over("status", |text| text.split_once("VmRSS:")?.1.split_whitespace().next()?.parse().ok())
    }

    fn sum_over(&self, file: &str, parse: fn(&str) -> Option<u32>) -> TaskResult<u32> {
        let paths = self.processes.iter().map(|process| format!("/proc/{}/{file}", process.id()));
        paths.map(|path| Ok(parse(&fs::read_to_string(&path)?).ok_or(format!("{path} can't be parsed."))?)).sum()
    }

    fn spawn(&mut self, command: &mut Command) -> TaskResult {
        let child = command.stdout(Stdio::null()).spawn();
        self.processes.push(child.map_err(|error| format!("`{}` can't be run: {error}.", command_line(command)))?);
        Ok(())
    }

    #[expect(clippy::disallowed_methods, reason = "polls another process")]
    fn wait_for_reply(&mut self, address: SocketAddr, request: &str, reply: &str) -> TaskResult {
        for _ in 0..WAIT_MAX.as_millis() / POLL_INTERVAL.as_millis() {
            if exchange(address, request, 1).is_ok_and(|lines| lines == [reply]) {
                return Ok(());
            }
            for process in &mut self.processes {
                if let Some(status) = process.try_wait()? {
                    return Err(format!("A server ended while it started ({status}).").into());
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
        Err(format!("The server at {address} was not ready within {WAIT_MAX:?}.").into())
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            if let Err(error) = process.kill().and_then(|()| process.wait()) {
                eprintln!("Process {} could not be stopped: {error}.", process.id());
            }
        }
    }
}

/// Sends `request` on a new connection, and returns the first lines of the response.
pub(super) fn exchange(address: SocketAddr, request: &str, lines: usize) -> io::Result<Vec<String>> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(WAIT_MAX))?;
    stream.set_write_timeout(Some(WAIT_MAX))?;
    stream.write_all(request.as_bytes())?;
    BufReader::new(stream).lines().take(lines).collect()
}

fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    let listeners: io::Result<Vec<_>> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    listeners?.iter().map(TcpListener::local_addr).collect()
}
