//! Home's end of an [environment](mosix_files::environment): one stream and one watch for the jobs of a session and user on one node.
//!
//! Each job has a [`Connected`] of its own, so its end closes its files and releases its locks, and no others.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use mosix_commit::MigrationId;
use mosix_files::environment::{JobId, Reply, Request, Step};
use mosix_files::protocol::{Done, MAX_MESSAGE_BYTES, NO_FILE};
use mosix_files::trees::protocol::Call;
use mosix_files::{Answer, Ask, Fragments, What};
use mosix_wire::frame;
use tokio::io::{AsyncWriteExt, BufWriter, ReadHalf, WriteHalf};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::spawn_local;

use super::cached_contents::CachedContents;
use super::home_trees::Connected;
use super::lock_delegations::Delegations;
use super::served::{BATCH_BYTES, Connection, MAX_BATCH, MAX_OPEN, Served};
use crate::Home;
use crate::order::Collector;

/// A call that hangs is answered this long after its job has ended, so that the killed thread can exit.
const GRACE: Duration = Duration::from_secs(2);

/// The last offer of each group that may join an environment.
#[derive(Default)]
pub(crate) struct Offered(RefCell<BTreeMap<u64, Offer>>);

struct Offer {
    epoch: u32,
    node: String,
    served: Weak<Served>,
}

impl Offered {
    pub(crate) fn add(&self, MigrationId { group, epoch }: MigrationId, node: &str, served: &Rc<Served>) {
        let mut all = self.0.borrow_mut();
        all.retain(|_, offer| offer.served.strong_count() > 0);
        all.insert(group, Offer { epoch, node: node.to_owned(), served: Rc::downgrade(served) });
    }

    fn take(&self, MigrationId { group, epoch }: MigrationId, peer: &str) -> Option<Rc<Served>> {
        let mut all = self.0.borrow_mut();
        all.extract_if(group..=group, |_, offer| offer.epoch == epoch && offer.node == peer).next()?.1.served.upgrade()
    }
}

struct Job {
    served: Rc<Served>,
    trees: Rc<Connected>,
    delegations: Delegations,
    /// The last mark that this stream has announced.
    mark: Cell<u64>,
}

impl Job {
    fn end(&self) {
        self.delegations.abandon();
        self.trees.close();
    }

    async fn answer(&self, what: What) -> Result<Done, i32> {
        tokio::select! {
            biased;
            result = self.served.answer(&self.trees, &self.delegations, NO_FILE, what) => result,
            // After another error the kernel would drop a name that siblings use.
            () = async { self.trees.closed().await; tokio::time::sleep(GRACE).await } => Err(libc::EINTR),
        }
    }
}

struct Environment {
    own: Rc<Connected>,
    jobs: RefCell<BTreeMap<JobId, Rc<Job>>>,
}

