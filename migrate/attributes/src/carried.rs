//! The attributes of a group's processes on one node: those that CRIU does not carry go along in a file beside its images, and settings that home
//! changes are applied here.
//!
//! A node may lack CPUs to which a thread is bound. Then it gets others ([`Cpus::fitted`]), and its own ones travel on: they count again where they
//! exist.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use antidote::{Mutex, MutexGuard};
use mosix_model::Features;
use mosix_protocol::agent::Usage;
use mosix_protocol::local::MoveError;
use mosix_sys::procfs::{Stat, innermost_pid, number, text, threads};
use serde::{Deserialize, Serialize};

use crate::cpu::{HomeCpu, breakpoints};
use crate::inside::Twins;
use crate::oom::OwnScores;
use crate::owners::{self, Owner, Survey};
use crate::patch::mapping;
use crate::resource_usage::Unreported;
use crate::terms::Terms;
use crate::{Attribute, Cpus, own, set, settings, sys};

/// In the image folder: JSON, one line for each attribute that is not the kernel's default. Lines of a newer version are skipped.
const FILE: &str = "attributes";
/// The kernel's default of `/proc/PID/timerslack_ns`.
const TIMER_SLACK_NS: u64 = 50_000;
/// The same of `/proc/PID/coredump_filter`.
const COREDUMP_FILTER: u32 = 0x33;
/// Bindings that are remembered for one group; further ones are taken for those that a thread has chosen here.
const MAX_FITTED: usize = 16_384;

#[derive(Debug, Serialize, Deserialize)]
struct Line {
    /// Number of the thread at home, and in the guest's namespace.
    thread: i32,
    attribute: Attribute,
}

/// A binding to CPUs that could not be had as it was.
#[derive(Debug, Clone)]
struct Fitted {
    here: Cpus,
    wanted: Cpus,
}

/// The attributes of a group's processes on this node.
#[derive(Debug)]
pub struct Group {
    /// CPUs for who is not bound to any.
    free: Cpus,
    /// Bindings need not be fitted: they were made on this node.
    is_home: bool,
    carries_cpu_clocks: bool,
    /// The CPU of this node.
    cpu: Features,
    state: Mutex<State>,
}

#[derive(Debug, Default, Clone)]
struct State {
    /// By thread number at home.
    fitted: BTreeMap<i32, Fitted>,
    /// The processes as they are being copied, by pid on this node. What is set now does not reach the copy.
    leaving: Option<BTreeMap<i32, Vec<Attribute>>>,
    /// The [`layout`] of each process when it was examined.
    examined: BTreeMap<i32, Option<Layout>>,
    owners: Vec<Arc<dyn Owner>>,
    /// See [`Survey::without_room`].
    without_room: Vec<(i32, u64)>,
    /// The processes for which [`Owner::make_room`] has failed.
    without_own_room: Vec<i32>,
    oom_scores: OwnScores,
    unreported: Unreported,
    terms: Terms,
    /// The CPU to which the next move goes.
    destination: Option<Features>,
}

/// Changes with each execve(2), and with each library that is loaded.
type Layout = (Range<u64>, Option<u64>, Option<u64>);

fn layout(pid: i32) -> Option<Layout> {
    let stat = Stat::read(pid).ok()?;
    Some((stat.arguments()?, stat.end_code(), number(&text(pid, "status").ok()?, "VmLib")))
}

/// What came with a group's images.
#[derive(Debug, Default)]
pub struct Restored {
    /// Threads on this node, with what only they themselves can set ([`own::set`]). Only jobs that an older release has saved have that.
    own: BTreeMap<i32, Vec<Attribute>>,
    /// What the kernel refused.
    pub refused: Vec<String>,
}

impl Restored {
    /// The last step of the restore of a saved job: makes the threads set their own attributes. That needs ptrace(2), so the restorer must have released them.
    /// Returns all that could not be restored.
    #[must_use]
    pub fn finish(&self) -> Vec<String> {
        let of_threads = self.own.iter().flat_map(|(thread, attributes)| {
            let refused = own::set(*thread, attributes).unwrap_or_else(|error| vec![format!("{attributes:?}: {error}")]);
            refused.into_iter().map(move |why| format!("cannot restore an attribute of thread {thread}: {why}"))
        });
        self.refused.iter().cloned().chain(of_threads).collect()
    }
}

