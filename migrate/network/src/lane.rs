//! Fast lanes, beside tunnels and direct ways: the kernel carries frames by itself to the device at the other end, as VXLAN, past both daemons and without TLS.
//!
//! A lane is an addition to a stream: programs on the stream's TAP device take frames out of the daemon's way, and put them back behind it at the other end ([`Lane`]). Only those of
//! connections that the relay has seen and listed ([`Lane::board`]), and only while they go on: what begins and ends connections, what does not fit and what must wait for a
//! moving guest passes the daemons, who decide by it. So a lane may begin and end at any time.
//!
//! WireGuard in the place of VXLAN would encrypt, too, but needs keys and a second kind of peer for what TLS does already.

use std::collections::HashMap;
use std::fs::File;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use antidote::{Mutex, MutexGuard};
use aya::Ebpf;
use aya::maps::{self, MapData};
use aya::programs::TcAttachType;
use aya::programs::tc::SchedClassifierLink;
use mosix_ebpf::steering::{self, ALIGHT, Address, BOARD, LANES, MAX_RIDES, RIDES, Socket};

use crate::frame::{Seen, TCP, UDP};
use crate::sys::Entry;
use crate::vxlan::Vxlan;
use crate::{NetworkError, programs, table};

/// From time to time all frames of a guest pass its holder's relay again, which may know a more direct way by now.
const RENEWAL: Duration = Duration::from_secs(5);

/// What a TAP device has of lanes. Clones are the same.
#[derive(Clone, Default)]
pub(crate) struct Lanes(Arc<Parts>);

#[derive(Default)]
struct Parts {
    /// The kernel may take long over these, and others wait for the tables. Both are there once there has been a lane.
    programs: Mutex<Option<Programs>>,
    tables: Mutex<Option<Tables>>,
}

struct Programs {
    ebpf: Ebpf,
    _board: SchedClassifierLink,
}

struct Tables {
    rides: maps::HashMap<MapData, Entry<Socket>, u32>,
    lanes: maps::HashMap<MapData, u32, Entry<steering::Lane>>,
    /// Since when connections are known that do not take a lane at once.
    known: HashMap<Socket, Instant>,
    renewed: Instant,
}

/// What is particular to lanes of one tunnel.
#[derive(Clone, Default)]
pub(crate) struct Site {
    /// The namespace in which its device is, if that is not the daemon's.
    pub(crate) namespace: Option<Arc<File>>,
    /// Where packets go on, if not out of that device.
    pub(crate) next: Option<u32>,
    /// See [`steering::Lane`].
    pub(crate) from: Address,
    pub(crate) ethernet: [u8; 12],
}

/// One end of a lane.
pub(crate) struct Lane {
    lanes: Lanes,
    index: u32,
    is_over: AtomicBool,
    /// None while it is dropped.
    device: Option<(SchedClassifierLink, Vxlan)>,
}

impl Lanes {
    /// Makes one end, beside the device with this name and number. The thread may be in another namespace afterwards.
    pub(crate) fn lay(&self, (tap, beside): &(String, u32), site: Site, vni: u32, to: IpAddr) -> Result<Lane, NetworkError> {
        let device = Vxlan::make(vni, to, *beside, site.namespace)?;
        let alight = self.attach(tap, &device)?;
        let record = steering::Lane {
            next: site.next.unwrap_or(*beside),
            mtu_bytes: device.mtu_bytes(),
            takes: 1,
            from: site.from,
            ethernet: site.ethernet,
            ..steering::Lane::default()
        };
        let mut tables = self.tables();
        let inserted = tables.as_mut().map(|tables| tables.lanes.insert(device.index(), Entry(record), 0));
        inserted.transpose().map_err(NetworkError::bpf("filling their tables"))?;
        drop(tables);
        Ok(Lane { lanes: self.clone(), index: device.index(), is_over: AtomicBool::new(false), device: Some((alight, device)) })
    }

