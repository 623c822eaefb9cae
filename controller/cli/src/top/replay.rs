//! `mosixctl top --replay`: plays what a node's recorder has kept, also if its daemon is down. A thread has the record, and keys reach it as [`Control`]s.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use mosix_api::control::Status;
use mosix_api::recording::{FOLDER, HEARTBEAT_MS, Recording};
use mosix_api::view::View;

use super::model::{Control, Playing, Snapshot};
use crate::events;
use crate::setup::Configured;

/// Where a service keeps its record.
const SERVICE: &str = "/var/lib/mosix";
/// Where other daemons do, unless they are configured otherwise.
const STATE_DIR: &str = "/run/mosix";
/// Between two frames.
const FRAME: Duration = Duration::from_millis(200);
/// Seconds of the record in one of playing.
const SPEED: f64 = 10.0;
const SPEEDS: std::ops::RangeInclusive<f64> = 0.1..=10_000.0;
/// Without `--since` the end of the record is played, from so long before it on.
const LAST_MS: u64 = 60 * 60_000;
/// One step of seeking is what would be played in this time.
const SEEK_MS: f64 = 10_000.0;
/// Where nothing was recorded for longer, the daemon was down, and playing goes on behind it.
const GAP_MS: u64 = HEARTBEAT_MS + 60_000;

#[derive(Debug, Args)]
pub(super) struct ReplayOptions {
    /// Play what this node has recorded; its daemon is not needed
    #[arg(long)]
    pub(super) replay: bool,
    /// Start at this time: `2h` ago, `10:30` or `2026-12-22T10:00` [default: the last hour of the recording]
    #[arg(long, value_name = "TIME", value_parser = events::parse_time, allow_hyphen_values = true, requires = "replay")]
    since: Option<u64>,
    /// Playback speed, as a multiple of real time [default: 10]
    #[arg(long, value_name = "N", value_parser = parse_speed, requires = "replay")]
    speed: Option<f64>,
    /// Directory of the recording, perhaps a copy from another machine [default: where this node's daemon keeps it]
    #[arg(long, value_name = "DIR", requires = "replay")]
    dir: Option<PathBuf>,
}

fn parse_speed(text: &str) -> Result<f64, String> {
    text.parse()
        .ok()
        .filter(|speed| SPEEDS.contains(speed))
        .ok_or_else(|| format!("give a number from {} to {}", SPEEDS.start(), SPEEDS.end()))
}

/// The first folder that exists.
fn folder(named: Option<&Path>) -> PathBuf {
    let state_dir = || Configured::usual().ok().flatten().and_then(|known| known.state_dir).unwrap_or_else(|| STATE_DIR.into());
    match named {
        // The recorder's own folder will do, too.
        Some(dir) => Some(dir.join(FOLDER)).filter(|inner| inner.is_dir()).unwrap_or_else(|| dir.to_owned()),
        None => Some(Path::new(SERVICE).join(FOLDER)).filter(|dir| dir.is_dir()).unwrap_or_else(|| state_dir().join(FOLDER)),
    }
}

/// A record that is being played.
#[derive(Debug)]
pub(super) struct Player {
    recording: Recording,
    end_ms: u64,
    speed: f64,
    is_paused: bool,
}

impl Player {
    /// Opens the record at the wanted time, or at its end if only one frame is wanted.
    pub(super) fn open(options: &ReplayOptions, is_for_one_frame: bool) -> Result<Self> {
        let dir = folder(options.dir.as_deref());
        let recording = Recording::open(&dir).with_context(|| {
            format!("cannot play {}: is `events.replay_mib` 0 there? `--dir` names the directory of another recording", dir.display())
        })?;
        let end_ms = recording.end_ms();
        if options.since.is_some_and(|since| since > end_ms) {
            bail!("nothing has been recorded since then: the recording ends {}", events::time_in_words(end_ms));
        }
        let usual = if is_for_one_frame { end_ms } else { end_ms.saturating_sub(LAST_MS).max(recording.time_ms()) };
        let mut player = Self { recording, end_ms, speed: options.speed.unwrap_or(SPEED), is_paused: false };
        player.recording.go_to(options.since.unwrap_or(usual));
        Ok(player)
    }

    /// What is to be seen now.
    pub(super) fn snapshot(&mut self) -> Snapshot {
        let has_ended = self.recording.next_ms().is_none();
        let View { this_node, health, nodes, processes, guests } = self.recording.view().clone();
        Snapshot {
            homes: Vec::new(),
            details: [].into(),
            status: Some(Status { health, this_node, balance: None, observed: None, nodes }),
            processes,
            guests,
            events: self.recording.events().cloned().collect(),
            playing: Some(Playing { time_ms: self.recording.time_ms(), speed: self.speed, is_paused: self.is_paused, has_ended }),
        }
    }

