//! What has happened on a node: its `mosixd` records it, and `mosixctl events` shows it.
//!
//! On the disk and in answers an event is one JSON object. Kinds and fields of a later version are ignored.
//!
//! A text can name the files of a process. So it is for that process's user and root, unless it is known to be public: see [`Event::shown_to`].

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::control::Stance;
use crate::words::GUEST_INSTEAD;

/// [`Move::why`] of a job of a burst.
pub const PLACED: &str = "placed at its start";

/// The rules whose decisions name only nodes, commands and figures.
const PUBLIC_RULES: [&str; 18] = [
    "admit",
    "balance",
    "burst",
    "evict",
    "gain",
    "lender",
    "link",
    "memory",
    "none",
    "observed",
    "owner",
    "pager",
    "rotate",
    "share",
    "swap",
    "swap_back",
    "together",
    "usher",
];
/// Replaces a private text.
const HIDDEN: &str = "only its user and root can see why";

/// Who reads events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    /// This user.
    User(u32),
    /// Any user of the node.
    Anybody,
}

impl Reader {
    /// Whether the paths, arguments and errors of this user's processes may be shown. `None`: the user is unknown.
    pub fn may_see(self, owner: Option<u32>) -> bool {
        matches!(self, Self::User(uid) if uid == 0 || Some(uid) == owner)
    }

    /// The same for a decision by this rule.
    pub fn may_see_decision(self, rule: &str, owner: Option<u32>) -> bool {
        self.may_see(owner) || PUBLIC_RULES.contains(&rule)
    }
}

/// Something that happened on a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Event {
    /// Number in the node's record. Later events have higher numbers.
    #[serde(default)]
    pub seq: u64,
    /// Time in milliseconds since 1970.
    pub time_ms: u64,
    /// Kind of event, with its fields.
    #[serde(flatten)]
    pub what: What,
}

/// Kinds of events.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum What {
    /// `mosixd` was started.
    Started {
        /// Its version.
        version: String,
    },
    /// `mosixd` was stopped. Without this before [`What::Started`] it was killed, or its machine was.
    Stopped,
    /// Another node has come or gone.
    Node {
        /// Member name.
        name: String,
        /// As in [`crate::control::NodeRow::state`]; `removed`: it is no member any more.
        state: String,
    },
    /// Automatic balancing of this node was switched.
    Balance {
        /// New state.
        on: bool,
        /// It only observes.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        observe: bool,
        /// User who did it.
        uid: u32,
    },
    /// What this node's owner wants of the processes on it has changed.
    Stance {
        /// New state.
        stance: Stance,
        /// User who did it.
        uid: u32,
    },
    /// The target has accepted a process of this home.
    MoveBegan(Move),
    /// A process of this home runs at the target.
    Moved {
        /// The move.
        #[serde(flatten)]
        of: Move,
        /// From the request until it ran at the target, in ms.
        total_ms: f64,
        /// Time in which it ran nowhere, in ms.
        freeze_ms: f64,
        /// Pages and images sent.
        sent_bytes: u64,
    },
    /// A process of this home could not be moved, and continues where it was.
    MoveFailed {
        /// The move.
        #[serde(flatten)]
        of: Move,
        /// Reason of the failure.
        error: String,
    },
    /// A process of another home has come here.
    Arrived(Move),
    /// A process of another home has gone on to another node.
    Left(Move),
    /// Balancing or admission control decided something that led to no move, or something is wrong with a process.
    Decision {
        /// Rule, as in [`crate::control::DecisionRow::rule`].
        rule: String,
        /// Process of this home that it was about.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pid: Option<i32>,
        /// The user of the process or job that it was about.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        uid: Option<u32>,
        /// In words.
        text: String,
        /// Decisions by the same rule that were not recorded since the last one, because they were too many.
        #[serde(default)]
        more: u32,
    },
    /// Load of this node in the last minute.
    Load {
        /// Average number of processes that wanted a CPU.
        load: f64,
        /// CPUs.
        cpus: u32,
        /// Memory that new processes could use, at the end of the minute.
        memory_free_bytes: u64,
        /// Processes of other homes here, at the end of the minute.
        guests: u32,
        /// Processes of this home elsewhere, at the end of the minute.
        away: u32,
    },
    /// A kind that this version does not know.
    #[serde(other)]
    Unknown,
}

