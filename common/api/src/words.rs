//! Events as sentences.

use crate::checkpoint::SavedFile;
use crate::control::Stance;
use crate::events::{Event, Move, What};
use crate::format::{bytes, clean, count, milliseconds};

/// Begins the error of a [`What::MoveFailed`] for a rebuild that falls back to an ordinary move home.
pub const GUEST_INSTEAD: &str = "it comes home as a guest instead: ";

/// What has happened.
pub fn sentence(event: &Event) -> String {
    clean(&match &event.what {
        What::Started { version } => format!("mosixd {version} started"),
        What::Stopped => "mosixd stopped".to_owned(),
        What::Node { name, state } => match state.as_str() {
            "closed" => format!("{name} takes no guests"),
            "silent" => format!("{name} has stopped responding"),
            "removed" => format!("{name} was removed from the cluster"),
            state => format!("{name} is {state}"),
        },
        What::Balance { observe: true, uid, .. } => format!("{} switched balancing to observe mode", user(*uid)),
        What::Balance { on, uid, .. } => format!("{} switched balancing {}", user(*uid), if *on { "on" } else { "off" }),
        What::Stance { stance, uid } => {
            let what = match stance {
                Stance::Open => "opened this node to guests",
                Stance::Evict => "started evicting guests from this node",
                Stance::Drain => "started draining this node",
            };
            format!("{} {what}", user(*uid))
        }
        What::MoveBegan(of) => format!("{} begins to move from {} to {}{}", own(of), of.from, of.to, because(of)),
        What::Moved { of, total_ms, freeze_ms, .. } => format!(
            "{} moved from {} to {} in {}, frozen for {}{}",
            own(of),
            of.from,
            of.to,
            milliseconds(*total_ms),
            milliseconds(*freeze_ms),
            because(of)
        ),
        What::MoveFailed { of, error } if let Some(why) = error.strip_prefix(GUEST_INSTEAD) => {
            format!("{} comes home as a guest, because it cannot be rebuilt: {why}", own(of))
        }
        What::MoveFailed { of, error } => format!("{} could not move from {} to {} and keeps running: {error}", own(of), of.from, of.to),
        What::Arrived(of) => format!("{} came from {}", guest(of), of.from),
        What::Left(of) if of.to == of.home => format!("{} went home{}", guest(of), because(of)),
        What::Left(of) => format!("{} moved to {}{}", guest(of), of.to, because(of)),
        What::Decision { pid, rule, text, more, .. } => {
            let who = match pid {
                Some(pid) if rule == "lost" => format!("process {pid} is lost: "),
                Some(pid) => format!("process {pid}: "),
                None => String::new(),
            };
            let like_it = if *more > 0 { format!(" (and {more} similar earlier)") } else { String::new() };
            format!("{who}{text}{like_it}")
        }
        What::Load { load, cpus, memory_free_bytes, guests, away } => {
            format!(
                "load {load:.2} on {}, {} free, {}, {away} away",
                count(*cpus, "CPU", "CPUs"),
                bytes(*memory_free_bytes),
                count(*guests, "guest", "guests")
            )
        }
        What::Unknown => "an event unknown to this version of mosixctl".to_owned(),
    })
}

/// The same for a narrow line: of a move only from where to where, and why.
pub fn short_sentence(event: &Event) -> String {
    match &event.what {
        What::Moved { of, .. } => clean(&format!("{} {} -> {}{}", own(of), of.from, of.to, because(of))),
        What::MoveFailed { of, error } if !error.starts_with(GUEST_INSTEAD) => {
            clean(&format!("{} stays on {}, and does not move to {}: {error}", own(of), of.from, of.to))
        }
        _ => sentence(event),
    }
}

/// The names of some files.
pub fn files<'a>(files: impl IntoIterator<Item = &'a SavedFile>) -> String {
    const MOST: usize = 10;
    let mut names: Vec<String> = files.into_iter().map(|file| file.path.display().to_string()).collect();
    if names.len() > MOST {
        let more = names.len() - MOST;
        names.truncate(MOST);
        names.push(format!("{more} more"));
    }
    clean(&names.join(", "))
}

fn own(of: &Move) -> String {
    format!("{} ({})", of.command, of.pid)
}

fn guest(of: &Move) -> String {
    format!("{} ({} of {})", of.command, of.pid, of.home)
}

fn because(of: &Move) -> String {
    if of.why.is_empty() { String::new() } else { format!(": {}", of.why) }
}

fn user(uid: u32) -> String {
    if uid == 0 { "root".to_owned() } else { format!("user {uid}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_sentences() {
        let of = Move {
            pid: 7,
            command: "bu\u{1b}rn".into(),
            home: "a".into(),
            from: "a".into(),
            to: "b".into(),
            why: "root asked for it".into(),
            ..Move::default()
        };
        let said = |what| sentence(&Event { seq: 1, time_ms: 0, what });
        assert_eq!(
            said(What::Moved { of: of.clone(), total_ms: 143.2, freeze_ms: 31.04, sent_bytes: 1 }),
            "bu?rn (7) moved from a to b in 143 ms, frozen for 31.0 ms: root asked for it"
        );
        let moved = What::Moved { of: of.clone(), total_ms: 143.2, freeze_ms: 31.04, sent_bytes: 1 };
        assert_eq!(short_sentence(&Event { seq: 1, time_ms: 0, what: moved }), "bu?rn (7) a -> b: root asked for it");
        let fallback = What::MoveFailed { of: of.clone(), error: format!("{GUEST_INSTEAD}it is traced") };
        assert_eq!(said(fallback), "bu?rn (7) comes home as a guest, because it cannot be rebuilt: it is traced");
        assert_eq!(said(What::Arrived(of.clone())), "bu?rn (7 of a) came from a");
        assert_eq!(said(What::Left(Move { from: "b".into(), to: "a".into(), why: String::new(), ..of })), "bu?rn (7 of a) went home");
        assert_eq!(said(What::Node { name: "c".into(), state: "silent".into() }), "c has stopped responding");
        let decision = What::Decision { rule: "stays".into(), pid: Some(9), uid: None, text: "it is young".into(), more: 2 };
        assert_eq!(said(decision), "process 9: it is young (and 2 similar earlier)");
    }
}
