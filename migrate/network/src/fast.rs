//! How two ends of a stream agree on a fast lane beside it, try it, and watch it.
//!
//! Who opened the stream lays an end and says so; the other one lays the other end, or says why not. Then each sends something by it every second, and tells when it has
//! heard the other: only then, and as long as that lasts, frames leave by the lane. Without one they take the stream, as before.
//!
//! A relay whose valve is shut sends nothing by its lane any more, and the other end takes nothing once it has been told. When the valve opens again there is a new lane.

use std::convert::Infallible;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use antidote::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::lane::{Lane, Lanes, Site};
use crate::relay::LOOK;
use crate::tap::Tap;
use crate::wire::{self, Note, Word};
use crate::{NetworkError, Valve};

/// To the second try of a new lane; then twice as long each time, up to [`LOOK`].
const FIRST_PAUSE: Duration = Duration::from_millis(1);
/// A lane by which nothing comes for so long is not used.
const SILENCE: Duration = Duration::from_secs(3);
/// Words that wait to be heard: more are not said at a time.
const MOST_WORDS: usize = 16;
const MOST_BYTES: usize = 4096;

/// What the configuration says of the way to another member, and what came of it.
#[derive(Debug, Default)]
pub struct Trust {
    member: Option<IpAddr>,
    lanes: Mutex<Option<Result<(), String>>>,
}

impl Trust {
    /// Nobody but the two nodes can read or write on the way to the member with this address: frames may go there as they are.
    #[must_use]
    pub fn in_way_to(member: IpAddr) -> Self {
        Self { member: Some(member), lanes: Mutex::default() }
    }

    /// Whether fast lanes work there, or why not; none if that is not known, or not wanted.
    #[must_use]
    pub fn lanes(&self) -> Option<Result<(), String>> {
        self.state().clone()
    }

    /// Says it in the log, once.
    fn learn(&self, lanes: Result<(), String>) {
        let mut known = self.state();
        if let Some(member) = self.member.filter(|_| known.as_ref() != Some(&lanes)) {
            match &lanes {
                Ok(()) => tracing::info!("guest traffic to {member} uses VXLAN"),
                Err(why) => tracing::warn!("guest traffic to {member} uses TLS, not VXLAN: {why}"),
            }
        }
        *known = Some(lanes);
    }

    fn state(&self) -> MutexGuard<'_, Option<Result<(), String>>> {
        self.lanes.lock()
    }
}

/// Which of the two ends of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Opened it, and proposes lanes.
    Caller,
    /// Was called.
    Called,
}

/// One end of a stream that may have a fast lane.
pub(crate) struct Fast {
    trust: Arc<Trust>,
    role: Role,
    /// Of the device whose frames the stream carries, with its name and number.
    lanes: Lanes,
    tap: (String, u32),
    site: Site,
    /// Connections that are younger keep to the stream.
    patience: Duration,
    lane: Mutex<Option<Lane>>,
    /// Notes for the other end.
    said: Mutex<Vec<u8>>,
    has_said: Notify,
    heard: (mpsc::Sender<Word>, tokio::sync::Mutex<mpsc::Receiver<Word>>),
}

impl Fast {
    pub(crate) fn new(trust: Arc<Trust>, role: Role, tap: &Tap, site: Site, patience: Duration) -> Self {
        let (to, from) = mpsc::channel(MOST_WORDS);
        Self {
            trust,
            role,
            lanes: tap.lanes().clone(),
            tap: (tap.name().to_owned(), tap.index()),
            site,
            patience,
            lane: Mutex::default(),
            said: Mutex::default(),
            has_said: Notify::new(),
            heard: (to, tokio::sync::Mutex::new(from)),
        }
    }

    /// Lays lanes and watches them, as long as it is polled.
    pub(crate) async fn keep(&self, valve: &Valve) -> Infallible {
        let mut words = self.heard.1.lock().await;
        let mut wanted = None;
        loop {
            let mark = valve.mark();
            let vni = match wanted.take() {
                Some(vni) => vni,
                None if self.role == Role::Caller && self.trust.member.is_some() => any_vni(),
                None => asked(&mut words).await,
            };
            match self.lay(vni).await {
                Ok(()) => self.say(Word::Lay { vni }),
                // The stream is enough.
                Err(_) if self.role == Role::Caller => return std::future::pending().await,
                Err(why) => {
                    self.say(Word::Refuse { why });
                    continue;
                }
            }
            tokio::select! {
                next = self.watch(&mut words) => wanted = next,
                // What was shut is not used again.
                () = valve.opened_after(mark), if self.role == Role::Caller => continue,
            }
            if wanted.is_none() {
                self.lane().take();
                return std::future::pending().await;
            }
        }
    }