impl Group {
    /// A group that has nothing special yet. Who is not bound to any CPUs may run on `free`.
    #[must_use]
    pub fn new(free: Cpus) -> Self {
        Self { free, is_home: false, carries_cpu_clocks: false, cpu: Features::default(), state: Mutex::default() }
    }

    /// The same on the home of its processes.
    #[must_use]
    pub fn at_home(free: Cpus) -> Self {
        Self { is_home: true, ..Self::new(free) }
    }

    /// Sets whether the [CPU clocks](crate::cpu_time) of its processes continue after their next move.
    #[must_use]
    pub fn with_cpu_clocks(self, carries_cpu_clocks: bool) -> Self {
        Self { carries_cpu_clocks, ..self }
    }

    /// Sets the CPU of this node, for processes that move between nodes.
    #[must_use]
    pub fn with_cpu(self, cpu: Features) -> Self {
        Self { cpu, ..self }
    }

    /// For processes that leave this group to move by themselves.
    #[must_use]
    pub fn split(&self) -> Self {
        let own = self.lock();
        let state = State { fitted: own.fitted.clone(), oom_scores: own.oom_scores.clone(), terms: own.terms.clone(), ..State::default() };
        Self { free: self.free.clone(), state: Mutex::new(state), ..*self }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Sets the terms on which the processes leave their home.
    pub fn set_terms(&self, terms: Terms) {
        self.lock().terms = terms;
    }

    /// Sets the CPU to which the next move goes.
    pub fn set_destination(&self, cpu: Features) {
        self.lock().destination = Some(cpu);
    }

    /// The features that CPUID can show the processes.
    #[must_use]
    pub fn shown_features(&self) -> Features {
        self.lock().terms.home_cpu.as_ref().map_or(self.cpu, HomeCpu::features)
    }

    /// Whether they have breakpoints here, and whether they get them at the destination.
    fn breakpoints(&self) -> [bool; 2] {
        let state = self.lock();
        [Some(self.cpu), state.destination].map(|cpu| cpu.and_then(|cpu| state.terms.hidden_on(cpu)).is_some())
    }

    /// A process may have loaded a library since its destination was chosen. For a guest, the agent checks that.
    fn check_baseline(&self, processes: &[i32]) -> io::Result<()> {
        let withheld = self.lock().terms.withheld;
        let is_guest = || processes.first().is_none_or(|pid| innermost_pid(*pid) != Some(*pid));
        match (withheld.instructions != 0 && !is_guest()).then(|| crate::cpu::used(processes).within(withheld)) {
            Some(more) if more.instructions != 0 => {
                Err(io::Error::other(MoveError::transient(format!("the process has just loaded code that may use {more}; try again"))))
            }
            _ => Ok(()),
        }
    }

    /// Makes restored processes the first victims of the OOM killer, unless this is their home.
    pub fn yield_memory(&self, processes: &[i32]) {
        if !self.is_home {
            self.lock().oom_scores = OwnScores::raise(processes);
        }
    }

    /// The values of `oom_score_adj` that [`Self::yield_memory`] has replaced.
    #[must_use]
    pub fn oom_scores(&self) -> OwnScores {
        self.lock().oom_scores.clone()
    }

    /// Gives the stopped processes their [`Twins`], which must last until the end of the dump. A guest can have Landlock rules only at home.
    ///
    /// # Errors
    /// The image directory cannot be written.
    pub fn start_twins(&self, processes: &[i32], dir: &Path) -> io::Result<Twins> {
        Twins::for_dump(processes, self.is_home, dir)
    }

    /// Prepares what takes too long for the blackout. The processes still run.
    pub fn examine(&self, processes: &[i32]) {
        let examined = processes.iter().map(|pid| (*pid, layout(*pid))).collect();
        let state_bytes = [self.cpu, self.lock().destination.unwrap_or(self.cpu)].map(|cpu| cpu.state_bytes);
        let survey = Survey { state_bytes, ..Survey::of(processes, self.carries_cpu_clocks) };
        // This fills the cache for the check in `store`.
        let _ = self.check_baseline(processes);
        if let wanted @ ([true, _] | [_, true]) = self.breakpoints() {
            breakpoints::examine(processes, wanted[0]);
        }
        let owners = owners::examine(&survey);
        let mut state = self.lock();
        (state.examined, state.owners, state.without_room) = (examined, owners, survey.without_room());
    }

    /// Makes the examined processes map memory for their [patches](crate::patch), where necessary.
    pub fn make_room(&self, processes: &[i32]) {
        let wanted = self.lock().without_room.clone();
        for (pid, address) in &wanted {
            // `lacks_room` reports a failure.
            let _ = mapping::create(*pid, *address);
        }
        let owners = self.lock().owners.clone();
        let results: Vec<_> = owners.iter().flat_map(|owner| owner.make_room()).collect();
        self.lock().without_own_room = results.iter().filter(|(_, result)| result.is_err()).map(|(pid, _)| *pid).collect();
        if !wanted.is_empty() || !results.is_empty() {
            self.examine(processes);
        }
    }

    /// Takes the [resource usage](crate::resource_usage) on earlier nodes of all processes but the `survivors`.
    pub fn take_earlier_usage(&self, survivors: &[i32]) -> Usage {
        self.lock().unreported.take(survivors)
    }

    /// A process that would leave home without a patch, because it has no room for it. Guests are left out: their way home must stay open.
    #[must_use]
    pub fn lacks_room(&self) -> Option<i32> {
        let state = self.lock();
        let alive = state.without_own_room.iter().copied().filter(|pid| Stat::read(pid).is_ok_and(|stat| stat.state() != 'Z'));
        state.without_room.iter().map(|(pid, _)| *pid).chain(alive).find(|pid| innermost_pid(*pid) == Some(*pid))
    }

    /// Call this before CRIU reads anything: from now on [`Self::change`] refuses, because the images might lack the change.
    pub fn refuse_changes(&self) {
        self.lock().leaving.get_or_insert_default();
    }

    /// Records the settings with which the processes leave. Home takes a later change for an order to the guest, so they should be stopped, but
    /// not yet dumped. A process that is named again keeps the settings of the first call.
    pub fn leave(&self, processes: &[i32]) {
        let mut state = self.lock();
        let found = processes.iter().filter_map(|pid| Some((*pid, self.settings_of(&state, *pid, *pid).ok()?)));
        let mut found: BTreeMap<_, _> = found.collect();
        found.extend(state.leaving.take().unwrap_or_default());
        state.leaving = Some(found);
    }

    /// The settings with which the processes have left, by pid on this node.
    #[must_use]
    pub fn left(&self) -> BTreeMap<i32, Vec<Attribute>> {
        self.lock().leaving.clone().unwrap_or_default()
    }

    /// They stay: the move has failed.
    pub fn stay(&self) {
        self.lock().leaving = None;
    }

    /// Writes what CRIU does not carry to the image folder. The processes must be stopped.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store(&self, processes: &[i32], dir: &Path) -> io::Result<()> {
        // A process may have been forked, or have started a program, since it was examined.
        if processes.iter().any(|pid| self.lock().examined.get(pid).is_none_or(|then| *then != layout(*pid))) {
            self.examine(processes);
        }
        self.check_baseline(processes)?;
        if let wanted @ ([true, _] | [_, true]) = self.breakpoints() {
            breakpoints::store(processes, wanted, dir)?;
        }
        let state = self.lock();
        state.owners.iter().try_for_each(|owner| owner.capture(dir))?;
        state.unreported.store(processes, dir)?;
        self.store_unpatched(&state, processes, dir)
    }