/// Answers the environment that `peer` has created for the group `first`, until that closes the stream.
pub(super) async fn serve(
    home: Rc<Home>,
    first: Rc<Served>,
    (peer, arrival): (String, MigrationId),
    mut reader: ReadHalf<Box<dyn Connection>>,
    writer: WriteHalf<Box<dyn Connection>>,
) {
    let Ok(own) = first.trees.environment(peer.clone(), arrival).await else { return };
    drop(first);
    let environment = Rc::new(Environment { own, jobs: RefCell::default() });
    let ((answers, queue), open) = (mpsc::channel(MAX_OPEN), Arc::new(Semaphore::new(MAX_OPEN)));
    let writing = spawn_local(environment.clone().write(writer, queue));
    let (mut contents, mut fragments) = (CachedContents::default(), Fragments::default());
    while let Ok(Request { id, job: number, step }) = frame::read_frame(&mut reader, MAX_MESSAGE_BYTES).await {
        let Ok(permit) = open.clone().acquire_owned().await else { break };
        let (job, answers) = (environment.jobs.borrow().get(&number).cloned(), answers.clone());
        let answer = async move |result, reveals| {
            let _ = answers.send((Answer { id, result }, reveals)).await;
            drop(permit);
        };
        match step {
            Step::Ask(what) => {
                let what = match fragments.join(Ask { id, file: NO_FILE, what }) {
                    Ok(Some(ask)) => ask.what,
                    Ok(None) => continue,
                    Err(_) => break,
                };
                let (what, shortening) = contents.unwrap(&home, what);
                job.iter().for_each(|job| job.served.count(NO_FILE, &what));
                let environment = environment.clone();
                spawn_local(async move {
                    let (reveals, is_collected) = (what.may_reveal_change(), what.collects_changes());
                    let result = shortening.apply(environment.answer(number, job, what).await);
                    if reveals && !is_collected {
                        environment.own.collect_changes().await;
                    }
                    answer(result, reveals).await;
                });
            }
            Step::Join(group) => {
                let job = home.offered.take(group, &peer).and_then(|served| environment.add(number, served, group));
                spawn_local(async move {
                    let result = if let Some(job) = job { job.trees.start().await } else { Err(libc::ESRCH) };
                    answer(result.map(|()| Done::Nothing), false).await;
                });
            }
            Step::Adopt(handles) => {
                job.into_iter().for_each(|job| job.trees.adopt(&handles));
                spawn_local(async move { answer(Ok(Done::Nothing), false).await });
            }
            Step::Leave => {
                environment.jobs.borrow_mut().remove(&number).into_iter().for_each(|job| job.end());
                spawn_local(async move { answer(Ok(Done::Nothing), false).await });
            }
            Step::KeepOnly(devices) => {
                let own = environment.own.clone();
                spawn_local(async move {
                    own.keep_only(devices).await;
                    answer(Ok(Done::Nothing), false).await;
                });
            }
        }
    }
    environment.jobs.take().into_values().for_each(|job| job.end());
    environment.own.close();
    drop(answers);
    let _ = writing.await;
}

impl Environment {
    fn add(&self, number: JobId, served: Rc<Served>, group: MigrationId) -> Option<Rc<Job>> {
        let mut jobs = self.jobs.borrow_mut();
        if number == JobId::NONE || jobs.contains_key(&number) {
            return None;
        }
        let trees = served.trees.join(&self.own, group)?;
        let job = Rc::new(Job { served, trees, delegations: Delegations::default(), mark: Cell::default() });
        jobs.insert(number, job.clone());
        Some(job)
    }

    async fn answer(&self, number: JobId, job: Option<Rc<Job>>, what: What) -> Result<Done, i32> {
        match (job, what) {
            // A batch has the writes of several jobs. Those of one that has ended fail, because its handles are closed.
            (_, What::Tree(user, call)) if matches!(*call, Call::StoreAll(_)) => self.own.answer(user, *call).await,
            (Some(job), what) => job.answer(what).await,
            (None, What::Tree(user, call)) if number == JobId::NONE || !call.has_effect() => self.own.answer(user, *call).await,
            (None, _) => Err(libc::ESRCH),
        }
    }

    /// Sends each job its signals and input so far, and returns the new marks.
    async fn collect(&self) -> Vec<Reply> {
        let jobs: Vec<(JobId, Rc<Job>)> = self.jobs.borrow().iter().map(|(number, job)| (*number, job.clone())).collect();
        Collector::poll_inputs().await;
        let collect = |(number, job): (JobId, Rc<Job>)| async move {
            let mark = job.trees.collect_polled().await.filter(|mark| job.mark.replace(*mark) != *mark);
            mark.map(|mark| Reply::Mark(number, mark))
        };
        join_all(jobs.into_iter().map(collect)).await.into_iter().flatten().collect()
    }

    /// Answers that are ready together are sent together. Each comes with whether it [may reveal a change](What::may_reveal_change).
    async fn write(self: Rc<Self>, writer: WriteHalf<Box<dyn Connection>>, mut queue: mpsc::Receiver<(Answer, bool)>) -> Result<()> {
        let (mut writer, mut answers) = (BufWriter::with_capacity(BATCH_BYTES, writer), Vec::new());
        while queue.recv_many(&mut answers, MAX_BATCH).await > 0 {
            let marks = if answers.iter().any(|(_, reveals)| *reveals) { self.collect().await } else { Vec::new() };
            let news = self.own.news().map(Reply::Answer);
            for message in news.into_iter().chain(marks).chain(answers.drain(..).map(|(answer, _)| Reply::Answer(answer))) {
                writer.write_all(&frame::encode(&message)?).await?;
            }
            writer.flush().await?;
        }
        Ok(writer.shutdown().await?)
    }
}
