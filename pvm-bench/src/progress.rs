//! How far a measurement is, for who waits for it.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

/// What a run takes besides the work, real seconds: daemons and processes are started and ended.
pub(crate) const OVERHEAD_S: f64 = 2.0;

/// Drawn on a terminal only.
pub(crate) fn bar(length: u64) -> ProgressBar {
    let bar = ProgressBar::new(length);
    if let Ok(style) = ProgressStyle::with_template("{bar:24} {pos}/{len} {elapsed_precise} {msg}") {
        bar.set_style(style);
    }
    bar
}

/// Writes a line above the progress bar, if there is one.
pub(crate) fn say(progress: &ProgressBar, line: &str) {
    progress.suspend(|| eprintln!("{line}"));
}

/// An estimate in words.
pub(crate) fn duration(seconds: f64) -> String {
    if seconds < 90.0 { format!("about {seconds:.0} s") } else { format!("about {:.0} min", seconds / 60.0) }
}

/// Runs `work`, and says every half minute how far it is, also where no bar is drawn.
pub(crate) fn during<T>(progress: &ProgressBar, what: String, expected_s: f64, work: impl FnOnce() -> T) -> T {
    const INTERVAL: Duration = Duration::from_secs(30);
    progress.set_message(what.clone());
    let ((running, ended), began) = (mpsc::channel::<()>(), Instant::now());
    std::thread::scope(|scope| {
        let _running = running;
        scope.spawn(move || {
            while ended.recv_timeout(INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                say(progress, &format!("{what}: {} s so far, {} expected", began.elapsed().as_secs(), duration(expected_s)));
            }
        });
        work()
    })
}