    /// The same for a process that is executed again at its destination. Returns false if it has an attribute
    /// that only it can set, which its program would lack at first.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn store_unstarted(&self, process: i32, dir: &Path) -> io::Result<bool> {
        self.store_unpatched(&self.lock(), &[process], dir)?;
        Ok(hexadecimal(process, "personality")? == 0 && !own::has_policy(process)?)
    }

    fn store_unpatched(&self, state: &State, processes: &[i32], dir: &Path) -> io::Result<()> {
        state.terms.store(dir)?;
        crate::stat_times::store(processes, &Default::default(), dir)?;
        let mut text = String::new();
        for process in processes {
            // Who has just ended needs nothing.
            for (thread, attribute) in self.not_carried(state, *process).unwrap_or_default() {
                let Some(thread) = innermost_pid(thread) else { continue };
                text += &serde_json::to_string(&Line { thread, attribute })?;
                text.push('\n');
            }
        }
        if text.is_empty() { Ok(()) } else { fs::write(dir.join(FILE), text) }
    }

    /// Attributes that CRIU does not carry and that are not the kernel's defaults, each with the thread that has it.
    fn not_carried(&self, state: &State, process: i32) -> io::Result<Vec<(i32, Attribute)>> {
        let mut found: Vec<(i32, Attribute)> = Vec::new();
        let filter = hexadecimal(process, "coredump_filter")?;
        found.extend((filter != COREDUMP_FILTER).then_some((process, Attribute::CoredumpFilter(filter))));
        for thread in threads(process)? {
            let priority = sys::io_priority(thread).unwrap_or(0);
            found.extend((priority != 0).then_some((thread, Attribute::IoPriority(priority))));
            // Most nodes have had nothing to fit, and then no number is needed.
            let number = if state.fitted.is_empty() { Some(thread) } else { innermost_pid(thread) };
            let binding = number.and_then(|number| self.binding(state, thread, number).ok()?);
            found.extend(binding.map(|cpus| (thread, Attribute::Cpus(Some(cpus)))));
            let slack = fs::read_to_string(format!("/proc/{thread}/timerslack_ns")).ok().and_then(|text| text.trim().parse().ok());
            // That of real-time threads is 0.
            let slack = slack.filter(|slack_ns| ![0, TIMER_SLACK_NS].contains(slack_ns));
            found.extend(slack.map(|slack_ns| (thread, Attribute::TimerSlack(slack_ns))));
        }
        Ok(found)
    }

    /// The first step for restored `processes`: takes their terms, and sets or removes their [`breakpoints`].
    ///
    /// # Errors
    /// They must not run, even at home.
    pub fn restore_code(&self, processes: &[i32], dir: &Path) -> io::Result<()> {
        self.set_terms(Terms::load(dir)?);
        breakpoints::restore(processes, self.breakpoints()[0], dir)
    }

    /// Gives the restored `processes`, which do not run yet, what came with their images.
    ///
    /// # Errors
    /// The file cannot be read, or a patch fails on another node than home. Without a file nothing is to be done.
    pub fn restore(&self, processes: &[i32], dir: &Path) -> io::Result<Restored> {
        let mut restored = Restored { refused: owners::apply(processes, dir), ..Restored::default() };
        if let Some(why) = restored.refused.first().filter(|_| !self.is_home) {
            return Err(io::Error::other(format!("{why}; `moving.cpu_clocks = false` moves processes without patches")));
        }
        self.lock().unreported = Unreported::restore(processes, dir)?;
        let text = match fs::read_to_string(dir.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(restored),
            text => text?,
        };
        let all = processes.iter().flat_map(|process| threads(*process).unwrap_or_default());
        let here: BTreeMap<i32, i32> = all.filter_map(|thread| Some((innermost_pid(thread)?, thread))).collect();
        let mut state = self.lock();
        for Line { thread: number, attribute } in text.lines().filter_map(|line| serde_json::from_str(line).ok()) {
            let Some(thread) = here.get(&number) else { continue };
            // CRIU has restored it, and the thread may change it as soon as it runs.
            if matches!(attribute, Attribute::Personality(wanted) if hexadecimal(*thread, "personality").is_ok_and(|has| has == wanted)) {
                continue;
            }
            if attribute.is_own() {
                restored.own.entry(*thread).or_default().push(attribute);
            } else if let Err(error) = self.give(&mut state, (*thread, number), &attribute) {
                restored.refused.push(format!("thread {number}: cannot set {attribute:?} on this node: {error}"));
            }
        }
        Ok(restored)
    }

    /// `thread`: on this node, and at home.
    fn give(&self, state: &mut State, (thread, number): (i32, i32), attribute: &Attribute) -> io::Result<()> {
        match attribute {
            Attribute::Cpus(Some(own)) if self.is_home && own.assign(thread).is_ok() => {}
            _ => set(thread, attribute, &self.free)?,
        }
        if let Attribute::Cpus(wanted) = attribute {
            state.fitted.remove(&number);
            let here = Cpus::of(thread)?;
            if let Some(wanted) = wanted.clone().filter(|wanted| *wanted != here && state.fitted.len() < MAX_FITTED) {
                state.fitted.insert(number, Fitted { here, wanted });
            }
        }
        Ok(())
    }

    /// What others may change, of a process that home knows by `number`.
    ///
    /// # Errors
    /// It has ended.
    pub fn settings(&self, process: i32, number: i32) -> io::Result<Vec<Attribute>> {
        self.settings_of(&self.lock(), process, number)
    }

    fn settings_of(&self, state: &State, process: i32, number: i32) -> io::Result<Vec<Attribute>> {
        let mut found = settings(process, &self.free)?;
        for attribute in &mut found {
            if let Attribute::Cpus(cpus) = attribute {
                *cpus = self.binding(state, process, number)?;
            }
        }
        Ok(found)
    }

    /// CPUs to which a thread is bound: those that it brought along, if it still has what it got for them here. That may be all that this node has.
    fn binding(&self, state: &State, thread: i32, number: i32) -> io::Result<Option<Cpus>> {
        let here = Cpus::of(thread)?;
        if let Some(fitted) = state.fitted.get(&number).filter(|fitted| fitted.here == here) {
            return Ok(Some(fitted.wanted.clone()));
        }
        if here.covers(&self.free) {
            return Ok(None);
        }
        // A new thread has the binding of the one that started it.
        let of_other = state.fitted.values().find(|fitted| fitted.here == here).map(|fitted| fitted.wanted.clone());
        Ok(Some(of_other.unwrap_or(here)))
    }

    /// Applies changes that were made to the stub of a process. The stub has one thread, and so whoever binds or renices it means the process: threads
    /// that had the same value as the first one get the new value, too. False if a copy of the group is being made, which would lack the changes.
    pub fn change(&self, process: i32, number: i32, changes: &[Attribute]) -> bool {
        let mut state = self.lock();
        if state.leaving.is_some() {
            return false;
        }
        for attribute in changes {
            let before = current(process, attribute);
            let others = threads(process).unwrap_or_default().into_iter().filter(|thread| *thread != process);
            let alike: Vec<i32> = others.filter(|thread| before.is_some() && current(*thread, attribute) == before).collect();
            // The kernel may refuse it, as it may at home. Home is told what the process has then.
            let _ = self.give(&mut state, (process, number), attribute);
            for thread in alike {
                let number = innermost_pid(thread).unwrap_or(thread);
                let _ = self.give(&mut state, (thread, number), attribute);
            }
        }
        true
    }
}