    /// The relay has seen a frame on its way into the stream.
    pub(crate) fn board(&self, frame: &[u8]) {
        if let Some(lane) = &*self.lane() {
            lane.board(frame, self.patience);
        }
    }

    /// Nothing more leaves by this lane.
    pub(crate) fn send_no_more(&self) {
        self.lane().iter().for_each(Lane::send_no_more);
    }

    /// Nothing more is taken from it: the other end has said that it sends no more.
    pub(crate) fn take_no_more(&self) {
        self.lane().iter().for_each(Lane::take_no_more);
    }

    /// Changes when frames leave by it.
    pub(crate) fn sent(&self) -> u32 {
        self.lane().as_ref().map_or(0, |lane| lane.counts().0)
    }

    /// The other end says something of lanes.
    pub(crate) fn hear(&self, word: Word) {
        // All but the first are repeated.
        let _full = self.heard.0.try_send(word);
    }

    /// Resolves when there is something to tell.
    pub(crate) async fn has_said(&self) {
        self.has_said.notified().await;
    }

    /// Appends it.
    pub(crate) fn tell(&self, to: &mut Vec<u8>) {
        to.append(&mut self.said.lock());
    }

    fn say(&self, word: Word) {
        let mut said = self.said.lock();
        // If the stream is stuck, no more need be said.
        if said.len() < MOST_BYTES {
            wire::put(&Note::Lane(word), &mut said);
            self.has_said.notify_one();
        }
    }

    fn lane(&self) -> MutexGuard<'_, Option<Lane>> {
        self.lane.lock()
    }

    /// Lays this end. An error says why there is none.
    async fn lay(&self, vni: u32) -> Result<(), String> {
        let member = self.trust.member.ok_or("its configuration does not list the link as trusted (moving.trusted)")?;
        let laid = self.lay_to(vni, member.to_canonical()).await.map_err(|error| error.to_string());
        let lane = laid.inspect_err(|why| self.trust.learn(Err(why.clone())))?;
        *self.lane() = Some(lane);
        Ok(())
    }

    /// In a thread of its own, which may change its namespace.
    async fn lay_to(&self, vni: u32, member: IpAddr) -> Result<Lane, NetworkError> {
        let (lanes, tap, site, (tell, told)) = (self.lanes.clone(), self.tap.clone(), self.site.clone(), oneshot::channel());
        let work = move || drop(tell.send(lanes.lay(&tap, site, vni, member)));
        thread::Builder::new().name("network".to_owned()).spawn(work).map_err(NetworkError::os("starting a thread"))?;
        told.await.unwrap_or_else(|_| Err(NetworkError::os("waiting for a thread")(io::ErrorKind::Other)))
    }

    /// Tries the lane again and again. Returns when the other end wants a new one, by its number, or none.
    async fn watch(&self, words: &mut mpsc::Receiver<Word>) -> Option<u32> {
        let (mut next, mut pause, mut taken) = (Instant::now(), FIRST_PAUSE, 0);
        let mut heard = Instant::now();
        loop {
            tokio::select! {
                () = sleep_until(next) => {
                    let (_, now) = self.lane().as_ref().map(|lane| { lane.probe(); lane.counts() })?;
                    if now != taken {
                        taken = now;
                        self.say(Word::Heard);
                    }
                    if heard.elapsed() > SILENCE {
                        self.set_sending(false);
                        self.trust.learn(Err("no packets arrive (is UDP port 4789 open between the two nodes?)".to_owned()));
                    }
                    pause = (pause * 2).min(LOOK);
                    next = Instant::now() + pause;
                }
                word = words.recv() => match word? {
                    Word::Heard => {
                        heard = Instant::now();
                        self.set_sending(true);
                        self.trust.learn(Ok(()));
                    }
                    // Only now the other end is there.
                    Word::Lay { .. } if self.role == Role::Caller => (next, pause) = (Instant::now(), FIRST_PAUSE),
                    Word::Lay { vni } => return Some(vni),
                    Word::Refuse { why } => {
                        self.trust.learn(Err(format!("the other node refuses: {why}")));
                        return None;
                    }
                }
            }
        }
    }

    fn set_sending(&self, sends: bool) {
        self.lane().iter().for_each(|lane| lane.set_sending(sends));
    }
}

/// Waits until the other end wants a lane.
async fn asked(words: &mut mpsc::Receiver<Word>) -> u32 {
    loop {
        match words.recv().await {
            Some(Word::Lay { vni }) => return vni,
            Some(_) => {}
            None => std::future::pending().await,
        }
    }
}

/// Two lanes of a node with the same number are as good as impossible, and the second is not made.
fn any_vni() -> u32 {
    // 24 bits are there for it.
    RandomState::new().hash_one(()) as u32 >> 8
}
