//! Runs a real PostgreSQL server with its data in a temporary directory.

use std::{
    env, fs,
    net::SocketAddr,
    os::unix::{
        fs::{PermissionsExt, chown},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::Command,
    sync::mpsc,
    thread,
};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_postgres::{NoTls, types::ToSql};

use super::{
    cache_dir,
    process::{Process, memory_backed_dir},
};
use crate::{certificates::SelfSigned, loopback::free_address};

/// The location of PostgreSQL on Debian, with one subdirectory per version.
const DEBIAN_DIR: &str = "/usr/lib/postgresql";

/// The users to try if the tests run as root, which PostgreSQL does not allow.
const USERS: [&str; 2] = ["postgres", "nobody"];

/// The settings with which a server offers logical replication.
pub const LOGICAL_SETTINGS: [&str; 3] = ["wal_level=logical", "max_wal_senders=10", "max_connections=100"];

/// Names a directory with the programs of another PostgreSQL than Debian's.
const PROGRAMS_ENV: &str = "LARDER_POSTGRES_BIN";

/// The log message that signals readiness.
const READY: &str = "database system is ready to accept";

/// A PostgreSQL server with one database and the superuser `larder`. Stopped on drop.
pub struct PostgresServer {
    process: Process,
    address: Option<SocketAddr>,
    settings: Vec<String>,
}

impl PostgresServer {
    /// Starts a server that listens on a Unix socket.
    pub fn start() -> Self {
        let mut server = Self::stopped();
        server.restart();
        server
    }

    /// Starts a server that also listens on TCP, where it requires passwords.
    pub fn start_with_tcp(settings: &[&str], files: &[(&str, &str)]) -> Self {
        let mut server = Self::stopped();
        server.address = Some(free_address());
        server.settings = settings.iter().map(|setting| (*setting).to_owned()).collect();
        for (name, text) in files {
            let path = server.data().join(name);
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
            chown_to_server_user(&path);
        }
        server.restart();
        server
    }

    /// Starts a server that offers TLS on its TCP port.
    pub fn start_with_tls(own: &SelfSigned) -> Self {
        let [cert, key] = [&own.cert_file, &own.key_file].map(|file| fs::read_to_string(file).unwrap());
        Self::start_with_tcp(&["ssl=on"], &[("server.crt", &cert), ("server.key", &key)])
    }

    /// Starts a disk-backed server with PostgreSQL's default durability settings, and these.
    pub fn start_synced(settings: &[&str]) -> Self {
        let mut server = Self::stopped_in(tempfile::tempdir().unwrap());
        server.settings = ["fsync=on", "full_page_writes=on", "shared_buffers=128MB"]
            .iter()
            .chain(settings)
            .map(|it| (*it).to_owned())
            .collect();
        server.restart();
        server
    }

    /// Starts a server that offers logical replication on a Unix socket.
    pub fn start_logical() -> Self {
        let mut server = Self::stopped();
        server.settings = LOGICAL_SETTINGS.map(str::to_owned).into();
        server.restart();
        server
    }

    /// Starts a server at `address` that can have standbys. It asks for no passwords.
    pub fn start_primary(address: SocketAddr) -> Self {
        let mut server = Self::stopped();
        let hba_rules = "local all all trust\nlocal replication all trust\nhost all all 127.0.0.0/8 trust\n";
        fs::write(server.data().join("pg_hba.conf"), hba_rules).unwrap();
        server.address = Some(address);
        server.settings = ["wal_level=logical", "max_wal_senders=10", "wal_keep_size=16MB"].map(str::to_owned).into();
        server.restart();
        server
    }

    /// Starts a standby at `address` that streams the changes of this [primary](Self::start_primary).
    pub fn start_standby(&self, address: SocketAddr) -> Self {
        let process = Process::in_directory(memory_backed_dir());
        let mut standby = Self { process, address: Some(address), settings: self.settings.clone() };
        chown_to_server_user(standby.folder());
        let output = program("pg_basebackup")
            .args(["--no-sync", "--checkpoint=fast", "--write-recovery-conf", "--dbname"])
            .arg(format!("{} port={}", self.url(), self.address().port()))
            .arg("--pgdata")
            .arg(standby.data())
            .output()
            .expect("pg_basebackup can be started");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        standby.restart();
        standby
    }

    /// Sets up a server without starting it.
    pub fn stopped() -> Self {
        Self::stopped_in(memory_backed_dir())
    }

    fn stopped_in(folder: TempDir) -> Self {
        let server = Self { process: Process::in_directory(folder), address: None, settings: Vec::new() };
        copy(&template(), &server.data());
        chown_to_server_user(server.folder());
        server
    }

    /// Returns the directory that contains the socket.
    pub fn folder(&self) -> &Path {
        self.process.directory()
    }

    /// Returns the connection string for the Unix socket.
    pub fn url(&self) -> String {
        format!("host={} user=larder dbname=postgres", self.folder().display())
    }

    /// Returns the TCP address.
    pub fn address(&self) -> SocketAddr {
        self.address.unwrap()
    }

    /// Starts the server with its previous address and data, and waits until it is ready.
    pub fn restart(&mut self) {
        let folder = self.folder().to_str().unwrap().to_owned();
        let (host, port) = self.address.map_or((String::new(), 5432), |it| (it.ip().to_string(), it.port()));
        let mut settings = vec![
            format!("listen_addresses={host}"),
            format!("port={port}"),
            format!("unix_socket_directories={folder}"),
        ];
        // Minimize resource use and disable durability.
        settings.extend(
            [
                "fsync=off",
                "full_page_writes=off",
                "shared_buffers=4MB",
                "max_connections=50",
                "autovacuum=off",
                "wal_level=minimal",
                "max_wal_senders=0",
                "jit=off",
                "logging_collector=off",
                // A stop waits for a client that is connecting, which may run on the very thread that waits for the stop.
                "authentication_timeout=5s",
            ]
            .map(str::to_owned),
        );
        settings.extend_from_slice(&self.settings);
        let mut command = program("postgres");
        command.arg("-D").arg(self.data()).args(settings.iter().flat_map(|setting| ["-c", setting]));
        self.process.start_and_wait(&mut command, READY);
    }

    /// Stops the server immediately, dropping all connections.
    pub fn stop(&mut self) {
        self.process.terminate(Signal::QUIT);
    }

    /// Sends a signal to the server and all of its child processes.
    pub fn signal_all(&self, signal: Signal) {
        let server = self.process.pid().as_raw_nonzero();
        let workers = fs::read_to_string(format!("/proc/{server}/task/{server}/children")).unwrap();
        for id in workers.split_whitespace() {
            match kill_process(Pid::from_raw(id.parse().unwrap()).unwrap(), signal) {
                // A worker exits with its connection, which may have closed since the list was read.
                Ok(()) | Err(rustix::io::Errno::SRCH) => {}
                Err(error) => panic!("worker {id} can't be signalled: {error}"),
            }
        }
        self.process.signal(signal);
    }

    /// Opens a blocking superuser connection.
    pub fn admin(&self) -> Admin {
        Admin::connect(&self.url(), self.address)
    }

    fn data(&self) -> PathBuf {
        self.folder().join("data")
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        // A killed server would leave its workers and its shared memory behind.
        if self.process.is_running() {
            self.stop();
        }
    }
}

/// Runs `query` with PostgreSQL's own client. Returns its output, or `None` if it fails.
pub fn psql(url: &str, query: &str) -> Option<String> {
    let mut command = program("psql");
    command.args(["--no-psqlrc", "--tuples-only", "--no-align", "--dbname", url, "--command", query]);
    let output = command.output().expect("psql can be started");
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

/// A statement, its parameters, and the channel for its row count.
type AdminRequest = (String, Vec<Box<dyn ToSql + Sync + Send>>, mpsc::Sender<u64>);

/// A connection on a thread of its own, so that tests can use it without awaiting.
pub struct Admin(UnboundedSender<AdminRequest>);

impl Admin {
    fn connect(url: &str, address: Option<SocketAddr>) -> Self {
        let url = address.map_or_else(|| url.to_owned(), |it| format!("{url} port={}", it.port()));
        let (send, mut receive) = unbounded_channel::<AdminRequest>();
        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async move {
                let (client, driver) =
                    tokio_postgres::connect(&url, NoTls).await.expect("the server accepts connections");
                tokio::spawn(driver);
                while let Some((sql, parameters, reply)) = receive.recv().await {
                    let rows = if parameters.is_empty() {
                        client.batch_execute(&sql).await.map(|()| 0)
                    } else {
                        let parameters = parameters.iter().map(|it| &**it as &(dyn ToSql + Sync));
                        client.execute(&sql, &parameters.collect::<Vec<_>>()).await
                    };
                    let rows = rows.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
                    // The caller may have stopped waiting.
                    let _result = reply.send(rows);
                }
            });
        });
        Self(send)
    }

    /// Runs statements.
    pub fn run(&self, sql: &str) {
        self.run_with(sql, Vec::new());
    }

    /// Runs one statement with parameters. Returns the number of rows changed or selected.
    pub fn run_with(&self, sql: &str, parameters: Vec<Box<dyn ToSql + Sync + Send>>) -> u64 {
        let (send, receive) = mpsc::channel();
        self.0.send((sql.to_owned(), parameters, send)).unwrap();
        receive.recv().expect("the statement works")
    }
}

