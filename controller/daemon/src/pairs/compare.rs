//! What does not fit between two nodes, from what was found out about them. Without I/O.

use std::time::Duration;

use mosix_scheduler::datagrams::Hearing;
use serde::{Deserialize, Serialize};

use super::facts::{Facts, Known, Question};
use super::trees::{Sight, Written};

/// Clocks that are kept by NTP differ by some ms.
const MAX_SKEW: Duration = Duration::from_millis(500);

/// What came of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reach {
    Open,
    /// No TCP connection.
    Closed,
    /// There is one, but no use in it.
    Failed(String),
}

/// From one node to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Way {
    /// From this node to the other.
    Out,
    /// From the other node to this one.
    In,
}

/// One thing that is wrong, without the node's name: many nodes can have the same.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Problem {
    /// It does not answer, and gives no sign of life.
    Silent {
        port: u16,
    },
    /// The port is the receiver's.
    Tcp {
        way: Way,
        port: u16,
    },
    Udp {
        way: Way,
        port: u16,
    },
    /// Datagrams arrive, but cannot be read.
    ForeignKey(Way),
    OldDatagrams(Way),
    /// In the words of the library.
    Refused {
        way: Way,
        why: String,
    },
    TooOld,
    /// The other node's clock, in tenths of a second.
    Clock {
        ahead_ds: i64,
    },
    Unsynchronised,
    Suspended,
    /// What the other node has.
    Release(String),
    /// The other node's release. Its packages differ, and home serves `/usr`: no problem.
    OtherSoftware(String),
    /// Packages and files.
    Libraries(Vec<String>),
    /// Users whose number the other node gives to somebody else, or whose name has another number there.
    Users(Vec<String>),
    /// Users whom the other node does not know.
    UnknownUsers(Vec<String>),
    NotShared {
        tree: String,
    },
    /// The same, but home serves it to guests: no problem.
    Served {
        tree: String,
    },
    OtherOwner {
        tree: String,
    },
    /// Of one node alone, as what follows.
    Late {
        tree: String,
    },
    NotRoot {
        tree: String,
    },
    Hangs {
        tree: String,
    },
}

impl Problem {
    /// Whether the two nodes do not fit together now.
    pub(super) fn is_between(&self) -> bool {
        !matches!(self, Self::Unsynchronised | Self::Suspended | Self::Served { .. } | Self::OtherSoftware(_))
    }
}

/// What each node made of one folder; `None`: it did not answer in time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tree {
    pub(super) path: String,
    pub(super) owner: u32,
    pub(super) own: (Option<Written>, Option<Sight>),
    pub(super) theirs: (Option<Written>, Option<Sight>),
}

/// All that one check has found.
#[derive(Debug, Clone)]
pub(super) struct Found {
    pub(super) question: Question,
    pub(super) own: Facts,
    pub(super) theirs: Facts,
    /// How far the other node's clock is ahead, and how wrong that can be.
    pub(super) ahead_ns: i64,
    pub(super) slack_ns: i64,
    /// The connection that the other node made.
    pub(super) tcp_in: Reach,
    pub(super) udp_out: Hearing,
    pub(super) udp_in: Hearing,
    /// Of this node and of the other.
    pub(super) ports: (u16, u16),
    pub(super) trees: Vec<Tree>,
}

/// What is wrong with one node, whoever the other is.
pub(super) fn alone(facts: &Facts) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !facts.is_synchronised {
        problems.push(Problem::Unsynchronised);
    }
    if facts.suspended_s > 0 {
        problems.push(Problem::Suspended);
    }
    problems.extend(facts.late_mounts.iter().map(|tree| Problem::Late { tree: tree.clone() }));
    problems
}

/// What is wrong between the two: problems that are this node's, and those of the other or of both.
pub(super) fn compare(found: &Found) -> (Vec<Problem>, Vec<Problem>) {
    let (mut own, mut other) = (Vec::new(), alone(&found.theirs));
    match &found.tcp_in {
        Reach::Open => {}
        Reach::Closed => other.push(Problem::Tcp { way: Way::In, port: found.ports.0 }),
        Reach::Failed(why) => other.push(Problem::Refused { way: Way::In, why: why.clone() }),
    }
    other.extend(datagrams(found.udp_out, Way::Out, found.ports.1));
    other.extend(datagrams(found.udp_in, Way::In, found.ports.0));
    let limit_ns = i64::try_from(MAX_SKEW.as_nanos()).unwrap_or(i64::MAX).saturating_add(found.slack_ns);
    if found.ahead_ns.saturating_abs() > limit_ns {
        other.push(Problem::Clock { ahead_ds: found.ahead_ns / 100_000_000 });
    }
    other.extend(software(&found.question, &found.own, &found.theirs));
    let users = users(&found.question, &found.theirs.users).into_iter();
    // A guest finds its user in home's `/etc`.
    other.extend(users.filter(|problem| !matches!(problem, Problem::UnknownUsers(_)) || !found.own.serves("/etc")));
    for tree in &found.trees {
        let is_served = [&found.own, &found.theirs].iter().all(|facts| facts.serves(&tree.path));
        folder(tree, is_served, &mut own, &mut other);
    }
    // What the mount options say may have been seen, too.
    other.sort();
    other.dedup();
    (own, other)
}

