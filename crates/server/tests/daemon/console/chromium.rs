//! Drives a headless Chromium through the DevTools protocol, over a pair of pipes.

use std::{process::Stdio, time::Duration};

use larder_testkit::http::client::within;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::{Instant, sleep},
};

use super::PATIENCE;

/// How often a page is checked. Each check costs the browser some work.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// These keep the browser off the network and off the GPU.
const FLAGS: &str = "--headless --remote-debugging-pipe --disable-gpu --disable-quic --no-first-run \
    --disable-background-networking --disable-component-update --disable-sync --disable-dev-shm-usage \
    --no-proxy-server --log-level=3 --window-size=1280,800";

/// A browser with one tab. Killed on drop.
pub(super) struct Chromium {
    child: Child,
    commands: ChildStdin,
    messages: BufReader<ChildStdout>,
    last_id: u64,
    tab: Option<String>,
    /// The exceptions, warnings and errors in the page's log, among them violations of its content security policy.
    pub(super) errors: Vec<String>,
    _profile: TempDir,
}

impl Chromium {
    pub(super) async fn start() -> Self {
        let profile = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        // Chromium reads commands from descriptor 3, and writes to descriptor 4.
        command.args(["-c", r#"exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null"#, "sh"]);
        command.args(FLAGS.split_whitespace()).arg(format!("--user-data-dir={}", profile.path().display()));
        // Chromium refuses to start its sandbox as root.
        command.args(geteuid().is_root().then_some("--no-sandbox")).env("TMPDIR", profile.path());
        let mut child = command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (commands, messages) = (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
        let mut browser =
            Self { child, commands, messages, last_id: 0, tab: None, errors: Vec::new(), _profile: profile };
        let target = browser.call("Target.createTarget", json!({ "url": "about:blank" })).await;
        let tab =
            browser.call("Target.attachToTarget", json!({ "targetId": target["targetId"], "flatten": true })).await;
        browser.tab = tab["sessionId"].as_str().map(String::from);
        browser.call("Log.enable", json!({})).await;
        browser.call("Runtime.enable", json!({})).await;
        browser
    }

    async fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut command = json!({ "id": self.last_id, "method": method, "params": params });
        if let Some(tab) = &self.tab {
            command["sessionId"] = json!(tab);
        }
        self.commands.write_all(format!("{command}\0").as_bytes()).await.unwrap();
        loop {
            let mut bytes = Vec::new();
            within(PATIENCE, method, self.messages.read_until(0, &mut bytes)).await.unwrap();
            assert_eq!(bytes.pop(), Some(0), "Chromium has exited");
            let message: Value = serde_json::from_slice(&bytes).unwrap();
            if message["id"] == self.last_id {
                assert!(message["error"].is_null(), "{command}: {message}");
                return message["result"].clone();
            }
            let (event, details) = (&message["method"], &message["params"]);
            let is_bad = |level: &Value| level == "error" || level == "warning";
            if event == "Runtime.exceptionThrown" || is_bad(&details["entry"]["level"]) || is_bad(&details["type"]) {
                self.errors.push(details.to_string());
            }
        }
    }

    pub(super) async fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url })).await;
    }

    async fn evaluate(&mut self, expression: String) -> Value {
        let reply = self.call("Runtime.evaluate", json!({ "expression": expression, "returnByValue": true })).await;
        assert!(reply["exceptionDetails"].is_null(), "{expression}: {reply}");
        reply["result"]["value"].clone()
    }

    /// Returns the text of each visible element that matches `selector`.
    pub(super) async fn texts(&mut self, selector: &str) -> Vec<String> {
        let all = format!("[...document.querySelectorAll({selector:?})]");
        let texts =
            self.evaluate(format!("{all}.filter((it) => it.checkVisibility()).map((it) => it.textContent)")).await;
        serde_json::from_value(texts).unwrap()
    }

    /// Waits until the texts of `selector` satisfy `condition`, and returns how long that took.
    pub(super) async fn wait_for(&mut self, selector: &str, condition: impl Fn(&[String]) -> bool) -> Duration {
        let start = Instant::now();
        loop {
            let texts = self.texts(selector).await;
            if condition(&texts) {
                return start.elapsed();
            }
            assert!(start.elapsed() < PATIENCE, "{selector} shows {texts:?}; the log has {:?}", self.errors);
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Clicks the first element that matches `selector`. A `count` of 2 is the second click of a double click.
    pub(super) async fn click(&mut self, selector: &str, count: u8) {
        let element = format!("document.querySelector({selector:?})");
        self.evaluate(format!("{element}.scrollIntoView({{ block: 'center' }})")).await;
        let area = self.evaluate(format!("{element}.getBoundingClientRect().toJSON()")).await;
        let middle = |from: &str, to: &str| f64::midpoint(area[from].as_f64().unwrap(), area[to].as_f64().unwrap());
        let (x, y) = (middle("left", "right"), middle("top", "bottom"));
        for kind in ["mousePressed", "mouseReleased"] {
            let event = json!({ "type": kind, "x": x, "y": y, "button": "left", "clickCount": count });
            self.call("Input.dispatchMouseEvent", event).await;
        }
    }

    pub(super) async fn set_width(&mut self, width: u32) {
        let screen = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", screen).await;
    }

    /// Returns whether the content of an element is wider than the element.
    pub(super) async fn is_clipped(&mut self, selector: &str) -> bool {
        let element = format!("document.querySelector({selector:?})");
        self.evaluate(format!("{element}.scrollWidth > {element}.clientWidth")).await == true
    }

    /// Focuses an element, types `text` and presses Enter, as a user without a mouse would.
    pub(super) async fn enter(&mut self, selector: &str, text: &str) {
        self.evaluate(format!("document.querySelector({selector:?}).focus()")).await;
        if !text.is_empty() {
            self.call("Input.insertText", json!({ "text": text })).await;
        }
        for kind in ["keyDown", "keyUp"] {
            let key = json!({ "type": kind, "key": "Enter", "windowsVirtualKeyCode": 13, "text": "\r" });
            self.call("Input.dispatchKeyEvent", key).await;
        }
    }
}

impl Drop for Chromium {
    fn drop(&mut self) {
        if let Some(pid) = self.child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // This fails only if the browser has exited already.
            let _ = kill_process_group(pid, Signal::KILL);
        }
    }
}
