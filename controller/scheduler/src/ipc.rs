//! The cost of communication with home and with other nodes, in the policy's unit: extra time per unit of work.
//!
//! The probe reports how many messages a process exchanges over channels that end at home, and which connections it has. A process that both sends and receives
//! may wait for each reply, so each pair of a sent and a received message costs one round trip, as measured between the two nodes. One-way messages cost only a
//! little processing, and data costs its transfer time. The sum, divided by the work that the process does in the same time, is the policy's `kappa`.
//!
//! Pipes, terminals and Unix sockets of guests end at home, so `kappa` draws processes that communicate over them together at home. Connections make the nodes
//! at their other ends *partners*, which may include this node. An address only identifies the home of the other end; a connection with both ends on this node
//! is recognised because the probe sees it twice.
//!
//! Measurement windows are short and give only estimates, so values are smoothed, and those below 1 % count as zero.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use mosix_policy::{NodeId, Partner};
use mosix_probe::{Channel, Ipc, ProcessSample, Sample, Traffic};

/// Weight of the newest window.
const SMOOTHING: f64 = 0.5;
/// Costs below this are noise.
const MIN_COST: f64 = 0.01;
/// Upper bound for costs; higher values change no decision.
const MAX_COST: f64 = 100.0;
/// Below this much work per second, a cost per unit of work is meaningless.
const MIN_WORK_PER_S: f64 = 1e-4;
/// CPU time during which a process counts as starting. A new program opens and maps files for some milliseconds, which says nothing about its later behaviour.
/// On a busy node this can fill the only window for seconds.
const STARTING_NS: u64 = 50_000_000;
/// Maximum number of partners passed to the policy.
const MAX_PARTNERS: usize = 4;
/// Processing time of a message in agents and daemons, excluding waits.
const MESSAGE_S: f64 = 5e-6;
/// Channels whose other end stays at home.
const HOME_CHANNELS: [Channel; 3] = [Channel::Pipe, Channel::Unix, Channel::Queue];

/// Communication costs of all processes of this node.
#[derive(Debug, Default)]
pub(crate) struct IpcRates {
    by_pid: BTreeMap<u32, IpcCost>,
    /// Start times of all measured processes by pid, including those without a cost.
    known: HashMap<u32, u64>,
    /// At least one window has completed.
    has_windows: bool,
}

#[derive(Debug, Default)]
struct IpcCost {
    start_time_ns: u64,
    kappa: f64,
    partners: BTreeMap<NodeId, f64>,
}

/// Unit costs of traffic on this node.
pub(crate) struct UnitCosts<'a> {
    /// Round-trip time to a node, in seconds.
    pub(crate) trip_s: &'a dyn Fn(NodeId) -> f64,
    /// Seconds to send one byte.
    pub(crate) byte_s: f64,
    /// Work per CPU second on this node.
    pub(crate) speed: f64,
    /// Work per second of one CPU after quotas.
    pub(crate) effective_speed: f64,
}

impl IpcRates {
    /// Updates the costs from a sample; does nothing unless a window has closed. `own` is this node, `member` maps an address to its node, and `home` maps a
    /// process to its home.
    pub(crate) fn learn<'a>(
        &mut self,
        sample: &'a Sample,
        costs: &UnitCosts<'_>,
        own: NodeId,
        member: impl Fn(IpAddr) -> Option<NodeId>,
        home: impl Fn(&'a ProcessSample) -> NodeId,
    ) {
        if sample.watched_s <= 0.0 {
            return;
        }
        self.has_windows = true;
        self.known.clear();
        let mut network_traffic = network_traffic(sample, own, member);
        let mut old = std::mem::take(&mut self.by_pid);
        for process in &sample.processes {
            let past = old.remove(&process.pid).filter(|cost| cost.start_time_ns == process.start_time_ns);
            let network = network_traffic.remove(&process.pid).unwrap_or_default();
            if process.cpu_ns < STARTING_NS {
                continue;
            }
            self.known.insert(process.pid, process.start_time_ns);
            let newest = IpcCost::new(process, &network, sample.watched_s, costs, home(process));
            let cost = match past {
                Some(past) => past.smoothed(newest),
                None => newest,
            };
            if !cost.is_negligible() {
                self.by_pid.insert(process.pid, cost);
            }
        }
    }

    /// Forgets the calls to home of processes whose pipes and Unix sockets lead to each other, and which never part. The probe cannot tell
    /// where a message goes. Real calls to home show in the group's progress ([`super::results`]).
    pub(crate) fn keep_together(&mut self, is_member: impl Fn(u32) -> bool) {
        self.by_pid.iter_mut().filter(|(pid, _)| is_member(**pid)).for_each(|(_, cost)| cost.kappa = 0.0);
    }