fn datagrams(hearing: Hearing, way: Way, port: u16) -> Option<Problem> {
    match hearing {
        Hearing::Heard => None,
        Hearing::Nothing => Some(Problem::Udp { way, port }),
        Hearing::Foreign => Some(Problem::ForeignKey(way)),
        Hearing::Old => Some(Problem::OldDatagrams(way)),
    }
}

/// Of another release everything differs: that alone is told.
fn software(question: &Question, own: &Facts, theirs: &Facts) -> Option<Problem> {
    let differ = |own: &Option<String>, theirs: &Option<String>| own.is_some() && theirs.is_some() && own != theirs;
    if differ(&own.software, &theirs.software) || differ(&own.software_names, &theirs.software_names) {
        return Some(Problem::OtherSoftware(theirs.release.clone()));
    }
    if own.release != theirs.release {
        return Some(Problem::Release(theirs.release.clone()));
    }
    let libc = (own.libc != theirs.libc).then(|| format!("libc6 ({} and {})", own.libc, theirs.libc));
    let pairs = question.files.iter().zip(own.files.iter().zip(&theirs.files));
    let files = pairs.filter(|(_, (own, theirs))| own != theirs).map(|(file, _)| file.clone());
    let differ: Vec<String> = libc.into_iter().chain(files).collect();
    (!differ.is_empty()).then_some(Problem::Libraries(differ))
}

fn users(question: &Question, known: &[Known]) -> Vec<Problem> {
    let (mut wrong, mut unknown) = (Vec::new(), Vec::new());
    for (user, known) in question.users.iter().zip(known) {
        match known {
            Known { id: Some(id), .. } if *id == user.id => {}
            Known { id: Some(id), .. } => wrong.push(format!("{} has the id {} here and {id} there", user.name, user.id)),
            Known { name: Some(name), .. } => wrong.push(format!("the id {} is {} here and {name} there", user.id, user.name)),
            Known { .. } => unknown.push(user.name.clone()),
        }
    }
    let told = |list: Vec<String>, problem: fn(Vec<String>) -> Problem| (!list.is_empty()).then(|| problem(list));
    told(wrong, Problem::Users).into_iter().chain(told(unknown, Problem::UnknownUsers)).collect()
}

/// The first thing that is wrong with a folder explains the others.
fn folder(tree: &Tree, is_served: bool, own: &mut Vec<Problem>, other: &mut Vec<Problem>) {
    let path = || tree.path.clone();
    // Guests use only home's client of such a file server, and do so as their user.
    let needs_service = |(written, sight): &(_, _)| *written == Some(Written::NotRoot) || *sight == Some(Sight::Late);
    if is_served && (needs_service(&tree.own) || needs_service(&tree.theirs)) {
        return other.push(Problem::Served { tree: path() });
    }
    let mut is_explained = false;
    for ((written, sight), problems) in [(&tree.own, &mut *own), (&tree.theirs, &mut *other)] {
        let problem = match (written, sight) {
            (None, _) | (_, None) => Problem::Hangs { tree: path() },
            (Some(Written::NotRoot), _) => Problem::NotRoot { tree: path() },
            (_, Some(Sight::Late)) => Problem::Late { tree: path() },
            _ => continue,
        };
        problems.push(problem);
        is_explained = true;
    }
    if is_explained {
        return;
    }
    // Where one could not write, the other has nothing to see.
    let seen = |written: &Option<Written>, sight: &Option<Sight>| sight.clone().filter(|_| *written == Some(Written::Done));
    let sights = [seen(&tree.own.0, &tree.theirs.1), seen(&tree.theirs.0, &tree.own.1)];
    if sights.contains(&Some(Sight::Missing)) {
        other.push(if is_served { Problem::Served { tree: path() } } else { Problem::NotShared { tree: path() } });
    } else if sights.iter().flatten().any(|sight| *sight != Sight::Owner(tree.owner)) {
        other.push(Problem::OtherOwner { tree: path() });
    }
}

#[cfg(test)]
mod tests {
    use super::super::facts::{Account, Version};
    use super::*;

    fn facts() -> Facts {
        Facts { release: "Debian 12".into(), libc: "2.36".into(), is_synchronised: true, ..Facts::default() }
    }

    fn good() -> Found {
        Found {
            question: Question::default(),
            own: facts(),
            theirs: facts(),
            ahead_ns: 3_000_000,
            slack_ns: 1_000_000,
            tcp_in: Reach::Open,
            udp_out: Hearing::Heard,
            udp_in: Hearing::Heard,
            ports: (1, 2),
            trees: Vec::new(),
        }
    }

    fn others(found: &Found) -> Vec<Problem> {
        let (own, other) = compare(found);
        assert_eq!(own, []);
        other
    }

    #[test]
    fn equal_nodes_have_no_problem() {
        assert_eq!(others(&good()), []);
    }

