//! The processes of one `actor` on the first node, which run one program after the other.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use mosix_api::control::Request;
use mosix_lab::{Child, Exec, Node};
use nix::sys::signal::Signal;

use super::program::Step;
use super::{Moves, USER, bad};
use crate::cluster::Cluster;
use crate::{Result, failed};

/// An operation without an answer after so many times its limit for streams hangs.
const HANGS: u32 = 4;
/// A move is repeated after transient failures for so long.
const TRANSIENT_FOR: Duration = Duration::from_secs(2);

/// Killed when dropped.
pub(super) struct Team {
    _parent: Child,
    stream: BufReader<UnixStream>,
    pids: Vec<i32>,
    /// Where each worker was last moved.
    places: [Option<String>; 3],
}

impl Team {
    /// `wait` is the limit for data from a stream.
    pub(super) fn start(home: &Node, actor: &Path, wait: Duration) -> Result<Self> {
        let (ours, theirs) = UnixStream::pair().map_err(failed("creating a socket pair"))?;
        let output = theirs.try_clone().map_err(failed("duplicating a socket"))?;
        ours.set_read_timeout(Some(wait.max(Duration::from_secs(2)) * HANGS)).map_err(failed("setting a socket's timeout"))?;
        let exec = Exec::new([actor.as_os_str().to_owned(), wait.as_millis().to_string().into()]).cwd("/").run_as(USER, USER);
        let parent = home.spawn(exec.stdin(theirs).stdout(output).signal_on_disconnect(Signal::SIGKILL))?;
        let mut team = Self { _parent: parent, stream: BufReader::new(ours), pids: Vec::new(), places: Default::default() };
        let said = team.hear();
        team.pids = said
            .split(' ')
            .map(str::parse)
            .collect::<std::result::Result<_, _>>()
            .map_err(|_| bad(format!("{}: {said}", actor.display())))?;
        Ok(team)
    }

    /// Moves that bring new workers to where these were last sent.
    pub(super) fn placement(&self) -> Vec<Step> {
        (1..).zip(&self.places).filter_map(|(who, place)| Some(Step::new(who, format!("move {}", place.as_ref()?)))).collect()
    }

    /// Creates the directory `dir` for a program, and makes the workers enter it. Returns the first answer that is not `ok`, or `ok`.
    pub(super) fn begin(&mut self, dir: &Path) -> String {
        let steps = (0..=3).map(|who| Step::new(who, format!("{} {}", if who == 0 { "create" } else { "enter" }, dir.display())));
        steps.map(|step| self.ask(&step)).find(|answer| answer != "ok").unwrap_or_else(|| "ok".into())
    }

    /// Removes the directory.
    pub(super) fn end(&mut self) {
        // What remains is removed with the enclosing directory.
        self.ask(&Step::new(0, "remove"));
    }

    pub(super) fn ask(&mut self, step: &Step) -> String {
        match self.stream.get_mut().write_all(format!("{step}\n").as_bytes()) {
            Ok(()) => self.hear(),
            Err(_) => "exited".into(),
        }
    }

    fn hear(&mut self) -> String {
        let mut line = String::new();
        match self.stream.read_line(&mut line) {
            Ok(0) => "exited".into(),
            Ok(_) => line.trim_end().to_owned(),
            Err(_) => "hangs".into(),
        }
    }

    /// Asks for a move and counts it. The answer is `ok` also if the move is refused in words.
    pub(super) fn migrate(&mut self, cluster: &Cluster, who: usize, node: &str, moves: &mut Moves) -> String {
        let Some((index, pid)) = who.checked_sub(1).and_then(|index| Some((index, *self.pids.get(index)?))) else { return "ok".into() };
        let request = Request::Migrate { pid, target: node.into() };
        match cluster.ask_patiently(0, &request, TRANSIENT_FOR).map_err(|error| error.to_string()) {
            Ok(_) => {
                moves.done += 1;
                self.places[index] = Some(node.to_owned());
            }
            Err(why) if why.contains("no answer") => return "hangs".into(),
            Err(why) if why.contains(&format!("runs on {node} already")) || why.ends_with("is at home") => {}
            Err(why) => moves.refuse(&why),
        }
        "ok".into()
    }
}
