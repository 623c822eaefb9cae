//! What must be so on the hosts, and what should be, in words that say what to do.

use std::path::Path;

use mosix_api::control::Status;

use super::shell::Shell;

/// Load above which somebody else seems to use a host: CPUs that its processes want.
const BUSY: f64 = 0.5;
/// By default balancing leaves the processes of users with lower numbers alone.
const FIRST_USER: u32 = 1000;

/// What a host tells.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Facts {
    /// As on the command line.
    pub(super) name: String,
    /// Release of its kernel.
    pub(super) kernel: String,
    /// Who we are there.
    pub(super) uid: u32,
    /// Whether it has PVM, and where.
    pub(super) pvm: Result<(), String>,
    /// Checksum of the program that is run.
    pub(super) worker: Result<String, String>,
    /// The cluster as it sees it, asked by who may switch the balancing.
    pub(super) status: Result<Status, String>,
}

impl Facts {
    /// Asks for them.
    ///
    /// # Errors
    /// If the shell does not work.
    pub(super) fn ask(name: &str, shell: &mut Shell, pvm: &Path, worker: &Path) -> Result<Self, String> {
        let uid = shell.run("id -u")?.parse().map_err(|_| "`id -u` prints no number".to_owned())?;
        Ok(Self {
            name: name.to_owned(),
            kernel: shell.run("uname -r")?,
            uid,
            pvm: shell.run(&format!("ls {}/lib/pvmd", quoted(pvm))).map(drop),
            worker: shell.run(&format!("cksum <{}", quoted(worker))),
            status: shell.run(&format!("{} --json status", mosixctl(uid))).and_then(|text| answer(&text)),
        })
    }

    /// What keeps this host from taking part.
    fn problems(&self, names: &[String], first: &Facts) -> Vec<String> {
        let Self { name, .. } = self;
        let mut problems = Vec::new();
        if let Err(why) = &self.pvm {
            problems.push(format!("{name} has no PVM ({why}): install the package pvm there"));
        }
        match &self.worker {
            Err(why) => problems.push(format!("{name} has no tasks to run ({why}): install the same package mosix-bench there")),
            Ok(sum) if first.worker.as_ref().is_ok_and(|other| other != sum) => {
                problems.push(format!(
                    "{name} has another version of pvm-worker than {}: install the same package mosix-bench on both",
                    first.name
                ));
            }
            Ok(_) => {}
        }
        match &self.status {
            Err(why) => problems.push(format!("{name}: `{} --json status` fails: {why}", mosixctl(self.uid))),
            Ok(status) => problems.extend(strangers(name, status, names)),
        }
        problems
    }
}

/// Nodes that a host should see and does not, or that would take tasks and are not asked for.
fn strangers(name: &str, status: &Status, names: &[String]) -> Vec<String> {
    let mut problems = Vec::new();
    if status.this_node != name {
        problems.push(format!("{name} is {} in the cluster: give that name", status.this_node));
    }
    if status.balance.is_none() {
        problems.push(format!("mosixd on {name} is too old: upgrade it, then run `mosixctl renew` there"));
    }
    for wanted in names {
        match status.nodes.iter().find(|node| node.name == *wanted) {
            None => problems.push(format!("{name} does not know {wanted}: `mosixctl status` lists the nodes of its cluster")),
            Some(node) if node.state == "closed" => problems.push(format!("{wanted} takes no guests: run `mosixctl node open` there")),
            Some(node) if node.state != "up" => problems.push(format!("{name} does not hear of {wanted}: is mosixd running there?")),
            Some(_) => {}
        }
    }
    for other in status.nodes.iter().filter(|node| node.state == "up" && !names.contains(&node.name)) {
        problems.push(format!("tasks would also move to {}: add it to --hosts, or run `mosixctl node evict` there", other.name));
    }
    problems
}

/// Everything that keeps the hosts from running a table, each once.
pub(super) fn problems(all: &[Facts], names: &[String]) -> Vec<String> {
    let Some(first) = all.first() else { return Vec::new() };
    let mut problems: Vec<String> = Vec::new();
    for problem in all.iter().flat_map(|facts| facts.problems(names, first)) {
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }
    problems
}

/// What makes the result worse. `before`: the cluster before these questions, which are work, too; who is busy then and at their end is in use.
pub(super) fn warnings(all: &[Facts], before: &Status) -> Vec<String> {
    let load_in = |status: &Status, name: &str| status.nodes.iter().find(|node| node.name == name).map_or(0.0, |node| node.load);
    let after = all.last().and_then(|facts| facts.status.as_ref().ok()).unwrap_or(before);
    let mut warnings = Vec::new();
    if let Some(uid) = all.iter().map(|facts| facts.uid).find(|uid| *uid < FIRST_USER) {
        warnings.push(format!("tasks stay where they are unless `automatic.min_uid` is {uid} on all hosts: run this as an ordinary user"));
    }
    for Facts { name, .. } in all {
        let load = load_in(before, name).min(load_in(after, name));
        if load > BUSY {
            warnings.push(format!("{name} is in use: its processes want {load:.1} CPUs, and all times will be longer"));
        }
    }
    warnings
}