/// Returns a command for a program of the newest installed PostgreSQL, run as a non-root user.
fn program(name: &str) -> Command {
    let versions = fs::read_dir(DEBIAN_DIR).into_iter().flatten().flatten().map(|entry| entry.path());
    let latest = versions.max_by_key(|path| path.file_name()?.to_str()?.parse::<u32>().ok());
    let folder = env::var_os(PROGRAMS_ENV).map(PathBuf::from).or(latest.map(|folder| folder.join("bin")));
    let mut command = Command::new(folder.unwrap_or_default().join(name));
    command.env("LC_ALL", "C").current_dir("/");
    if let Some((user, group)) = user() {
        command.uid(user).gid(group);
    }
    command
}

/// Returns the UID and GID to run the server as, or `None` for the current user.
pub fn user() -> Option<(u32, u32)> {
    if !geteuid().is_root() {
        return None;
    }
    let users = fs::read_to_string("/etc/passwd").unwrap();
    let ids = |name: &str| {
        let line = users.lines().find(|line| line.split(':').next() == Some(name))?;
        let mut fields = line.split(':').skip(2);
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    };
    Some(USERS.iter().find_map(|name| ids(name)).expect("there is a user to run postgres as"))
}

/// Recursively makes the server's user the owner of `path`.
fn chown_to_server_user(path: &Path) {
    let Some((user, group)) = user() else { return };
    chown(path, Some(user), Some(group)).unwrap();
    if path.is_dir() {
        fs::read_dir(path).unwrap().for_each(|entry| chown_to_server_user(&entry.unwrap().path()));
    }
}

