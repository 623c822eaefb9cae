//! What ties processes to their home and to other nodes, as the policy wants it: extra time per unit of work.
//!
//! The probe tells how many messages a process exchanges over channels whose other ends are at home, and which connections it has.
//! Who sends and receives may wait for each answer: as many times as it does both it pays for the way there and back, as measured between the two nodes. What goes in one direction only
//! waits for nobody, and costs a little work; data costs what the link needs for it. Divided by the work that the process does in the
//! same time this is the policy's `kappa`. Pipes, terminals and Unix sockets of guests end at home, so processes that
//! talk over them are brought together by it: at home. Connections make the nodes at their other ends *partners*, this one, too. An address tells only where
//! the home of the other end is. If both ends are here the probe sees the connection twice, and that is how it is known.
//!
//! Windows are short and tell estimates: values are smoothed, and what is below a per cent counts as nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use mosix_policy::{NodeId, Partner};
use mosix_probe::{Channel, Ipc, ProcessSample, Sample, Traffic};

/// Weight of the newest window.
const NEWEST: f64 = 0.5;
/// IpcRates below this are noise.
const LEAST: f64 = 0.01;
/// More than this makes no difference to any decision.
const MOST: f64 = 100.0;
/// A process that does less work in a second has no rate worth the name.
const LEAST_WORK: f64 = 1e-4;
/// A program that starts opens and maps files for some milliseconds, and says nothing by that of what it does later. On a busy node this can fill the
/// only window for seconds.
const STARTING_NS: u64 = 50_000_000;
/// Partners that are told to the policy.
const MAX_PARTNERS: usize = 4;
/// Seconds for a message on its way through agents and daemons, beside what it waits.
const MESSAGE_S: f64 = 5e-6;
/// Channels whose other end stays at home.
const HOME_CHANNELS: [Channel; 3] = [Channel::Pipe, Channel::Unix, Channel::Queue];

/// The ties of all processes of this node.
#[derive(Debug, Default)]
pub(crate) struct IpcRates {
    by_pid: BTreeMap<u32, Tie>,
    /// Start times of those that have been watched, tied or not.
    known: HashMap<u32, u64>,
    /// There have been windows.
    works: bool,
}

#[derive(Debug, Default)]
struct Tie {
    start_time_ns: u64,
    kappa: f64,
    partners: BTreeMap<NodeId, f64>,
}

/// What a unit of traffic costs here.
pub(crate) struct Costs<'a> {
    /// Seconds for a message to a node and its answer.
    pub(crate) trip_s: &'a dyn Fn(NodeId) -> f64,
    /// Seconds for a byte over a link.
    pub(crate) byte_s: f64,
    /// Work that a CPU of this node does in a second while it runs ...
    pub(crate) speed: f64,
    /// ... and with what a quota leaves of it.
    pub(crate) effective_speed: f64,
}

impl IpcRates {
    /// Takes in a sample; does nothing unless a window was closed. `own` is this node; `member` tells the node with an address, `home` that of a process.
    pub(crate) fn learn<'a>(
        &mut self,
        sample: &'a Sample,
        costs: &Costs<'_>,
        own: NodeId,
        member: impl Fn(IpAddr) -> Option<NodeId>,
        home: impl Fn(&'a ProcessSample) -> NodeId,
    ) {
        if sample.watched_s <= 0.0 {
            return;
        }
        self.works = true;
        self.known.clear();
        let mut talks = talks(sample, own, member);
        let mut old = std::mem::take(&mut self.by_pid);
        for process in &sample.processes {
            let past = old.remove(&process.pid).filter(|tie| tie.start_time_ns == process.start_time_ns);
            let talk = talks.remove(&process.pid).unwrap_or_default();
            if process.cpu_ns < STARTING_NS {
                continue;
            }
            self.known.insert(process.pid, process.start_time_ns);
            let newest = Tie::new(process, &talk, sample.watched_s, costs, home(process));
            let tie = match past {
                Some(past) => past.smoothed(newest),
                None => newest,
            };
            if !tie.is_nothing() {
                self.by_pid.insert(process.pid, tie);
            }
        }
    }