/// A process on its way from one node to another.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Move {
    /// Same in the records and logs (`migration`) of all nodes that take part.
    pub id: String,
    /// Pid at home.
    pub pid: i32,
    /// Command name.
    pub command: String,
    /// Owner's user id.
    pub uid: u32,
    /// Name of its home.
    pub home: String,
    /// Node that it leaves.
    pub from: String,
    /// Node to which it goes.
    pub to: String,
    /// Reason, if this node knows it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
    /// All users may read `why`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_why_public: bool,
}

/// Selects events.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Query {
    /// Only those from this time on, in milliseconds since 1970.
    pub since_ms: Option<u64>,
    /// Only those with a higher number.
    pub after: Option<u64>,
    /// Only those about the process with this pid at its home.
    pub pid: Option<i32>,
    /// Only those that concern this node.
    pub node: Option<String>,
    /// Also those that matter only to who looks for a reason, see [`Event::is_detail`]. Implied by `pid`.
    pub details: bool,
    /// At most so many, the newest.
    pub limit: usize,
}

impl Query {
    /// Whether the event is one of those selected, whatever their number.
    pub fn selects(&self, event: &Event) -> bool {
        self.since_ms.is_none_or(|since| event.time_ms >= since)
            && self.after.is_none_or(|after| event.seq > after)
            && self.pid.is_none_or(|pid| event.pid() == Some(pid))
            && self.node.as_ref().is_none_or(|node| event.concerns_node(node))
            && (self.details || self.pid.is_some() || !event.is_detail())
    }
}

impl Event {
    /// The part of it that `reader` may see, if there is any.
    #[must_use]
    pub fn shown_to(mut self, reader: Reader) -> Option<Self> {
        match &mut self.what {
            What::Decision { rule, uid, .. } if reader.may_see_decision(rule, *uid) => {}
            What::Decision { rule, text, .. } if rule == "lost" => HIDDEN.clone_into(text),
            What::Decision { .. } => return None,
            What::MoveFailed { of, error } if !reader.may_see(Some(of.uid)) => {
                *error = format!("{}{HIDDEN}", if error.starts_with(GUEST_INSTEAD) { GUEST_INSTEAD } else { "" });
            }
            _ => {}
        }
        if let What::MoveBegan(of) | What::Arrived(of) | What::Left(of) | What::Moved { of, .. } | What::MoveFailed { of, .. } =
            &mut self.what
            && !(of.is_why_public || of.why == PLACED || reader.may_see(Some(of.uid)))
        {
            of.why.clear();
        }
        Some(self)
    }

    /// The move that it is about.
    pub fn movement(&self) -> Option<&Move> {
        match &self.what {
            What::MoveBegan(of) | What::Arrived(of) | What::Left(of) | What::Moved { of, .. } | What::MoveFailed { of, .. } => Some(of),
            _ => None,
        }
    }

    /// Pid at home of the process that it is about.
    pub fn pid(&self) -> Option<i32> {
        match &self.what {
            What::Decision { pid, .. } => *pid,
            _ => self.movement().map(|of| of.pid),
        }
    }

    fn concerns_node(&self, node: &str) -> bool {
        match &self.what {
            What::Node { name, .. } => name == node,
            _ => self.movement().is_some_and(|of| [&of.home, &of.from, &of.to].into_iter().any(|name| name == node)),
        }
    }