    /// Some time has passed.
    fn advance(&mut self, elapsed: Duration) {
        if self.is_paused {
            return;
        }
        let now_ms = self.recording.time_ms();
        match self.recording.next_ms() {
            None => self.is_paused = true,
            Some(next) if next > now_ms + GAP_MS => self.recording.go_to(next),
            Some(_) => self.recording.go_to(now_ms + (elapsed.as_secs_f64() * 1000.0 * self.speed) as u64),
        }
    }

    /// A key was pressed.
    fn obey(&mut self, control: Control) {
        let step_ms = (SEEK_MS * self.speed) as u64;
        let now_ms = self.recording.time_ms();
        match control {
            Control::Pause => self.is_paused = !self.is_paused,
            Control::Faster => self.speed = (self.speed * 2.0).min(*SPEEDS.end()),
            Control::Slower => self.speed = (self.speed / 2.0).max(*SPEEDS.start()),
            Control::Back => self.recording.go_to(now_ms.saturating_sub(step_ms)),
            Control::Forward => self.recording.go_to((now_ms + step_ms).min(self.end_ms.max(now_ms))),
            Control::NextEvent => {
                self.recording.go_to_event();
            }
        }
    }

    /// Plays until `show` or whoever has the keys is gone.
    pub(super) fn play(mut self, controls: &Receiver<Control>, show: impl Fn(Snapshot) -> bool) {
        while show(self.snapshot()) {
            let begun = Instant::now();
            let control = if self.is_paused { controls.recv().map_err(Into::into) } else { controls.recv_timeout(FRAME) };
            self.advance(begun.elapsed());
            match control {
                Ok(control) => self.obey(control),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mosix_api::events::{Event, What};
    use mosix_api::segments::EXTENSION;
    use mosix_api::view::Change;

    use super::*;

    /// An entry each minute, an hour without any, and another ten; the last of these has an event.
    fn player(dir: &Path) -> Player {
        let minutes = (1..=10).chain(70..=80);
        let line = |minute: u64| {
            let view = View { this_node: "ws1".into(), health: format!("minute {minute}"), ..View::default() };
            let event = Event { seq: 1, time_ms: minute * 60_000, what: What::Stopped };
            let events = if minute == 80 { vec![event] } else { Vec::new() };
            serde_json::to_string(&Change::whole(minute * 60_000, &view, events)).unwrap() + "\n"
        };
        std::fs::write(dir.join(format!("60000.{EXTENSION}")), minutes.map(line).collect::<String>()).unwrap();
        let options = ReplayOptions { replay: true, since: Some(60_000), speed: Some(60.0), dir: Some(dir.to_owned()) };
        Player::open(&options, false).unwrap()
    }

    fn health(player: &mut Player) -> String {
        player.snapshot().status.unwrap().health
    }

    #[test]
    fn time_passes_faster_and_skips_what_was_not_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let mut player = player(dir.path());
        assert_eq!(health(&mut player), "minute 1");
        player.advance(Duration::from_secs(4));
        assert_eq!(health(&mut player), "minute 5");
        player.obey(Control::Pause);
        player.advance(Duration::from_secs(4));
        assert_eq!(health(&mut player), "minute 5");
        player.obey(Control::Pause);
        player.advance(Duration::from_secs(5));
        player.advance(Duration::from_millis(1));
        assert_eq!(health(&mut player), "minute 70");
    }

    #[test]
    fn keys_go_anywhere_and_the_end_is_a_pause() {
        let dir = tempfile::tempdir().unwrap();
        let mut player = player(dir.path());
        player.obey(Control::NextEvent);
        assert_eq!(health(&mut player), "minute 80");
        player.advance(Duration::from_secs(1));
        let playing = player.snapshot().playing.unwrap();
        assert!(playing.is_paused && playing.has_ended);
        player.obey(Control::Back);
        assert_eq!(health(&mut player), "minute 70");
        player.obey(Control::Slower);
        player.obey(Control::Forward);
        assert_eq!(health(&mut player), "minute 75");
        for _ in 0..100 {
            player.obey(Control::Forward);
            player.obey(Control::Faster);
        }
        assert_eq!((health(&mut player).as_str(), player.speed), ("minute 80", *SPEEDS.end()));
        player.obey(Control::Back);
        assert_eq!(health(&mut player), "minute 1");
    }
}