/// The value that a thread has of an attribute of threads; `None` if that is one of the process.
fn current(thread: i32, attribute: &Attribute) -> Option<Attribute> {
    match attribute {
        Attribute::Cpus(_) => Cpus::of(thread).ok().map(|cpus| Attribute::Cpus(Some(cpus))),
        Attribute::IoPriority(_) => sys::io_priority(thread).ok().map(Attribute::IoPriority),
        Attribute::Scheduling(_) => crate::attribute::scheduling(thread).ok(),
        _ => None,
    }
}

fn hexadecimal(process: i32, name: &str) -> io::Result<u32> {
    let text = fs::read_to_string(format!("/proc/{process}/{name}"))?;
    u32::from_str_radix(text.trim(), 16).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    fn sleeper() -> (Child, i32) {
        let child = Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        (child, pid)
    }

    fn end(mut child: Child) {
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Two processes stand for one before and after a move: the file is made to name the second.
    #[test]
    fn a_copy_gets_what_the_images_lack() {
        let (dir, free) = (tempfile::tempdir().unwrap(), Cpus::of(0).unwrap());
        let ((original, from), (copy, to)) = (sleeper(), sleeper());
        let group = Group::new(free.clone());
        group.store(&[from], dir.path()).unwrap();
        assert!(!dir.path().join(FILE).exists(), "nothing special, no file");
        let first: Cpus = free.iter().take(1).collect();
        let wanted =
            [Attribute::IoPriority(2 << 13 | 7), Attribute::TimerSlack(777), Attribute::CoredumpFilter(1), Attribute::Cpus(Some(first))];
        wanted.iter().for_each(|attribute| set(from, attribute, &free).unwrap());
        group.store(&[from], dir.path()).unwrap();
        let text = fs::read_to_string(dir.path().join(FILE)).unwrap().replace(&format!("\"thread\":{from}"), &format!("\"thread\":{to}"));
        fs::write(dir.path().join(FILE), format!("{{\"of\":\"a newer version\"}}\n{text}")).unwrap();
        let restored = group.restore(&[to], dir.path()).unwrap();
        assert!(restored.refused.is_empty() && restored.own.is_empty(), "{restored:?}");
        let carried = |pid| group.not_carried(&group.lock(), pid).unwrap().into_iter().map(|(_, attribute)| attribute).collect::<Vec<_>>();
        assert_eq!(carried(to), carried(from));
        assert!(carried(to).len() >= wanted.len() - usize::from(free.iter().count() == 1));
        end(original);
        end(copy);
    }

    #[test]
    fn a_binding_that_cannot_be_had_here_travels_on() {
        let (child, pid) = sleeper();
        let free: Cpus = Cpus::of(0).unwrap();
        if free.iter().count() < 2 {
            return end(child);
        }
        let group = Group::new(free.clone());
        let elsewhere = Attribute::Cpus(Some([900].into_iter().collect()));
        assert!(group.change(pid, pid, std::slice::from_ref(&elsewhere)));
        assert_eq!(Cpus::of(pid).unwrap().iter().count(), 1, "as many as it had there");
        assert_eq!(group.settings(pid, pid).unwrap()[0], elsewhere);
        assert_eq!(group.split().settings(pid, pid).unwrap()[0], elsewhere);
        // On a node with a single CPU.
        let small = Group::new(free.iter().take(1).collect());
        assert!(small.change(pid, pid, std::slice::from_ref(&elsewhere)));
        assert_eq!(small.settings(pid, pid).unwrap()[0], elsewhere, "it is still bound, although it has all that there is");
        assert!(group.change(pid, pid, std::slice::from_ref(&elsewhere)));
        // Somebody binds it anew here.
        let second: Cpus = free.iter().filter(|cpu| !Cpus::of(pid).unwrap().has(*cpu)).take(1).collect();
        second.assign(pid).unwrap();
        assert_eq!(group.settings(pid, pid).unwrap()[0], Attribute::Cpus(Some(second)));
        end(child);
    }

    #[test]
    fn a_change_during_a_copy_is_not_confirmed() {
        let (child, pid) = sleeper();
        let group = Group::new(Cpus::of(0).unwrap());
        let change = [Attribute::IoPriority(2 << 13 | 1)];
        group.leave(&[pid]);
        assert!(!group.change(pid, pid, &change));
        assert!(!group.left()[&pid].contains(&change[0]), "home finds out that it has changed since");
        group.stay();
        assert!(group.change(pid, pid, &change));
        end(child);
    }

    #[test]
    fn a_program_that_starts_after_the_examination_is_patched_too() {
        use std::io::{Read, Write};
        use std::process::{Command, Stdio};
        let mut child =
            Command::new("sh").args(["-c", "echo; read line; exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (pid, mut input, mut output) = (child.id().cast_signed(), child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let (group, dir) = (Group::at_home(Cpus::of(pid).unwrap()).with_cpu_clocks(true), tempfile::tempdir().unwrap());
        output.read_exact(&mut [0]).unwrap();
        group.examine(&[pid]);
        input.write_all(b"\n\n").and_then(|()| output.read_exact(&mut [0])).unwrap();
        group.store(&[pid], dir.path()).unwrap();
        assert_eq!(crate::cpu_time::restore(&[pid], dir.path()), Vec::<String>::new());
        drop(input);
        assert!(child.wait().unwrap().success());
    }
}