    /// Whether a process has been measured. Always true until the first window completes.
    pub(crate) fn is_known(&self, pid: u32) -> bool {
        !self.has_windows || self.known.contains_key(&pid)
    }

    /// Whether a process is past its start-up and has not been measured yet.
    pub(crate) fn needs_measurement(&self, process: &ProcessSample) -> bool {
        self.has_windows && process.cpu_ns >= STARTING_NS && self.known.get(&process.pid) != Some(&process.start_time_ns)
    }

    /// Extra time per unit of work away from home.
    pub(crate) fn kappa(&self, pid: u32) -> f64 {
        self.by_pid.get(&pid).map_or(0.0, |cost| floor(cost.kappa))
    }

    /// The nodes with which a process communicates most.
    pub(crate) fn partners(&self, pid: u32) -> Vec<Partner> {
        let Some(cost) = self.by_pid.get(&pid) else { return Vec::new() };
        let all = cost.partners.iter().map(|(node, apart)| Partner { node: *node, apart: floor(*apart) });
        let mut partners: Vec<Partner> = all.filter(|partner| partner.apart > 0.0).collect();
        partners.sort_by(|a, b| b.apart.total_cmp(&a.apart));
        partners.truncate(MAX_PARTNERS);
        partners
    }
}

/// Message and byte counts.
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

/// Network traffic of a process in the last window.
#[derive(Default)]
struct NetworkTraffic {
    by_node: BTreeMap<NodeId, Volume>,
    /// Traffic to loopback addresses, which lead to home even for a guest.
    home: Volume,
}

fn network_traffic(sample: &Sample, own: NodeId, member: impl Fn(IpAddr) -> Option<NodeId>) -> BTreeMap<u32, NetworkTraffic> {
    let ends: BTreeSet<(SocketAddr, SocketAddr)> = sample.flows.iter().map(|flow| (flow.local, flow.remote)).collect();
    let mut found: BTreeMap<u32, NetworkTraffic> = BTreeMap::new();
    for flow in &sample.flows {
        let is_here = ends.contains(&(flow.remote, flow.local));
        let node = if is_here { Some(own) } else { member(flow.remote.ip()) };
        let network = found.entry(flow.pid).or_default();
        let volume = match node {
            Some(node) => network.by_node.entry(node).or_default(),
            None if flow.remote.ip().is_loopback() => &mut network.home,
            None => continue,
        };
        volume.add(&flow.traffic);
    }
    found
}

impl IpcCost {
    fn new(process: &ProcessSample, network: &NetworkTraffic, watched_s: f64, costs: &UnitCosts<'_>, home: NodeId) -> Self {
        let mut cost = Self { start_time_ns: process.start_time_ns, ..Self::default() };
        let work_per_s = process.cpu_rate * costs.speed;
        if work_per_s < MIN_WORK_PER_S {
            return cost;
        }
        // The policy multiplies by the time per unit of work on this node. Network time does not depend on that, so it is divided out here.
        let per_work = |seconds: f64| (seconds / watched_s / work_per_s * costs.effective_speed).clamp(0.0, MAX_COST);
        let cost_s = |volume: &Volume, node| volume.cost_s((costs.trip_s)(node), costs.byte_s);
        let local = process.ipc.as_ref().map_or(Volume::default(), |ipc| home_traffic(ipc));
        cost.kappa = per_work(cost_s(&local, home) + cost_s(&network.home, home));
        cost.partners = network.by_node.iter().map(|(node, volume)| (*node, per_work(cost_s(volume, *node)))).collect();
        cost
    }

    fn smoothed(mut self, newest: Self) -> Self {
        let blend = |old: f64, new: f64| old + SMOOTHING * (new - old);
        self.kappa = blend(self.kappa, newest.kappa);
        for (node, apart) in &mut self.partners {
            *apart = blend(*apart, newest.partners.get(node).copied().unwrap_or(0.0));
        }
        for (node, apart) in newest.partners {
            self.partners.entry(node).or_insert(SMOOTHING * apart);
        }
        self.partners.retain(|_, apart| *apart >= MIN_COST / 10.0);
        self
    }

    fn is_negligible(&self) -> bool {
        self.kappa < MIN_COST / 10.0 && self.partners.is_empty()
    }
}

/// Traffic over channels to home in the last window. Files do not count, because a guest opens them locally; the cost of the few that home serves shows in its
/// progress rate ([`super::results`]).
fn home_traffic(ipc: &Ipc) -> Volume {
    let mut volume = Volume::default();
    HOME_CHANNELS.iter().for_each(|channel| volume.add(&ipc.growth.channels[*channel as usize]));
    volume
}