/// Returns an empty data directory that all tests copy, because `initdb` takes longer than most tests.
fn template() -> PathBuf {
    let other = env::var(PROGRAMS_ENV).unwrap_or_default().replace('/', "-");
    let template = cache_dir().join(format!("postgres-template{other}"));
    if template.exists() {
        return template;
    }
    let folder = memory_backed_dir();
    chown_to_server_user(folder.path());
    let data = folder.path().join("data");
    let output = program("initdb")
        .args(["--no-sync", "--no-locale", "--encoding=UTF8", "--username=larder", "--wal-segsize=1", "--pgdata"])
        .arg(&data)
        .output()
        .expect("initdb can be started");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let hba_rules = "local all all trust\nhost all all 127.0.0.0/8 scram-sha-256\n";
    fs::write(data.join("pg_hba.conf"), hba_rules).unwrap();
    let output = tempfile::tempdir_in(cache_dir()).unwrap();
    copy(&data, &output.path().join("data"));
    // If another test won the race, use its template.
    let _first = fs::rename(output.path().join("data"), &template);
    template
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    fs::set_permissions(to, fs::Permissions::from_mode(0o700)).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let (from, to) = (entry.as_ref().unwrap().path(), to.join(entry.unwrap().file_name()));
        if from.is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(&from, &to).unwrap();
        }
    }
}
