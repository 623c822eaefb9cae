//! The client's side of the control protocol: one connection for each request, one JSON object a line.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use mosix_api::control::{MAX_LINE_BYTES, Reply, Request};
use mosix_api::jobs::{Action, Call};
use mosix_api::procedure::{Invocation, Procedure, Return};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::format::clean;

/// A daemon that is silent for so long is stuck: all but a move is answered from memory.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// Other nodes are asked for it, and some may not answer.
const CHECK_TIMEOUT: Duration = Duration::from_secs(40);

/// A move reports its stages, but sending many gigabytes is one of them. A new daemon waits for moves to end.
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);

/// All memory of a job, or its directories, are written to disk, sent and read again.
const DISK_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// How often something is asked for after a passing refusal, and the shortest pause before.
pub(crate) const MOST_TRIES: u32 = 10;
pub(crate) const PAUSE: Duration = Duration::from_millis(20);

/// Most `Progress` lines taken in answer to one request.
const MAX_PROGRESS_LINES: usize = 10_000;

/// The daemon says no.
#[derive(Debug)]
pub(crate) struct Declined {
    message: String,
    /// The node to which a process was to go has no room for it.
    pub(crate) refused: bool,
    /// The reason soon does not hold any more.
    pub(crate) passing: bool,
    /// The failure concerns the process, not the daemon or the name of a node.
    pub(crate) about_process: bool,
}

impl std::fmt::Display for Declined {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Declined {}

/// Turns the daemon's refusal into a [`Declined`].
fn accepted(reply: Reply) -> Result<Reply> {
    let Reply::Error { message, refused, passing, about_process } = reply else { return Ok(reply) };
    Err(Declined { message, refused, passing: passing == Some(true), about_process: about_process == Some(true) }.into())
}

/// Where to ask. Nothing is opened before a request.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    socket: PathBuf,
    patience: Option<Duration>,
}

impl Client {
    /// The daemon's control socket.
    pub(crate) fn socket(&self) -> &std::path::Path {
        &self.socket
    }

