//! Capacity and load of this node, as seen by the policy and by other nodes.

use mosix_policy::{Figures, GuestRoom, Record, Stance};
use mosix_probe::speed::rounded;

use super::{Scheduler, constraints};

/// Lower bound of the correction for steal time and clock throttling.
const MIN_SHARE: f64 = 0.05;

pub(crate) fn missing_for_guests(config: &mosix_config::Config) -> Vec<&'static str> {
    let lacks_fuse = !config.files.home_trees.is_empty() && !mosix_sys::kernel::has_fuse();
    mosix_sys::kernel::missing_for_guests().into_iter().chain(lacks_fuse.then_some("/dev/fuse (modprobe fuse)")).collect()
}

impl Scheduler {
    /// Why this node can exchange no processes at all: what its kernel or its CRIU lacks.
    pub fn below_floor(&self) -> Option<String> {
        self.below_floor.borrow().clone()
    }

    /// Sets that, as the node's shim reports it.
    pub fn set_below_floor(&self, why: Option<String>) {
        self.below_floor.replace(why);
    }

    /// Why this node cannot hold guests, although it is to accept them.
    pub fn kernel_trouble(&self) -> Option<String> {
        (self.node.config.node.accept_guests && !self.missing_for_guests.is_empty()).then(|| {
            format!("this node takes no guests, because they need {}; restart mosixd after a change", self.missing_for_guests.join(" and "))
        })
    }

    /// Work per second that one CPU of this node delivers: its speed times the available CPU share. A measured speed is corrected for quotas, steal time and
    /// for clock throttling since the measurement. All predictions use this instead of the raw speed: under a 5 % quota a process gets a twentieth.
    pub(crate) fn effective_speed(&self) -> f64 {
        let sample = self.measured.sample.borrow();
        let is_known = self.node.config.node.speed.is_some() || sample.cpus == 0;
        let delivered = self.measured.delivery.borrow().share(self.node.config.node.cpu_share, self.node.now_s());
        let left = if is_known { 1.0 } else { delivered.min(1.0 - sample.steal) * sample.clock / self.measured.speed.get().clock };
        // Rounded, because steal time only shows on busy nodes and would make a process hop between equal ones.
        self.measured.speed.get().value * self.node.config.node.cpu_share * rounded(left.max(MIN_SHARE))
    }

    /// CPUs available to processes without an explicit affinity.
    pub(crate) fn free_cpus(&self) -> usize {
        let for_guests = self.node.config.node.guest_cpus.len();
        if for_guests > 0 { for_guests } else { mosix_eligibility::facts::usable_cpus(0) }
    }

    /// CPUs that count in decisions.
    pub(crate) fn cpus(&self) -> u16 {
        self.node.config.node.cpus.unwrap_or_else(|| u16::try_from(self.measured.sample.borrow().cpus.max(1)).unwrap_or(u16::MAX))
    }

    /// The figures on which decisions are based, with the committed load.
    pub(crate) fn figures(&self) -> Figures {
        self.figures_with(0)
    }

    /// The same for a destination: the speed is that with one process more. A process thus finds the speed for which it has come.
    pub(crate) fn offered_figures(&self) -> Figures {
        self.constraints.stance.get().told(self.figures_with(1))
    }

    fn figures_with(&self, more: usize) -> Figures {
        let ledger = self.ledger.borrow();
        Figures {
            node: self.node.id(),
            speed: self.effective_speed() * rounded(self.topology.share(usize::from(ledger.committed()) + more)),
            cpus: self.cpus(),
            committed: ledger.committed(),
            memory_total_bytes: self.measured.sample.borrow().memory_total_bytes,
            memory_used_bytes: ledger.memory_used_bytes(),
        }
    }

    /// Whether this node accepts processes of other homes.
    pub(crate) fn takes_guests(&self) -> bool {
        let is_wanted = self.node.config.node.accept_guests
            && self.constraints.stance.get() == Stance::Open
            && self.constraints.closed.borrow().is_none()
            && self.below_floor.borrow().is_none()
            && self.missing_for_guests.is_empty()
            && self.memory_trouble().is_none();
        is_wanted && self.constraints.is_member.get() && !self.migrator.is_stopping()
    }

    /// Remaining capacity for guests.
    pub(crate) fn guest_room(&self) -> GuestRoom {
        let limits = GuestRoom { memory_bytes: self.guest_limit_bytes(), ..self.constraints.guest_limits.get() };
        let room = limits.beside(constraints::foreign(self).into_iter().map(|(.., bytes)| bytes));
        GuestRoom { count: room.count.saturating_sub(self.ledger.borrow().incoming()), ..room }
    }

    /// Creates the next gossip record of this node.
    pub fn record(&self) -> Record {
        let figures = self.offered_figures();
        self.records.set(self.records.get() + 1);
        let away = self.migrator.away();
        Record {
            node: figures.node,
            incarnation: self.serials.borrow().incarnation,
            seq: self.records.get(),
            age_ms: 0,
            committed: figures.committed,
            load: self.measured.sample.borrow().load as f32,
            speed: figures.speed as f32,
            cpus: figures.cpus,
            memory_total_bytes: figures.memory_total_bytes,
            memory_free_bytes: figures.memory_total_bytes.saturating_sub(figures.memory_used_bytes),
            guests: u16::try_from(
                self.migrator.guests().values().filter(|guest| guest.running && guest.home != self.node.identity.name()).count(),
            )
            .unwrap_or(u16::MAX),
            away: u16::try_from(away).unwrap_or(u16::MAX),
            closed: !self.takes_guests() || self.guest_room().count == 0,
            features: self.features.adapting(),
            lag_mean_s: self.measured.lags.get().0 as f32,
            lag_min_s: self.measured.lags.get().1 as f32,
        }
    }
}
