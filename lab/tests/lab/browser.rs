//! Drives headless Chromium over its DevTools pipe, which needs no port, driver or extra crate.
//! Each message is JSON terminated by a zero byte.
//!
//! If Chromium is not installed, the tests print that they are skipped. They fail instead if
//! `HARDLOG_REQUIRE_PROGRAMS` is set.

use std::{
    fs::{File, OpenOptions},
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, channel},
    thread,
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use hardlog_effort::{holds_within, skipped};
use serde_json::{Value, json};
use tempfile::TempDir;

const PROGRAMS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];
/// The timeout for a reply. It is generous to allow for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A browser with one page.
pub(crate) struct Browser {
    child: Child,
    to: File,
    from: Receiver<Value>,
    session: String,
    id: u64,
    /// Script exceptions and errors logged to the console.
    pub(crate) errors: Vec<String>,
    _temp_dir: TempDir,
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Ignore errors, because the browser may have exited already.
        let _ = self.send("Browser.close", json!({}), false);
        for _ in 0..50 {
            if self.child.try_wait().is_ok_and(|ended| ended.is_some()) {
                return;
            }
            thread::sleep(Duration::from_millis(20));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Browser {
    /// Starts a browser. Prints a notice and returns `None` if none is installed.
    pub(crate) fn start() -> Option<Self> {
        let is_installed = |program: &&&str| {
            let quiet = Command::new(program).arg("--version").stdout(Stdio::null()).status();
            quiet.is_ok_and(|status| status.success())
        };
        let Some(program) = PROGRAMS.iter().find(is_installed) else {
            skipped("Chromium");
            return None;
        };
        let temp_dir = TempDir::new().unwrap();
        let path = |name: &str| temp_dir.path().join(name);
        for pipe in ["in", "out"] {
            assert!(Command::new("mkfifo").arg(path(pipe)).status().unwrap().success());
        }
        // Opening a FIFO for both reading and writing does not block waiting for a peer.
        let open = |name| OpenOptions::new().read(true).write(true).open(path(name)).unwrap();
        let (to, out) = (open("in"), open("out"));
        let child = Command::new("sh")
            .arg("-c")
            .arg("exec \"$0\" \"$@\" 3<\"$HOME/in\" 4>\"$HOME/out\"")
            .args([program, "--headless", "--no-sandbox", "--disable-gpu", "--hide-scrollbars"])
            .args(["--remote-debugging-pipe", "--no-first-run", "--disable-extensions"])
            .args(["--disable-background-networking", "--window-size=1400,860"])
            .arg(format!("--user-data-dir={}", path("profile").display()))
            .env("HOME", temp_dir.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let (send, from) = channel();
        thread::spawn(move || {
            for message in BufReader::new(out).split(0).map_while(Result::ok) {
                let Ok(message) = serde_json::from_slice(&message) else { continue };
                if send.send(message).is_err() {
                    return;
                }
            }
        });
        let (session, errors) = (String::new(), Vec::new());
        let mut browser = Self { child, to, from, session, id: 0, errors, _temp_dir: temp_dir };
        let target = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        let attached = browser.call("Target.attachToTarget", attach);
        browser.session = attached["sessionId"].as_str().unwrap().to_owned();
        for domain in ["Page", "Runtime", "Log"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        Some(browser)
    }

    fn send(&mut self, method: &str, params: Value, in_page: bool) -> std::io::Result<()> {
        self.id += 1;
        let mut message = json!({ "id": self.id, "method": method, "params": params });
        if in_page {
            message["sessionId"] = json!(self.session);
        }
        self.to.write_all(message.to_string().as_bytes())?;
        self.to.write_all(&[0])
    }

    /// Sends a DevTools command and waits for its result.
    pub(crate) fn call(&mut self, method: &str, params: Value) -> Value {
        self.send(method, params, !self.session.is_empty()).unwrap();
        let (id, until) = (self.id, Instant::now() + TIMEOUT);
        loop {
            let message = self.next(until, method);
            if message["id"] == id {
                assert!(message.get("error").is_none(), "{method}: {message}");
                return message["result"].clone();
            }
        }
    }

    /// Receives the next message and records it if it reports an error.
    fn next(&mut self, until: Instant, waiting: &str) -> Value {
        let left = until.saturating_duration_since(Instant::now());
        let message = self.from.recv_timeout(left);
        let message = message.unwrap_or_else(|_| panic!("no answer in time to {waiting}"));
        let params = &message["params"];
        match message["method"].as_str().unwrap_or_default() {
            "Runtime.exceptionThrown" => self.errors.push(params.to_string()),
            "Runtime.consoleAPICalled" if params["type"] == "error" => {
                self.errors.push(params.to_string());
            }
            "Log.entryAdded" if params["entry"]["level"] == "error" => {
                self.errors.push(params["entry"]["text"].to_string());
            }
            _ => {}
        }
        message
    }

    /// Opens `page` with the URL fragment `link` and waits until it is drawn.
    pub(crate) fn open(&mut self, page: &Path, link: &str) {
        // Leave the page first, because changing only the fragment would not reload it.
        self.call("Page.navigate", json!({ "url": "about:blank" }));
        let url = format!("file://{}{link}", page.display());
        self.call("Page.navigate", json!({ "url": url }));
        let is_loaded = || self.eval("document.readyState") == "complete";
        assert!(holds_within(TIMEOUT, is_loaded), "{url} does not load");
        self.frame();
    }

    /// Waits for two frames.
    pub(crate) fn frame(&mut self) {
        self.eval(
            "new Promise(r => requestAnimationFrame(() => requestAnimationFrame(() => r(1))))",
        );
    }

    /// Evaluates a JavaScript expression in the page.
    pub(crate) fn eval(&mut self, expression: &str) -> Value {
        let params =
            json!({ "expression": expression, "awaitPromise": true, "returnByValue": true });
        let answer = self.call("Runtime.evaluate", params);
        assert!(answer.get("exceptionDetails").is_none(), "{expression}: {answer}");
        answer["result"]["value"].clone()
    }

    /// Evaluates a JavaScript expression that must return a string.
    pub(crate) fn text(&mut self, expression: &str) -> String {
        self.eval(expression)
            .as_str()
            .unwrap_or_else(|| panic!("{expression} is no text"))
            .to_owned()
    }

    /// Presses and releases a key.
    pub(crate) fn key(&mut self, key: &str) {
        let text = if key.chars().count() == 1 { key } else { "" };
        let key = json!({ "type": "keyDown", "key": key, "text": text });
        self.call("Input.dispatchKeyEvent", key.clone());
        let mut up = key;
        up["type"] = json!("keyUp");
        self.call("Input.dispatchKeyEvent", up);
        self.frame();
    }

    /// Moves the mouse, and clicks if `click` is set.
    pub(crate) fn mouse(&mut self, x: f64, y: f64, click: bool) {
        let kinds: &[&str] =
            if click { &["mouseMoved", "mousePressed", "mouseReleased"] } else { &["mouseMoved"] };
        for kind in kinds {
            let button = if click { "left" } else { "none" };
            let event = json!({ "type": kind, "x": x, "y": y, "button": button, "clickCount": 1 });
            self.call("Input.dispatchMouseEvent", event);
        }
        self.frame();
    }

    /// Emulates the system's preferred colour scheme: `dark` or `light`.
    pub(crate) fn prefers(&mut self, scheme: &str) {
        let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.call("Emulation.setEmulatedMedia", json!({ "features": features }));
    }

    /// Asserts that the page has reported no errors.
    pub(crate) fn no_errors(&self) {
        assert!(self.errors.is_empty(), "{:#?}", self.errors);
    }
}

impl Browser {
    /// Saves a screenshot as PNG.
    pub(crate) fn picture(&mut self, to: &Path) {
        self.frame();
        let answer = self.call("Page.captureScreenshot", json!({ "format": "png" }));
        let text = answer["data"].as_str().unwrap();
        std::fs::write(to, BASE64_STANDARD.decode(text).unwrap()).unwrap();
    }

    /// Sets the viewport size.
    pub(crate) fn size(&mut self, width: u32, height: u32) {
        let metrics =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", metrics);
    }
}