    /// Whether it has been watched, or nobody ever is.
    pub(crate) fn is_known(&self, pid: u32) -> bool {
        !self.works || self.known.contains_key(&pid)
    }

    /// Whether a window would tell something new of this process.
    pub(crate) fn is_curious(&self, process: &ProcessSample) -> bool {
        self.works && process.cpu_ns >= STARTING_NS && self.known.get(&process.pid) != Some(&process.start_time_ns)
    }

    /// Extra time per unit of work away from home.
    pub(crate) fn kappa(&self, pid: u32) -> f64 {
        self.by_pid.get(&pid).map_or(0.0, |tie| floor(tie.kappa))
    }

    /// The nodes that it talks to most.
    pub(crate) fn partners(&self, pid: u32) -> Vec<Partner> {
        let Some(tie) = self.by_pid.get(&pid) else { return Vec::new() };
        let all = tie.partners.iter().map(|(node, apart)| Partner { node: *node, apart: floor(*apart) });
        let mut partners: Vec<Partner> = all.filter(|partner| partner.apart > 0.0).collect();
        partners.sort_by(|a, b| b.apart.total_cmp(&a.apart));
        partners.truncate(MAX_PARTNERS);
        partners
    }
}

/// What was said.
#[derive(Debug, Clone, Copy, Default)]
struct Volume {
    sent: u64,
    received: u64,
    bytes: u64,
}

impl Volume {
    fn add(&mut self, traffic: &Traffic) {
        self.sent += traffic.sent.messages;
        self.received += traffic.received.messages;
        self.bytes += traffic.sent.bytes + traffic.received.bytes;
    }

    fn cost_s(&self, trip_s: f64, byte_s: f64) -> f64 {
        self.sent.min(self.received) as f64 * trip_s + (self.sent + self.received) as f64 * MESSAGE_S + self.bytes as f64 * byte_s
    }
}

/// What a process says over the network, in the last watched time.
#[derive(Default)]
struct Talk {
    by_node: BTreeMap<NodeId, Volume>,
    /// By a loopback address, which is home's for a guest, too.
    home: Volume,
}

fn talks(sample: &Sample, own: NodeId, member: impl Fn(IpAddr) -> Option<NodeId>) -> BTreeMap<u32, Talk> {
    let ends: BTreeSet<(SocketAddr, SocketAddr)> = sample.flows.iter().map(|flow| (flow.local, flow.remote)).collect();
    let mut found: BTreeMap<u32, Talk> = BTreeMap::new();
    for flow in &sample.flows {
        let is_here = ends.contains(&(flow.remote, flow.local));
        let node = if is_here { Some(own) } else { member(flow.remote.ip()) };
        let talk = found.entry(flow.pid).or_default();
        let volume = match node {
            Some(node) => talk.by_node.entry(node).or_default(),
            None if flow.remote.ip().is_loopback() => &mut talk.home,
            None => continue,
        };
        volume.add(&flow.traffic);
    }
    found
}

impl Tie {
    fn new(process: &ProcessSample, talk: &Talk, watched_s: f64, costs: &Costs<'_>, home: NodeId) -> Self {
        let mut tie = Self { start_time_ns: process.start_time_ns, ..Self::default() };
        let work_per_s = process.cpu_rate * costs.speed;
        if work_per_s < LEAST_WORK {
            return tie;
        }
        // The policy multiplies by the time that a unit of work needs here, which the network does not depend on.
        let per_work = |seconds: f64| (seconds / watched_s / work_per_s * costs.effective_speed).clamp(0.0, MOST);
        let cost_s = |volume: &Volume, node| volume.cost_s((costs.trip_s)(node), costs.byte_s);
        let local = process.ipc.as_ref().map_or(Volume::default(), |ipc| home_traffic(ipc));
        tie.kappa = per_work(cost_s(&local, home) + cost_s(&talk.home, home));
        tie.partners = talk.by_node.iter().map(|(node, volume)| (*node, per_work(cost_s(volume, *node)))).collect();
        tie
    }

