//! Tests the object origin against a real WebDAV server.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
};

use larder_core::{
    Key, Loader, Store, loader_contract, store_contract,
    testing::{loader::LoaderFixture, store},
};
use larder_origin::{ObjectConfig, ObjectOrigin};

use crate::{behind_contract::behind_contract, files::FileFixture, loads::key};

/// The log message that precedes the server's URL once it is listening.
const READY: &str = "WebDav Server started on ";

/// The contracts' keys that some server would resolve to a folder.
const AMBIGUOUS_NAMES: [&str; 16] =
    ["%2E%2E", "%2e%2e", "..\\g", " ", "%20", "%2F", "%2f", "%252F", "...", "%2E", "\\", "?", "?h=i", "?1", "#", ";"];

/// An rclone WebDAV server for a temporary directory.
struct WebDav {
    files: FileFixture<ObjectOrigin>,
    server: Child,
}

impl WebDav {
    fn start() -> Self {
        let mut server = None;
        let open = |dir: &Path| {
            let (started, url) = serve(dir);
            server = Some(started);
            ObjectOrigin::open(ObjectConfig::new(url)).unwrap()
        };
        let is_valid_segment = |part: &[u8]| {
            str::from_utf8(part).is_ok_and(|part| !part.chars().any(|char| char.is_ascii_control()))
                && part.len() <= 255
                && !AMBIGUOUS_NAMES.iter().any(|name| name.as_bytes() == part)
        };
        let files = FileFixture::new(open, is_valid_segment);
        Self { files, server: server.expect("it was started") }
    }
}

/// Starts a server and returns its process and URL.
fn serve(dir: &Path) -> (Child, String) {
    let mut command = Command::new("rclone");
    command.args(["serve", "webdav", "--config", "", "--addr", "127.0.0.1:0", "--dir-cache-time", "0"]).arg(dir);
    let mut server = command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().expect("rclone can be started");
    let mut lines = BufReader::new(server.stderr.take().unwrap()).lines().map_while(Result::ok);
    let url =
        lines.find_map(|line| line.split_once(READY).map(|(_, url)| url.to_owned())).expect("rclone logs its URL");
    // Keep draining stderr so that the server can still log.
    thread::spawn(move || lines.for_each(drop));
    (server, url)
}

impl Drop for WebDav {
    fn drop(&mut self) {
        // Neither can fail in a way that leaves a process behind.
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

impl LoaderFixture for WebDav {
    fn loader(&self) -> &dyn Loader {
        LoaderFixture::loader(&self.files)
    }

    fn put(&self, key: &Key, value: &[u8]) -> bool {
        self.files.put(key, value)
    }
}

impl store::StoreFixture for WebDav {
    fn store(&self) -> &dyn Store {
        self.files.store()
    }

    fn loader(&self) -> &dyn Loader {
        LoaderFixture::loader(&self.files)
    }
}

#[tokio::test]
#[ignore = "needs rclone"]
async fn delete_of_a_folders_name_leaves_its_files() {
    let webdav = WebDav::start();
    let paths = ["users/ada", "teams/red/bob"];
    for path in paths {
        assert!(webdav.files.put(&key(path), b"kept"));
    }
    for folder in ["users", "teams", "teams/red"] {
        webdav.files.origin.update(store::delete(&key(folder), 1)).await.unwrap();
    }
    assert_eq!(paths.map(|path| webdav.files.dir.path().join(path).exists()), [true; 2]);
}

loader_contract!(
    #[ignore = "needs rclone"]
    contract,
    WebDav::start()
);
store_contract!(
    #[ignore = "needs rclone"]
    writes,
    WebDav::start()
);
behind_contract!(
    #[ignore = "needs rclone"]
    behind_writes,
    WebDav::start()
);