fn floor(value: f64) -> f64 {
    if value < MIN_COST { 0.0 } else { value }
}

#[cfg(test)]
mod tests {
    use mosix_probe::{Flow, IpcTotals};

    use super::*;

    /// 0.1 ms to all nodes but one.
    const TRIP: fn(NodeId) -> f64 = |node| if node == NodeId(9) { 1e-2 } else { 1e-4 };
    const COSTS: UnitCosts<'static> = UnitCosts { trip_s: &TRIP, byte_s: 1e-8, speed: 1.0, effective_speed: 1.0 };

    /// A process that gets one reply per request.
    fn calls(pid: u32, cpu_rate: f64, requests: u64) -> ProcessSample {
        let mut growth = IpcTotals::default();
        let channel = &mut growth.channels[Channel::Pipe as usize];
        (channel.sent.messages, channel.received.messages) = (requests, requests);
        let ipc = Some(Box::new(Ipc { growth, ..Ipc::default() }));
        ProcessSample { pid, cpu_rate, ipc, cpu_ns: 2 * STARTING_NS, ..ProcessSample::default() }
    }

    fn watched(processes: Vec<ProcessSample>) -> Sample {
        Sample { watched_s: 0.1, processes, ..Sample::default() }
    }

    fn learned_at(samples: &[Sample], costs: &UnitCosts<'_>, home: NodeId) -> IpcRates {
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
    fn messages_within_a_group_are_no_calls_to_home() {
        let mut ipc = learned(&[watched(vec![calls(1, 0.5, 500), calls(2, 0.5, 500)])]);
        ipc.keep_together(|pid| pid == 1);
        assert_eq!((ipc.kappa(1), near(ipc.kappa(2), 1.0)), (0.0, true));
    }

    #[test]
    fn kappa_is_the_time_of_calls_for_a_unit_of_work() {
        // 500 calls in 0.1 s, 0.1 ms each: half a second for each second, in which half a second of work is done.
        let ipc = learned(&[watched(vec![calls(1, 0.5, 500), calls(2, 0.5, 5)])]);
        assert!(near(ipc.kappa(1), 1.0), "{}", ipc.kappa(1));
        // 1 per cent counts, less does not; unknown processes have none.
        assert_eq!((ipc.kappa(2) >= MIN_COST, ipc.kappa(3)), (true, 0.0));
        assert_eq!(learned(&[watched(vec![calls(2, 0.5, 4)])]).kappa(2), 0.0);
    }

    #[test]
    fn round_trip_time_depends_on_the_home() {
        let busy = [watched(vec![calls(1, 0.5, 100)])];
        assert!(near(learned(&busy).kappa(1), 0.2) && near(learned_at(&busy, &COSTS, NodeId(9)).kappa(1), 20.0));
    }

    #[test]
    fn one_way_messages_cost_no_round_trips() {
        let mut sender = calls(1, 0.5, 500);
        sender.ipc.as_mut().unwrap().growth.channels[Channel::Pipe as usize].received.messages = 0;
        let kappa = learned(&[watched(vec![sender])]).kappa(1);
        assert!((MIN_COST..0.1).contains(&kappa), "{kappa}");
    }

    #[test]
    fn a_quota_does_not_slow_the_network_down() {
        let costs = UnitCosts { effective_speed: 0.05, ..COSTS };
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
    fn unmeasured_processes_are_unknown() {
        let young = ProcessSample { cpu_ns: 1, ..calls(2, 0.5, 0) };
        assert!(IpcRates::default().is_known(1) && !IpcRates::default().needs_measurement(&calls(1, 0.5, 0)), "nobody is watched");
        let ipc = learned(&[watched(vec![calls(1, 0.5, 0), young.clone()])]);
        assert!(ipc.is_known(1) && !ipc.is_known(2) && !ipc.is_known(3));
        assert_eq!([calls(1, 0.5, 0), young, calls(3, 0.5, 0)].map(|process| ipc.needs_measurement(&process)), [false, false, true]);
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
    fn local_partners_count_as_here_and_loopback_as_home() {
        let flows =
            vec![flow(1, "10.0.0.1:5", "10.0.0.2:7"), flow(2, "10.0.0.2:7", "10.0.0.1:5"), flow(3, "127.0.0.1:5", "127.0.0.1:6379")];
        let ipc = learned(&[Sample { flows, ..watched(vec![calls(1, 0.5, 0), calls(2, 0.5, 0), calls(3, 0.5, 0)]) }]);
        assert_eq!((partners(&ipc, 1), partners(&ipc, 2), partners(&ipc, 3)), (vec![1], vec![1], vec![]));
        assert!(near(ipc.kappa(3), 0.25) && ipc.kappa(1) == 0.0);
    }
}