/// `mosixctl` for commands that only root may give. No password is asked, also none that sudo would remember for a while.
pub(super) fn mosixctl(uid: u32) -> &'static str {
    if uid == 0 { "mosixctl" } else { "sudo -n -k mosixctl" }
}

/// An answer of mosixctl; sudo may have said something before.
pub(super) fn answer<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, String> {
    let json = text.find('{').and_then(|at| text.get(at..)).unwrap_or(text);
    serde_json::from_str(json).map_err(|error| format!("{error} in the answer `{text}`"))
}

/// A path as one word of a shell.
pub(super) fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use mosix_api::control::NodeRow;

    use super::*;

    fn node(name: &str, state: &str, load: f64) -> NodeRow {
        NodeRow {
            name: name.into(),
            state: state.into(),
            speed: 1.0,
            cpus: 2,
            load,
            memory_total_bytes: 0,
            memory_free_bytes: 0,
            guests: 0,
            away: 0,
            age_s: Some(0.0),
            paging: None,
        }
    }

    fn status(this_node: &str) -> Status {
        let nodes = vec![node("home", "up", 0.1), node("ws1", "up", 1.7)];
        Status { health: String::new(), this_node: this_node.into(), balance: Some(true), observed: None, nodes }
    }

    fn facts(name: &str) -> Facts {
        let (kernel, worker) = ("6.12.9-amd64".into(), Ok("12 34".into()));
        Facts { name: name.into(), kernel, uid: 1000, pvm: Ok(()), worker, status: Ok(status(name)) }
    }

    /// What is wrong if `change` is true of `ws1`.
    fn wrong(change: impl FnOnce(&mut Facts)) -> String {
        let mut all = [facts("home"), facts("ws1")];
        change(&mut all[1]);
        problems(&all, &["home".into(), "ws1".into()]).join("; ")
    }

    fn in_status(change: impl FnOnce(&mut Status)) -> String {
        wrong(|facts| change(facts.status.as_mut().unwrap()))
    }

    #[test]
    fn what_is_missing_is_said_with_what_to_do() {
        assert_eq!(wrong(|_| {}), "");
        assert!(wrong(|facts| facts.pvm = Err("no such file".into())).starts_with("ws1 has no PVM (no such file): install"));
        assert!(wrong(|facts| facts.worker = Err("no such file".into())).starts_with("ws1 has no tasks to run"));
        assert!(wrong(|facts| facts.worker = Ok("12 35".into())).starts_with("ws1 has another version of pvm-worker than home"));
        let said = wrong(|facts| facts.status = Err("sudo: a password is required".into()));
        assert_eq!(said, "ws1: `sudo -n -k mosixctl --json status` fails: sudo: a password is required");
        assert!(in_status(|status| status.this_node = "ws7".into()).starts_with("ws1 is ws7 in the cluster"));
        assert!(in_status(|status| status.balance = None).contains("too old"));
        assert!(in_status(|status| status.nodes[0].state = "silent".into()).starts_with("ws1 does not hear of home"));
        assert!(in_status(|status| status.nodes[0].state = "closed".into()).starts_with("home takes no guests"));
        assert!(in_status(|status| drop(status.nodes.remove(0))).starts_with("ws1 does not know home"));
        assert!(in_status(|status| status.nodes.push(node("ws2", "up", 0.0))).starts_with("tasks would also move to ws2"));
        assert_eq!(in_status(|status| status.nodes.push(node("ws2", "closed", 0.0))), "");
    }

    #[test]
    fn what_spoils_the_result_is_said() {
        let mut all = [facts("home"), facts("ws1")];
        let said = warnings(&all, &status("home"));
        assert!(said.len() == 1 && said[0].starts_with("ws1 is in use: its processes want 1.7 CPUs"), "{said:?}");
        all[1].uid = 0;
        all[1].status.as_mut().unwrap().nodes[1].load = 0.2;
        let said = warnings(&all, &status("home")).join("; ");
        assert!(said.contains("unless `automatic.min_uid` is 0 on all hosts") && !said.contains("in use"), "{said}");
    }

    #[test]
    fn answers_may_follow_words_of_sudo() {
        assert_eq!(answer::<Vec<u32>>("[1]"), Ok(vec![1]));
        let text = format!("sudo: unable to resolve host ws1\n{}", serde_json::to_string(&status("ws1")).unwrap());
        assert_eq!(answer(&text), Ok(status("ws1")));
        assert!(answer::<Status>("nothing").is_err());
    }
}
