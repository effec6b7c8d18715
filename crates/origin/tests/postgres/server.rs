//! Runs a real PostgreSQL server with its data in a temporary directory.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener},
    os::unix::{
        fs::{PermissionsExt, chown},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex, mpsc},
    thread,
};

use larder_core::testing::loopback::own_address;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_postgres::{NoTls, types::ToSql};

/// A memory-backed directory, because disks are slow on busy machines.
const TMPFS_DIR: &str = "/dev/shm";

/// The location of PostgreSQL on Debian, with one subdirectory per version.
const DEBIAN_DIR: &str = "/usr/lib/postgresql";

/// The users to try if the tests run as root, which PostgreSQL does not allow.
const USERS: [&str; 2] = ["postgres", "nobody"];

/// The log message that signals readiness.
const READY: &str = "database system is ready to accept connections";

/// The number of log lines printed after a failed test.
const SHOWN_LINES_MAX: usize = 30;

/// A PostgreSQL server with one database and the superuser `larder`. Stopped on drop.
pub(crate) struct Server {
    folder: TempDir,
    address: Option<SocketAddr>,
    settings: Vec<String>,
    child: Option<Child>,
    log: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// Starts a server that listens on a Unix socket.
    pub(crate) fn start() -> Self {
        let mut server = Self::stopped();
        server.restart();
        server
    }

    /// Starts a server that also listens on TCP, where it requires passwords.
    pub(crate) fn start_with_tcp(settings: &[&str], files: &[(&str, &str)]) -> Self {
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

    /// Starts a disk-backed server with PostgreSQL's default durability settings.
    pub(crate) fn start_synced() -> Self {
        let mut server = Self::stopped_in(tempfile::tempdir().unwrap());
        server.settings = ["fsync=on", "full_page_writes=on", "shared_buffers=128MB"].map(str::to_owned).into();
        server.restart();
        server
    }

    /// Sets up a server without starting it.
    pub(crate) fn stopped() -> Self {
        Self::stopped_in(tempfile::tempdir_in(TMPFS_DIR).or_else(|_| tempfile::tempdir()).unwrap())
    }

    fn stopped_in(folder: TempDir) -> Self {
        let server = Self { folder, address: None, settings: Vec::new(), child: None, log: Arc::default() };
        copy(&template(), &server.data());
        chown_to_server_user(server.folder.path());
        server
    }

    /// Returns the directory that contains the socket.
    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns the connection string for the Unix socket.
    pub(crate) fn url(&self) -> String {
        format!("host={} user=larder dbname=postgres", self.folder.path().display())
    }

    /// Returns the TCP address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address.unwrap()
    }

    /// Starts the server with its previous address and data, and waits until it is ready.
    pub(crate) fn restart(&mut self) {
        let folder = self.folder.path().to_str().unwrap().to_owned();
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
            ]
            .map(str::to_owned),
        );
        settings.extend_from_slice(&self.settings);
        let mut command = program("postgres");
        command.arg("-D").arg(self.data()).args(settings.iter().flat_map(|setting| ["-c", setting]));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("postgres can be started");
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        self.child = Some(child);
        let log = Arc::clone(&self.log);
        let mut record_line = move |line: String| {
            let is_ready = line.contains(READY);
            log.lock().unwrap().push(line);
            is_ready
        };
        let is_ready = lines.by_ref().any(&mut record_line);
        assert!(is_ready, "postgres ended");
        thread::spawn(move || {
            for line in lines {
                record_line(line);
            }
        });
    }

    /// Stops the server immediately, dropping all connections.
    pub(crate) fn stop(&mut self) {
        let mut child = self.child.take().expect("the server is running");
        kill_process(Pid::from_raw(child.id().cast_signed()).unwrap(), Signal::QUIT).unwrap();
        child.wait().unwrap();
    }

    /// Sends a signal to the server and all of its child processes.
    pub(crate) fn signal_all(&self, signal: Signal) {
        let server = self.child.as_ref().expect("the server is running").id();
        let workers = fs::read_to_string(format!("/proc/{server}/task/{server}/children")).unwrap();
        for id in workers.split_whitespace() {
            match kill_process(Pid::from_raw(id.parse().unwrap()).unwrap(), signal) {
                // A worker exits with its connection, which may have closed since the list was read.
                Ok(()) | Err(rustix::io::Errno::SRCH) => {}
                Err(error) => panic!("worker {id} can't be signalled: {error}"),
            }
        }
        kill_process(Pid::from_raw(server.cast_signed()).unwrap(), signal).unwrap();
    }

    /// Opens a blocking superuser connection.
    pub(crate) fn admin(&self) -> Admin {
        Admin::connect(&self.url(), self.address)
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.child.is_some() {
            self.stop();
        }
        if thread::panicking() {
            let log = self.log.lock().unwrap();
            let end = log[log.len().saturating_sub(SHOWN_LINES_MAX)..].join("\n");
            // Best effort: there is nowhere to report a failure.
            let _shown = writeln!(std::io::stderr(), "── postgres log ──\n{end}");
        }
    }
}

/// A statement, its parameters, and the channel for its row count.
type AdminRequest = (String, Vec<Box<dyn ToSql + Sync + Send>>, mpsc::Sender<u64>);

/// A connection on a thread of its own, so that tests can use it without awaiting.
pub(crate) struct Admin(UnboundedSender<AdminRequest>);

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
    pub(crate) fn run(&self, sql: &str) {
        self.run_with(sql, Vec::new());
    }

    /// Runs one statement with parameters. Returns the number of rows changed or selected.
    pub(crate) fn run_with(&self, sql: &str, parameters: Vec<Box<dyn ToSql + Sync + Send>>) -> u64 {
        let (send, receive) = mpsc::channel();
        self.0.send((sql.to_owned(), parameters, send)).unwrap();
        receive.recv().expect("the statement works")
    }
}

/// Returns a command for a program of the newest installed PostgreSQL, run as a non-root user.
fn program(name: &str) -> Command {
    let versions = fs::read_dir(DEBIAN_DIR).into_iter().flatten().flatten().map(|entry| entry.path());
    let latest = versions.max_by_key(|path| path.file_name()?.to_str()?.parse::<u32>().ok());
    let mut command = Command::new(latest.map_or_else(|| name.into(), |folder| folder.join("bin").join(name)));
    command.env("LC_ALL", "C").current_dir("/");
    if let Some((user, group)) = user() {
        command.uid(user).gid(group);
    }
    command
}

/// Returns the UID and GID to run the server as, or `None` for the current user.
pub(crate) fn user() -> Option<(u32, u32)> {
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
    let template = Path::new(env!("CARGO_TARGET_TMPDIR")).join("postgres-template");
    if template.exists() {
        return template;
    }
    let folder = tempfile::tempdir_in(TMPFS_DIR).or_else(|_| tempfile::tempdir()).unwrap();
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
    let output = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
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

/// Returns a free port on a loopback address specific to this process and call, so that other tests can't take it.
pub(crate) fn free_address() -> SocketAddr {
    TcpListener::bind(own_address()).unwrap().local_addr().unwrap()
}