    fn attach(&self, tap: &str, device: &Vxlan) -> Result<SchedClassifierLink, NetworkError> {
        let mut programs = self.0.programs.lock();
        if let Some(programs) = &mut *programs {
            return programs::attach(&mut programs.ebpf, ALIGHT, device.name(), TcAttachType::Ingress);
        }
        let mut ebpf = programs::load(programs::LANE, &[BOARD, ALIGHT])?;
        let tables = Tables {
            rides: table::take(&mut ebpf, RIDES)?,
            lanes: table::take(&mut ebpf, LANES)?,
            known: HashMap::new(),
            renewed: Instant::now(),
        };
        *self.tables() = Some(tables);
        let alight = programs::attach(&mut ebpf, ALIGHT, device.name(), TcAttachType::Ingress)?;
        let board = programs::attach(&mut ebpf, BOARD, tap, TcAttachType::Egress)?;
        *programs = Some(Programs { ebpf, _board: board });
        Ok(alight)
    }

    /// Where there may be a better way for connections than the one they have, this has them looked at now and then.
    pub(crate) fn renew(&self) {
        if let Some(tables) = self.tables().as_mut().filter(|tables| tables.renewed.elapsed() >= RENEWAL) {
            tables.forget();
        }
    }

    fn tables(&self) -> MutexGuard<'_, Option<Tables>> {
        self.0.tables.lock()
    }
}

impl Tables {
    /// All packets pass the relay, until it lists their connections again.
    fn forget(&mut self) {
        let all: Vec<_> = self.rides.keys().flatten().collect();
        all.iter().for_each(|socket| drop(self.rides.remove(socket)));
        self.known.clear();
        self.renewed = Instant::now();
    }
}

impl Lane {
    /// The relay has seen a frame on its way into the stream: those that follow in its connection may take the lane, if it has been known for so long.
    pub(crate) fn board(&self, frame: &[u8], patience: Duration) {
        let Some(seen) = Seen::of(frame).filter(|seen| matches!(seen.socket.protocol, TCP | UDP)) else { return };
        if seen.begins() || seen.ends() || seen.socket.local_port == 0 {
            return;
        }
        let mut tables = self.lanes.tables();
        let Some(tables) = &mut *tables else { return };
        if tables.known.len() >= MAX_RIDES as usize {
            tables.forget();
        }
        if !patience.is_zero() && tables.known.entry(seen.socket).or_insert_with(Instant::now).elapsed() < patience {
            return;
        }
        if tables.rides.insert(Entry(seen.socket), self.index, 0).is_err() {
            // It is full, mostly of what has ended.
            tables.forget();
        }
    }

    /// Whether frames leave by it, unless that is over.
    pub(crate) fn set_sending(&self, sends: bool) {
        if !self.is_over.load(Ordering::Relaxed) {
            self.change(|lane| lane.sends = sends.into());
        }
    }

    /// From now on none do.
    pub(crate) fn send_no_more(&self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.change(|lane| lane.sends = 0);
    }

    /// What still comes is lost, as on any wire.
    pub(crate) fn take_no_more(&self) {
        self.change(|lane| lane.takes = 0);
    }

    /// Has the other end hear something.
    pub(crate) fn probe(&self) {
        self.device.iter().for_each(|(_, device)| device.probe());
    }

    /// Counts of packets that have left and come. They may begin anew.
    pub(crate) fn counts(&self) -> (u32, u32) {
        let tables = self.lanes.tables();
        let record = tables.as_ref().and_then(|tables| tables.lanes.get(&self.index, 0).ok());
        record.map_or((0, 0), |Entry(lane)| (lane.sent, lane.taken))
    }

    fn change(&self, change: impl FnOnce(&mut steering::Lane)) {
        let mut tables = self.lanes.tables();
        let Some(tables) = &mut *tables else { return };
        if let Ok(Entry(mut lane)) = tables.lanes.get(&self.index, 0) {
            change(&mut lane);
            if let Err(error) = tables.lanes.insert(self.index, Entry(lane), 0) {
                tracing::warn!("cannot switch VXLAN offload: {error}");
            }
        }
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        // At once: whoever had it may be nobody now.
        if let Some(tables) = &mut *self.lanes.tables() {
            let _gone = tables.lanes.remove(&self.index);
        }
        // The kernel takes its time for the rest. Without a thread the device goes with the tunnel's.
        let device = self.device.take();
        let _gone_later = thread::Builder::new().name("network".to_owned()).spawn(move || drop(device));
    }
}
