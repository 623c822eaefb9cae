//! Records what `mosixctl top` would show, for `top --replay`. Only what changes is written, by a thread of its own.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};

use mosix_api::events::Event;
use mosix_api::recording::HEARTBEAT_MS;
use mosix_api::view::{Change, View};

use super::segments::Segments;

/// Views that wait for the disk. Further ones are left out, and the next one has what they had.
const QUEUE: usize = 2;
/// Most processes of this home, and most guests, in a view.
const MAX_ROWS: usize = 1000;
/// Processes that never moved are not worth a line before this age.
const MIN_AGE_S: f64 = 10.0;

/// Handle of the thread, which ends with it.
pub(super) struct Replay {
    views: SyncSender<(u64, View, Vec<Event>)>,
}

impl Replay {
    /// `None`: there is no thread to be had, which has been logged.
    pub(super) fn start(segments: Segments) -> Option<Self> {
        let (views, queue) = sync_channel(QUEUE);
        let run = move || {
            let (mut script, mut is_failing) = (Script::new(segments), false);
            for (time_ms, view, events) in queue {
                let written = script.write(time_ms, view, events);
                if let Err(error) = &written
                    && !is_failing
                {
                    tracing::warn!("nothing can be recorded for `mosixctl top --replay`: {error}");
                }
                is_failing = written.is_err();
            }
        };
        match std::thread::Builder::new().name("replay".into()).spawn(run) {
            Ok(_) => Some(Self { views }),
            Err(error) => {
                tracing::error!("nothing is recorded for `mosixctl top --replay`: {error}");
                None
            }
        }
    }

    /// Never waits. False: the disk is too slow, and this view is left out.
    pub(super) fn show(&self, time_ms: u64, view: View, events: Vec<Event>) -> bool {
        self.views.try_send((time_ms, view, events)).is_ok()
    }
}

/// The record, and what its reader knows so far.
struct Script {
    segments: Segments,
    told: View,
    last_ms: u64,
}

impl Script {
    fn new(segments: Segments) -> Self {
        Self { segments, told: View::default(), last_ms: 0 }
    }

    fn write(&mut self, time_ms: u64, mut view: View, events: Vec<Event>) -> io::Result<()> {
        tidy(&mut view);
        let mut change = Change::between(&self.told, &view, time_ms, events);
        if change.is_empty() && time_ms.abs_diff(self.last_ms) < HEARTBEAT_MS {
            return Ok(());
        }
        let mut line = line(&change)?;
        // After an error nobody knows what is in the file.
        if !change.is_whole && !self.segments.has_room(line.len()) {
            change = Change::whole(time_ms, &view, change.events);
            line = self::line(&change)?;
        }
        self.segments.append(time_ms, &line)?;
        self.told.apply(&change);
        self.last_ms = time_ms;
        Ok(())
    }
}

fn line(change: &Change) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(change)?;
    line.push(b'\n');
    Ok(line)
}

/// Leaves out what nobody would miss.
fn tidy(view: &mut View) {
    let View { this_node, nodes, processes, guests, .. } = view;
    processes.retain(|row| row.moves > 0 || row.node != *this_node || row.since_s >= MIN_AGE_S);
    processes.truncate(MAX_ROWS);
    guests.truncate(MAX_ROWS);
    let figures = nodes.iter_mut().flat_map(|row| [Some(&mut row.load), Some(&mut row.speed), row.age_s.as_mut()]).flatten();
    let times =
        processes.iter_mut().flat_map(|row| [&mut row.since_s, &mut row.cpu_s]).chain(guests.iter_mut().map(|row| &mut row.since_s));
    figures.chain(times).for_each(|figure| *figure = (*figure * 100.0).round() / 100.0);
}

#[cfg(test)]
mod tests {
    use mosix_api::control::NodeRow;
    use mosix_api::recording::Recording;

    use super::*;

    fn view(load: f64) -> View {
        let node = NodeRow {
            name: "a".into(),
            state: "up".into(),
            speed: 1.0,
            cpus: 1,
            load,
            memory_total_bytes: 1 << 30,
            memory_free_bytes: 1 << 29,
            guests: 0,
            away: 0,
            age_s: Some(0.0),
            paging: None,
        };
        View { this_node: "a".into(), health: "good".into(), nodes: vec![node], ..View::default() }
    }

    #[test]
    fn what_is_recorded_can_be_played_from_anywhere() {
        let dir = tempfile::tempdir().unwrap();
        let mut script = Script::new(Segments::new(dir.path().into(), 8 * 1000));
        let load = |second: u64| (second % 7) as f64;
        (1..=200).for_each(|second| script.write(second * 5000, view(load(second)), Vec::new()).unwrap());
        let mut recording = Recording::open(dir.path()).unwrap();
        let first = recording.time_ms() / 5000;
        assert!(first > 1 && first < 180, "the oldest made room: {first}");
        for second in (first..=200).rev() {
            recording.go_to(second * 5000);
            assert_eq!(recording.view(), &view(load(second)), "{second}");
        }
    }

    #[test]
    fn an_idle_cluster_costs_a_line_in_five_minutes() {
        let dir = tempfile::tempdir().unwrap();
        let mut script = Script::new(Segments::new(dir.path().into(), 1 << 20));
        (1..=720).for_each(|look| script.write(look * 5000, view(0.01), Vec::new()).unwrap());
        let file = std::fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap().path();
        assert_eq!(std::fs::read_to_string(file).unwrap().lines().count(), 12);
    }
}
