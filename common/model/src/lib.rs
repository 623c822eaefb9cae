//! The values that configuration, messages and decisions have in common: nodes, their loads, processes as balancing sees them, and settings.
//! No I/O and no clock. `mosix-policy` decides with them.

mod affinity;
pub mod age;
mod auto_rules;
mod balancing;
pub mod baseline;
mod features;
mod hours;
mod migration_id;
mod params;
mod precopy;
mod predict;
mod process;
mod record;
mod request;
mod urgency;

pub use affinity::{Affinity, meeting, together};
pub use auto_rules::{AutoRules, is_named};
pub use balancing::Balancing;
pub use features::Features;
pub use hours::{Hours, WeekMinute};
pub use migration_id::MigrationId;
pub use params::{BadParam, Objective, Params};
pub use precopy::{Goal, TrackKind};
pub use predict::{Figures, cpu_load, rate, time_per_work};
pub use process::{Candidate, Local, Move, Partner, Rule, Stance, Terms};
pub use record::{DRAINED, Death, MAX_DEATHS, MAX_RECORDS, Message, NodeId, Record};
pub use request::Request;
pub use urgency::Urgency;
