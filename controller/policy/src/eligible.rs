//! Whether a decision may move a process.

use mosix_model::{Candidate, Params};

use crate::explain::Ineligible;

/// Whether a process may be moved by a decision now.
///
/// # Errors
/// The first reason why not.
pub fn eligible(params: &Params, candidate: &Candidate) -> Result<(), Ineligible> {
    movable(candidate)?;
    if candidate.affinity.stays {
        Err(Ineligible::Pinned)
    } else if !candidate.wall_age_s.is_finite() || candidate.wall_age_s < params.min_age_s {
        Err(Ineligible::TooYoung)
    } else if !candidate.resident_s.is_finite() || candidate.resident_s < params.min_residency_s {
        Err(Ineligible::JustArrived)
    } else if candidate.restless > 1.0 && candidate.resident_s < params.cooldown_s(candidate.restless) {
        Err(Ineligible::CoolingDown)
    } else {
        Ok(())
    }
}

/// Whether a process may be moved at all, however young.
pub(crate) fn movable(candidate: &Candidate) -> Result<(), Ineligible> {
    let measured =
        candidate.cpu_age_s.is_finite() && candidate.cost_s.is_finite() && candidate.kappa.is_finite() && candidate.lag_s.is_finite();
    if candidate.in_flight {
        Err(Ineligible::InFlight)
    } else if candidate.pinned {
        Err(Ineligible::Pinned)
    } else if !measured {
        Err(Ineligible::NotMeasured)
    } else {
        Ok(())
    }
}