    /// Whether it matters only to who looks for a reason: the load of each minute, single placements, and decisions after which a process stayed where it was.
    pub fn is_detail(&self) -> bool {
        match &self.what {
            What::Load { .. } | What::Unknown => true,
            What::MoveBegan(of) | What::Moved { of, .. } | What::Arrived(of) => of.why == PLACED,
            What::Decision { rule, .. } => ![
                "admit",
                "burst",
                "checkpoint",
                "gain",
                "job",
                "lender",
                "lost",
                "memory",
                "owner",
                "pager",
                "recall",
                "recall_failed",
                "restored",
                "stub",
            ]
            .contains(&rule.as_str()),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moved() -> Event {
        let of = Move { id: "1-2".into(), pid: 7, home: "a".into(), from: "a".into(), to: "b".into(), ..Move::default() };
        Event { seq: 3, time_ms: 1000, what: What::Moved { of, total_ms: 90.5, freeze_ms: 10.0, sent_bytes: 1 << 40 } }
    }

    #[test]
    fn an_event_is_one_flat_object() {
        let text = serde_json::to_string(&moved()).unwrap();
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!((&value["event"], &value["to"], &value["freeze_ms"]), (&"moved".into(), &"b".into(), &10.0.into()));
        assert_eq!(serde_json::from_str::<Event>(&text).unwrap(), moved());
        let stopped = Event { what: What::Stopped, ..moved() };
        assert_eq!(serde_json::from_str::<Event>(&serde_json::to_string(&stopped).unwrap()).unwrap(), stopped);
    }

    #[test]
    fn later_versions_are_understood_as_far_as_possible() {
        let event: Event = serde_json::from_str(r#"{"seq":1,"time_ms":5,"event":"eclipse","of":"the moon"}"#).unwrap();
        assert_eq!(event.what, What::Unknown);
        let event: Event = serde_json::from_str(r#"{"time_ms":5,"event":"started","version":"9","colour":"red"}"#).unwrap();
        assert_eq!(event.what, What::Started { version: "9".into() });
    }

    #[test]
    fn a_query_selects_by_time_process_and_node() {
        let event = moved();
        let selects = |query: Query| query.selects(&event);
        assert!(selects(Query::default()));
        assert!(selects(Query { since_ms: Some(1000), after: Some(2), pid: Some(7), node: Some("b".into()), ..Query::default() }));
        assert!(!selects(Query { since_ms: Some(1001), ..Query::default() }));
        assert!(!selects(Query { after: Some(3), ..Query::default() }));
        assert!(!selects(Query { pid: Some(8), ..Query::default() }));
        assert!(!selects(Query { node: Some("c".into()), ..Query::default() }));
    }

    #[test]
    fn texts_are_for_the_user_and_root_unless_they_are_known_to_be_public() {
        let of = Move { uid: 1000, why: "open(2) of /secret".into(), ..Move::default() };
        let decision = |rule: &str, uid| What::Decision { rule: rule.into(), pid: Some(7), uid, text: "/secret".into(), more: 0 };
        let readers = [Reader::User(0), Reader::User(1000), Reader::User(1001), Reader::Anybody];
        for (what, expected) in [
            (What::Left(of.clone()), [true, true, false, false]),
            (What::Left(Move { is_why_public: true, ..of.clone() }), [true; 4]),
            (What::MoveFailed { of: Move { why: String::new(), ..of }, error: "/secret".into() }, [true, true, false, false]),
            (decision("recall", Some(1000)), [true, true, false, false]),
            (decision("lost", Some(1000)), [true, true, false, false]),
            (decision("a later rule", None), [true, false, false, false]),
            (decision("admit", None), [true; 4]),
        ] {
            let event = Event { what, ..moved() };
            assert_eq!(readers.map(|reader| format!("{:?}", event.clone().shown_to(reader)).contains("secret")), expected, "{event:?}");
        }
    }

    #[test]
    fn details_are_shown_on_request_and_of_one_process() {
        let what = What::Decision { rule: "stays".into(), pid: Some(7), uid: None, text: "it is young".into(), more: 0 };
        let event = Event { what, ..moved() };
        assert!(!Query::default().selects(&event));
        assert!(Query { details: true, ..Query::default() }.selects(&event));
        assert!(Query { pid: Some(7), ..Query::default() }.selects(&event));
    }
}
