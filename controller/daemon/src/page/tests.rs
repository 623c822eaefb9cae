//! The page as a browser gets it, with made-up data.

use std::process::{Command, Output};

use mosix_api::control::{GuestRow, NodeRow, ProcessRow};
use mosix_api::events::Move;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::LocalSet;

use super::*;
use crate::http;

const BROWSERS: [&str; 4] = ["chromium", "chromium-headless-shell", "google-chrome", "chrome-headless-shell"];

pub(super) fn node(number: usize, load: f64) -> NodeRow {
    NodeRow {
        name: format!("ws{number}"),
        state: "up".into(),
        speed: 1.0,
        cpus: 2,
        load,
        memory_total_bytes: 8 << 30,
        memory_free_bytes: 2 << 30,
        guests: 1,
        away: 0,
        age_s: Some(0.1),
        paging: None,
    }
}

/// One process of ws1 has moved to ws2, and somebody else's is at ws1.
fn made_up(request: &Request) -> Response {
    if request.path != "/state" {
        return file(request);
    }
    let process = ProcessRow {
        pid: 4711,
        command: "<i>burn".into(),
        uid: 1000,
        node: "ws2".into(),
        since_s: 3.0,
        cpu_s: 70.0,
        rss_bytes: 1 << 20,
        moves: 1,
        state: "running".into(),
        rules: Vec::new(),
        paging: None,
    };
    let guest =
        GuestRow { pid: 900, home: "ws3".into(), home_pid: 77, command: "visitor".into(), uid: 1000, since_s: 1.0, rss_bytes: 1 << 20 };
    let of = Move { id: "1-1".into(), pid: 4711, command: "<i>burn".into(), from: "ws1".into(), to: "ws2".into(), ..Move::default() };
    let whats = [
        What::Load { load: 1.0, cpus: 2, memory_free_bytes: 1, guests: 0, away: 0 },
        What::MoveBegan(of.clone()),
        What::Moved { of, total_ms: 90.0, freeze_ms: 12.0, sent_bytes: 1 },
    ];
    let events = whats.into_iter().zip(1..).map(|(what, seq)| Event { seq, time_ms: 1_766_390_400_000, what }).collect();
    let view = View {
        this_node: "ws1".into(),
        health: "4 of 4 nodes up".into(),
        nodes: (1..=4).map(|number| node(number, 1.5)).collect(),
        processes: vec![process],
        guests: vec![guest],
    };
    let mut history = History::default();
    (0..9).for_each(|_| history.add(&view.nodes));
    let home =
        r#"{"name": "ws4", "users": {"1001": "<b>"}, "jobs": [{"job": "ws4-1", "uid": 1001, "command": "solver", "state": "parked"}]}"#;
    state(view, vec![serde_json::from_str(home).unwrap()], Found { events, has_more: false, last: 3 }, Some(&history))
}

/// Serves it while `look` looks at it; that gets address and port.
async fn serving<T>(look: impl AsyncFnOnce(String) -> T) -> T {
    let answer = |request: Request| async move { made_up(&request) };
    let serve = async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::select! {
            ended = http::listen(&listener, answer) => panic!("{ended:?}"),
            seen = look(address) => seen,
        }
    };
    LocalSet::new().run_until(serve).await
}

async fn get(address: &str, host: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test(flavor = "current_thread")]
async fn only_this_machine_gets_page_and_state() {
    serving(async |address| {
        for (path, wanted) in [("/", "<!doctype html>"), ("/page.js", "import "), ("/state", "\"this_node\":\"ws1\"")] {
            let answer = get(&address, &address, path).await;
            assert!(answer.starts_with("HTTP/1.1 200 OK\r\n") && answer.contains(wanted), "{answer}");
            assert!(answer.contains("Content-Security-Policy: default-src 'none';"), "{answer}");
        }
        assert!(get(&address, "example.org", "/").await.starts_with("HTTP/1.1 403 "));
        assert!(get(&address, "localhost", "/../etc/passwd").await.starts_with("HTTP/1.1 404 "));
    })
    .await;
}

/// The page after some seconds of its own time, and what it complained about. `None` if there is no browser.
fn browse(url: &str) -> Option<Output> {
    let dir = tempfile::tempdir().unwrap();
    let arguments = [
        "--headless",
        "--disable-gpu",
        "--no-first-run",
        "--disable-background-networking",
        "--disable-component-update",
        "--disable-sync",
        "--enable-logging=stderr",
        "--virtual-time-budget=4000",
        "--dump-dom",
    ];
    // Chromium refuses to have a sandbox as root.
    let as_root = nix::unistd::geteuid().is_root().then_some("--no-sandbox");
    BROWSERS.into_iter().find_map(|browser| {
        let mut command = Command::new(browser);
        command.args(arguments).args(as_root).arg(format!("--user-data-dir={}", dir.path().display())).arg(url);
        command.output().ok()
    })
}

#[tokio::test(flavor = "current_thread")]
async fn a_browser_shows_nodes_processes_and_moves() {
    let seen = serving(async |address| tokio::task::spawn_blocking(move || browse(&format!("http://{address}/"))).await.unwrap()).await;
    let Some(seen) = seen else { return println!("skipped: no browser: install one of {}", BROWSERS.join(", ")) };
    let (page, log) = (String::from_utf8_lossy(&seen.stdout), String::from_utf8_lossy(&seen.stderr));
    // Errors of scripts, and whatever the content security policy forbids.
    assert!(!log.contains("CONSOLE"), "{log}");
    let sentence = "&lt;i&gt;burn (4711) moved from ws1 to ws2 in 90.0 ms, frozen for 12.0 ms";
    for wanted in
        ["data-link=\"live\"", "data-key=\"ws4\"", "visitor", "solver (job ws4-1)", "&lt;b&gt;", "1 min", "6.0 on 8 CPUs", sentence]
    {
        assert!(page.contains(wanted), "no {wanted:?} in {page}\n{log}");
    }
    assert!(!page.contains("begins to move"), "{page}");
}