    #[test]
    fn a_closed_port_is_named_with_its_direction() {
        assert_eq!(others(&Found { udp_out: Hearing::Nothing, ..good() }), [Problem::Udp { way: Way::Out, port: 2 }]);
        assert_eq!(others(&Found { udp_in: Hearing::Nothing, ..good() }), [Problem::Udp { way: Way::In, port: 1 }]);
        assert_eq!(others(&Found { tcp_in: Reach::Closed, ..good() }), [Problem::Tcp { way: Way::In, port: 1 }]);
        assert_eq!(others(&Found { udp_in: Hearing::Foreign, ..good() }), [Problem::ForeignKey(Way::In)]);
    }

    #[test]
    fn clocks_may_differ_by_what_measuring_them_costs() {
        let clock = |ahead_ns, slack_ns| others(&Found { ahead_ns, slack_ns, ..good() });
        assert_eq!(clock(-9_870_000_000, 1_000_000), [Problem::Clock { ahead_ds: -98 }]);
        assert_eq!((clock(700_000_000, 300_000_000), clock(400_000_000, 0)), (vec![], vec![]));
        assert_eq!(clock(i64::MIN, 0).len(), 1);
        let theirs = Facts { is_synchronised: false, suspended_s: 9, ..facts() };
        assert_eq!(others(&Found { theirs, ..good() }), [Problem::Unsynchronised, Problem::Suspended]);
    }

    #[test]
    fn another_build_of_a_library_is_found() {
        let version = |bytes, build_id: &str| Some(Version { bytes, build_id: build_id.into() });
        let question = Question { files: vec!["/a".into(), "/b".into(), "/c".into()], ..Question::default() };
        let own = Facts { files: vec![version(1, "x"), version(2, "y"), version(3, "")], ..facts() };
        let theirs = Facts { files: vec![version(1, "z"), version(2, "y"), None], libc: "2.37".into(), ..facts() };
        let found = Found { question, own, theirs: theirs.clone(), ..good() };
        assert_eq!(others(&found), [Problem::Libraries(vec!["libc6 (2.36 and 2.37)".into(), "/a".into(), "/c".into()])]);
        let theirs = Facts { release: "Debian 13".into(), ..theirs };
        assert_eq!(others(&Found { theirs, ..found }), [Problem::Release("Debian 13".into())]);
    }

    #[test]
    fn numbers_of_users_must_mean_the_same() {
        let names = ["anna", "bert", "carl", "dora"];
        let users = names.iter().zip(1000..).map(|(name, id)| Account { name: (*name).into(), id }).collect();
        let known = |id, name: Option<&str>| Known { id, name: name.map(Into::into) };
        let theirs = vec![known(Some(1000), Some("anna")), known(Some(1007), None), known(None, Some("anna")), known(None, None)];
        let found = Found { question: Question { users, ..Question::default() }, theirs: Facts { users: theirs, ..facts() }, ..good() };
        let wrong = vec!["bert has the id 1001 here and 1007 there".into(), "the id 1002 is carl here and anna there".into()];
        assert_eq!(others(&found), [Problem::Users(wrong), Problem::UnknownUsers(vec!["dora".into()])]);
    }

    #[test]
    fn a_folder_has_one_problem() {
        let tree = |own, theirs| Tree { path: "/home".into(), owner: 5, own, theirs };
        let check = |own: (Option<Written>, Option<Sight>), theirs: (Option<Written>, Option<Sight>)| {
            compare(&Found { trees: vec![tree(own, theirs)], ..good() })
        };
        let done = |sight| (Some(Written::Done), Some(sight));
        let path = || "/home".to_owned();
        let fine = || done(Sight::Owner(5));
        assert_eq!(check(fine(), fine()), (vec![], vec![]));
        assert_eq!(check(done(Sight::Missing), done(Sight::Missing)), (vec![], vec![Problem::NotShared { tree: path() }]));
        assert_eq!(check(done(Sight::Late), fine()), (vec![Problem::Late { tree: path() }], vec![]));
        assert_eq!(check(fine(), done(Sight::Owner(65534))), (vec![], vec![Problem::OtherOwner { tree: path() }]));
        let served = |home_trees: Vec<String>| {
            let facts = || Facts { home_trees: home_trees.clone(), ..facts() };
            others(&Found { trees: vec![tree(done(Sight::Missing), done(Sight::Missing))], own: facts(), theirs: facts(), ..good() })
        };
        assert_eq!(served(vec![path()]), [Problem::Served { tree: path() }]);
        assert_eq!(served(vec!["/srv".into()]), [Problem::NotShared { tree: path() }]);
        let not_root = (Some(Written::NotRoot), Some(Sight::Owner(5)));
        assert_eq!(check(done(Sight::Missing), not_root), (vec![], vec![Problem::NotRoot { tree: path() }]));
        assert_eq!(check((None, None), done(Sight::Missing)), (vec![Problem::Hangs { tree: path() }], vec![]));
        // Neither can write: nothing is known of it.
        let failed = || (Some(Written::Failed), Some(Sight::Missing));
        assert_eq!(check(failed(), failed()), (vec![], vec![]));
    }
}