    fn smoothed(mut self, newest: Self) -> Self {
        let blend = |old: f64, new: f64| old + NEWEST * (new - old);
        self.kappa = blend(self.kappa, newest.kappa);
        for (node, apart) in &mut self.partners {
            *apart = blend(*apart, newest.partners.get(node).copied().unwrap_or(0.0));
        }
        for (node, apart) in newest.partners {
            self.partners.entry(node).or_insert(NEWEST * apart);
        }
        self.partners.retain(|_, apart| *apart >= LEAST / 10.0);
        self
    }

    fn is_nothing(&self) -> bool {
        self.kappa < LEAST / 10.0 && self.partners.is_empty()
    }
}

/// What was said to and by home in the last watched time. Files do not count: a guest opens them where it is. What the few others cost its pace tells
/// ([`super::results`]).
fn home_traffic(ipc: &Ipc) -> Volume {
    let mut volume = Volume::default();
    HOME_CHANNELS.iter().for_each(|channel| volume.add(&ipc.growth.channels[*channel as usize]));
    volume
}

fn floor(value: f64) -> f64 {
    if value < LEAST { 0.0 } else { value }
}

#[cfg(test)]
mod tests {
    use mosix_probe::{Flow, IpcTotals};

    use super::*;

    /// 0.1 ms to all nodes but one.
    const TRIP: fn(NodeId) -> f64 = |node| if node == NodeId(9) { 1e-2 } else { 1e-4 };
    const COSTS: Costs<'static> = Costs { trip_s: &TRIP, byte_s: 1e-8, speed: 1.0, effective_speed: 1.0 };

    /// Questions that are answered.
    fn calls(pid: u32, cpu_rate: f64, questions: u64) -> ProcessSample {
        let mut growth = IpcTotals::default();
        let channel = &mut growth.channels[Channel::Pipe as usize];
        (channel.sent.messages, channel.received.messages) = (questions, questions);
        let ipc = Some(Box::new(Ipc { growth, ..Ipc::default() }));
        ProcessSample { pid, cpu_rate, ipc, cpu_ns: 2 * STARTING_NS, ..ProcessSample::default() }
    }

    fn watched(processes: Vec<ProcessSample>) -> Sample {
        Sample { watched_s: 0.1, processes, ..Sample::default() }
    }

    fn learned_at(samples: &[Sample], costs: &Costs<'_>, home: NodeId) -> IpcRates {
        let mut ipc = IpcRates::default();
        let member = |ip: IpAddr| (ip == IpAddr::from([10, 0, 0, 2])).then_some(NodeId(2));
        samples.iter().for_each(|sample| ipc.learn(sample, costs, NodeId(1), member, |_| home));
        ipc
    }

    fn learned(samples: &[Sample]) -> IpcRates {
        learned_at(samples, &COSTS, NodeId(1))
    }

    fn near(found: f64, wanted: f64) -> bool {
        (found - wanted).abs() < 0.12 * wanted
    }

    #[test]
    fn kappa_is_the_time_of_calls_for_a_unit_of_work() {
        // 500 calls in 0.1 s, 0.1 ms each: half a second for each second, in which half a second of work is done.
        let ipc = learned(&[watched(vec![calls(1, 0.5, 500), calls(2, 0.5, 5)])]);
        assert!(near(ipc.kappa(1), 1.0), "{}", ipc.kappa(1));
        // 1 per cent counts, less does not; unknown processes have none.
        assert_eq!((ipc.kappa(2) >= LEAST, ipc.kappa(3)), (true, 0.0));
        assert_eq!(learned(&[watched(vec![calls(2, 0.5, 4)])]).kappa(2), 0.0);
    }

    #[test]
    fn the_way_home_is_that_of_its_home() {
        let busy = [watched(vec![calls(1, 0.5, 100)])];
        assert!(near(learned(&busy).kappa(1), 0.2) && near(learned_at(&busy, &COSTS, NodeId(9)).kappa(1), 20.0));
    }

    #[test]
    fn who_only_tells_does_not_wait() {
        let mut teller = calls(1, 0.5, 500);
        teller.ipc.as_mut().unwrap().growth.channels[Channel::Pipe as usize].received.messages = 0;
        let kappa = learned(&[watched(vec![teller])]).kappa(1);
        assert!((LEAST..0.1).contains(&kappa), "{kappa}");
    }