    /// A client of the daemon that listens at `socket`.
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self { socket, patience: None }
    }

    /// One that waits no longer than this for any answer.
    pub(crate) fn with_patience(self, patience: Duration) -> Self {
        Self { patience: Some(patience), ..self }
    }

    /// Sends `request` and returns the answer to it.
    ///
    /// # Errors
    /// If there is no daemon, it does not keep to the protocol, or it refuses ([`Reply::Error`]).
    pub(crate) fn ask(&self, request: &Request) -> Result<Reply> {
        self.ask_with_progress(request, |_| {})
    }

    /// As [`Client::ask`]; `progress` gets each stage that is reported before the answer.
    pub(crate) fn ask_with_progress(&self, request: &Request, mut progress: impl FnMut(&str)) -> Result<Reply> {
        let usual = match request {
            Request::Migrate { .. }
            | Request::Bring
            | Request::Checkpoint { .. }
            | Request::SetCheckpoints(_)
            | Request::Renew
            | Request::Leave { .. } => MOVE_TIMEOUT,
            Request::Jobs {
                call: Call::Save { .. } | Call::About { action: Action::Resume { .. } | Action::Fetch { .. }, .. }, ..
            } => DISK_TIMEOUT,
            Request::Doctor | Request::Pairs { .. } | Request::Jobs { .. } => CHECK_TIMEOUT,
            _ => ANSWER_TIMEOUT,
        };
        let mut reader = self.send(request, usual)?;
        for _ in 0..MAX_PROGRESS_LINES {
            match accepted(self.read_reply(&mut reader)?)? {
                Reply::Progress { stage } => progress(&stage),
                answer => return Ok(answer),
            }
        }
        bail!("mosixd sent {MAX_PROGRESS_LINES} progress lines without an answer")
    }

    /// Runs a procedure on all nodes. Returns the answers, and the nodes without one, for each of which it prints a warning with this `effect`.
    pub(crate) fn invoke_everywhere<P>(&self, arguments: &P, effect: &str) -> Result<(Vec<P::Output>, Vec<String>)>
    where
        P: Procedure<Output: Send> + Sync,
    {
        const AT_ONCE: usize = 64;
        let Reply::Status(status) = self.ask(&Request::Status)? else { bail!("mosixd has not listed the nodes") };
        let (mut answers, mut missing) = (Vec::new(), Vec::new());
        for nodes in status.nodes.chunks(AT_ONCE) {
            let results = std::thread::scope(|scope| {
                let calls: Vec<_> = nodes.iter().map(|node| scope.spawn(|| self.invoke(Some(&node.name), arguments))).collect();
                calls.into_iter().map(|call| call.join().unwrap_or_else(|_| bail!("a thread has panicked"))).collect::<Vec<_>>()
            });
            for (node, result) in nodes.iter().zip(results) {
                match result {
                    Ok(answer) => answers.push(answer),
                    Err(error) => {
                        eprintln!("mosixctl: {}", crate::format::clean(&format!("{}: {effect}: {error:#}", node.name)));
                        missing.push(node.name.clone());
                    }
                }
            }
        }
        Ok((answers, missing))
    }

    /// Runs a procedure on `node`, or on this one.
    pub(crate) fn invoke<P: Procedure>(&self, node: Option<&str>, arguments: &P) -> Result<P::Output> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Line {
            Return(Return),
            Reply(Box<Reply>),
        }
        match self.read_reply(&mut self.send(&Invocation::new(node, arguments)?, DISK_TIMEOUT)?)? {
            Line::Return(answer) => serde_json::from_value(answer.output).context("mosixctl and mosixd have different versions"),
            Line::Reply(reply) => bail!(crate::unexpected(&accepted(*reply)?)),
        }
    }

    fn send(&self, request: &impl Serialize, timeout: Duration) -> Result<BufReader<UnixStream>> {
        let mut stream = self.connect(timeout)?;
        let mut line = serde_json::to_vec(request).context("cannot encode the request")?;
        line.push(b'\n');
        stream.write_all(&line).map_err(|error| self.broken(error))?;
        Ok(BufReader::new(stream))
    }

    /// [`Client::ask`] once more, and some times again, while the reason against it is one that soon does not hold any more.
    pub(crate) fn ask_patiently(&self, request: &Request, mut progress: impl FnMut(&str)) -> Result<Reply> {
        // A destination that is busy with other moves needs seconds.
        let tries = |no: &Declined| if no.refused { 3 * MOST_TRIES } else { MOST_TRIES };
        let mut again = 0;
        loop {
            again += 1;
            match self.ask_with_progress(request, &mut progress) {
                Err(error) if error.downcast_ref::<Declined>().is_some_and(|no| no.passing && again <= tries(no)) => {
                    thread::sleep(PAUSE * again)
                }
                result => return result,
            }
        }
    }

    fn connect(&self, usual: Duration) -> Result<UnixStream> {
        let path = self.socket.display();
        let stream = UnixStream::connect(&self.socket).map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => anyhow!(
                "no mosixd answers at {path} ({error}): is it running on this node? Start it, or name its socket with \
                 --socket or MOSIX_SOCKET"
            ),
            ErrorKind::PermissionDenied => {
                anyhow!("you may not use mosixd's socket {path} ({error}): ask root for access")
            }
            _ => anyhow!("cannot connect to mosixd at {path}: {error}"),
        })?;
        stream.set_read_timeout(Some(self.patience.unwrap_or(usual))).context("cannot limit the wait for an answer")?;
        stream.set_write_timeout(Some(ANSWER_TIMEOUT)).context("cannot limit the wait for mosixd")?;
        Ok(stream)
    }

    fn read_reply<T: DeserializeOwned>(&self, reader: &mut impl BufRead) -> Result<T> {
        let mut line = Vec::new();
        reader.take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line).map_err(|error| self.broken(error))?;
        if line.is_empty() {
            bail!("mosixd at {} closed the connection without an answer: its log says why", self.socket.display());
        }
        if line.len() > MAX_LINE_BYTES {
            bail!("mosixd's answer is longer than {MAX_LINE_BYTES} bytes: it was not read");
        }
        if line.last() != Some(&b'\n') {
            bail!("mosixd's answer is truncated: did the daemon stop? Its log says why");
        }
        serde_json::from_slice(&line).map_err(|error| {
            let start = String::from_utf8_lossy(&line[..line.len().min(80)]).trim().to_owned();
            anyhow!("mosixd's answer is not understood ({error}): are both of the same version? It began: {}", clean(&start))
        })
    }

    fn broken(&self, error: std::io::Error) -> anyhow::Error {
        let path = self.socket.display();
        match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => {
                anyhow!("mosixd at {path} does not answer in time: it may be stuck, its log says more")
            }
            _ => anyhow!("the connection to mosixd at {path} broke: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Cursor;

    fn read(bytes: Vec<u8>) -> Result<Reply> {
        Client::new(PathBuf::from("/s")).read_reply(&mut Cursor::new(bytes))
    }

    #[test]
    fn unknown_fields_are_ignored() {
        let reply = read(b"{\"reply\":\"placed\",\"node\":\"a\",\"since\":3}\n".to_vec()).unwrap();
        assert_eq!(reply, Reply::Placed { node: "a".into() });
    }

    #[test]
    fn bad_answers_are_told_apart() {
        let error = |bytes: &[u8]| read(bytes.to_vec()).unwrap_err().to_string();
        assert!(error(b"").contains("without an answer"));
        assert!(error(b"{\"reply\":\"done\"}").contains("truncated"));
        assert!(error(b"{\"reply\":\"other\"}\n").contains("same version"));
        assert!(!error(b"\x1b[2Jjunk\n").contains('\x1b'));
    }

    #[test]
    fn an_endless_line_is_not_stored() {
        let error = read(vec![b'x'; MAX_LINE_BYTES + 100]).unwrap_err();
        assert!(error.to_string().contains("longer than"), "{error}");
    }
}
