//! Runs nutcracker, a proxy that spreads Redis commands over several servers.

use std::{fs, net::SocketAddr, process::Command};

use super::process::{Process, Server};
use crate::loopback::ReservedPort;

const CONFIG_FILE: &str = "nutcracker.yml";

#[derive(Debug)]
pub struct Nutcracker {
    process: Process,
    port: ReservedPort,
    statistics_port: ReservedPort,
}

impl Nutcracker {
    /// Starts a proxy that answers for the keys of all `servers`. It opens its port a moment later.
    pub fn before(servers: &[SocketAddr]) -> Self {
        let mut proxy =
            Self { process: Process::new(), port: ReservedPort::reserve(), statistics_port: ReservedPort::reserve() };
        let servers = String::from_iter(servers.iter().map(|server| format!("    - {server}:1\n")));
        let config = format!(
            "keys:\n  listen: {}\n  redis: true\n  distribution: modula\n  servers:\n{servers}",
            proxy.address()
        );
        fs::write(proxy.process.directory().join(CONFIG_FILE), config).expect("the directory is writable");
        proxy.restart();
        proxy
    }
}

impl Server for Nutcracker {
    fn url(&self) -> String {
        format!("redis://{}", self.address())
    }

    fn address(&self) -> SocketAddr {
        self.port.address()
    }

    fn restart(&mut self) {
        let mut command = Command::new("nutcracker");
        command.args(["--conf-file", CONFIG_FILE, "--stats-addr", "127.0.0.1", "--stats-port"]);
        command.arg(self.statistics_port.address().port().to_string());
        self.process.start(command.args(["--output", "/dev/stderr"]));
    }

    fn process(&self) -> &Process {
        &self.process
    }

    fn process_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}