    #[test]
    fn a_quota_does_not_slow_the_network_down() {
        let costs = Costs { effective_speed: 0.05, ..COSTS };
        let ipc = learned_at(&[watched(vec![calls(1, 0.05, 50)])], &costs, NodeId(1));
        assert!(near(ipc.kappa(1), 0.05), "{}", ipc.kappa(1));
    }

    #[test]
    fn estimates_are_smoothed_and_forgotten() {
        let quiet = watched(vec![calls(1, 0.5, 0)]);
        let unwatched = Sample { processes: quiet.processes.clone(), ..Sample::default() };
        let busy = watched(vec![calls(1, 0.5, 500)]);
        assert!(near(learned(&[busy.clone(), unwatched]).kappa(1), 1.0));
        assert!(near(learned(&[busy.clone(), quiet.clone()]).kappa(1), 0.5));
        assert_eq!(learned(&[busy.clone(), watched(Vec::new())]).kappa(1), 0.0);
        let starting = watched(vec![ProcessSample { cpu_ns: STARTING_NS - 1, ..calls(1, 0.5, 500) }]);
        assert_eq!(learned(&[starting]).kappa(1), 0.0);
        let other = watched(vec![ProcessSample { start_time_ns: 9, ..calls(1, 0.5, 0) }]);
        assert_eq!(learned(&[busy, other]).kappa(1), 0.0);
        let mut samples = vec![quiet; 20];
        samples.insert(0, watched(vec![calls(1, 0.5, 500)]));
        assert!(learned(&samples).by_pid.is_empty());
    }

    #[test]
    fn who_has_not_been_watched_is_not_known() {
        let young = ProcessSample { cpu_ns: 1, ..calls(2, 0.5, 0) };
        assert!(IpcRates::default().is_known(1) && !IpcRates::default().is_curious(&calls(1, 0.5, 0)), "nobody is watched");
        let ipc = learned(&[watched(vec![calls(1, 0.5, 0), young.clone()])]);
        assert!(ipc.is_known(1) && !ipc.is_known(2) && !ipc.is_known(3));
        assert_eq!([calls(1, 0.5, 0), young, calls(3, 0.5, 0)].map(|process| ipc.is_curious(&process)), [false, false, true]);
    }

    /// 125 messages in each direction.
    fn flow(pid: u32, local: &str, remote: &str) -> Flow {
        let volume = mosix_probe::Volume { bytes: 0, messages: 125 };
        let traffic = Traffic { sent: volume, received: volume };
        Flow { pid, channel: Channel::Tcp, local: local.parse().unwrap(), remote: remote.parse().unwrap(), traffic }
    }

    fn partners(ipc: &IpcRates, pid: u32) -> Vec<u32> {
        ipc.partners(pid).iter().map(|partner| partner.node.0).collect()
    }

    #[test]
    fn connections_to_members_make_partners() {
        let flows = vec![flow(1, "10.0.0.1:5", "10.0.0.2:7"), flow(1, "10.0.0.1:5", "10.0.0.3:7")];
        let ipc = learned(&[Sample { flows, ..watched(vec![calls(1, 0.5, 500)]) }]);
        assert_eq!(partners(&ipc, 1), [2]);
        assert!(near(ipc.partners(1)[0].apart, 0.25) && near(ipc.kappa(1), 1.0));
    }

    #[test]
    fn a_partner_that_has_come_here_is_here_and_a_server_by_loopback_is_at_home() {
        let flows =
            vec![flow(1, "10.0.0.1:5", "10.0.0.2:7"), flow(2, "10.0.0.2:7", "10.0.0.1:5"), flow(3, "127.0.0.1:5", "127.0.0.1:6379")];
        let ipc = learned(&[Sample { flows, ..watched(vec![calls(1, 0.5, 0), calls(2, 0.5, 0), calls(3, 0.5, 0)]) }]);
        assert_eq!((partners(&ipc, 1), partners(&ipc, 2), partners(&ipc, 3)), (vec![1], vec![1], vec![]));
        assert!(near(ipc.kappa(3), 0.25) && ipc.kappa(1) == 0.0);
    }
}
