//! What the BPF programs say in words, with the feature `bpf-log`: `cargo nextest run -p mosix-probe --features bpf-log words`.

#![cfg(feature = "bpf-log")]

use std::process::Command;
use std::sync::Mutex;

use log::{LevelFilter, Log, Metadata, Record};

/// Keeps all that is logged.
struct Kept(Mutex<Vec<String>>);

static KEPT: Kept = Kept(Mutex::new(Vec::new()));

impl Log for Kept {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        self.0.lock().unwrap().push(record.args().to_string());
    }

    fn flush(&self) {}
}

#[test]
fn too_many_ends_between_two_samples_are_told_in_words() {
    log::set_logger(&KEPT).unwrap();
    log::set_max_level(LevelFilter::Warn);
    let mut probe = mosix_probe::open_with(mosix_probe::IpcMode::Off);
    if !probe.backend().starts_with("bpf") {
        return println!("skipped: no BPF here: {}", probe.backend());
    }
    // More than the table of ended processes has room for.
    let script = "i=0; while [ $i -lt 6000 ]; do (:); i=$((i+1)); done";
    assert!(Command::new("sh").args(["-c", script]).status().unwrap().success());
    for _ in 0..2 {
        probe.sample().unwrap();
    }
    let kept = KEPT.0.lock().unwrap();
    assert!(kept.iter().any(|line| line.contains("is not told")), "{:?}", kept.first());
}
