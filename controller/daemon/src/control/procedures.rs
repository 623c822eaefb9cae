//! The table of [`Procedure`]s.

use std::rc::Rc;

use anyhow::{Context, Result, bail};
use mosix_api::control::Stance;
use mosix_api::drain::Drain;
use mosix_api::job_calls::{AtHome, Fetched, ForceRemove, IsDrained, ListUncollected, Start};
use mosix_api::procedure::{CommonFeatures, FreezeGuests, Invocation, OrderedStance, Procedure, Releases, ReplaceKey};
use mosix_api::users::{ListHome, ListHomes, Usage};
use mosix_scheduler::baselines;
use serde_json::Value;

use super::homes;
use crate::daemon::Daemon;
use crate::jobs::drain::drain;
use crate::jobs::protection::{self, PassSchedules};
use crate::jobs::{Caller, directories, overview, start};

pub(super) async fn dispatch(daemon: &Rc<Daemon>, caller: Caller, invocation: Invocation) -> Result<Value> {
    let Invocation { procedure, arguments, .. } = invocation;
    match procedure.as_str() {
        CommonFeatures::NAME => {
            run(arguments, async |_: CommonFeatures| Ok(baselines::common(&daemon.scheduler).flags().map(str::to_owned).collect())).await
        }
        Releases::NAME => run(arguments, async |_: Releases| Ok(daemon.scheduler.releases())).await,
        OrderedStance::NAME => {
            let stance = match daemon.rules.ordered() {
                mosix_policy::Stance::Open => Stance::Open,
                mosix_policy::Stance::Evict => Stance::Evict,
                mosix_policy::Stance::Drain => Stance::Drain,
            };
            run(arguments, async |_: OrderedStance| Ok(stance)).await
        }
        FreezeGuests::NAME => run(arguments, async |FreezeGuests| daemon.sleep.freeze(caller.uid).await).await,
        Drain::NAME => run(arguments, async |options| drain(&daemon.jobs, caller, options).await).await,
        AtHome::NAME => run(arguments, async |AtHome(request)| super::at_home::answer(daemon, caller.uid, request).await).await,
        IsDrained::NAME => run(arguments, async |IsDrained| Ok(overview::is_drained(&daemon.jobs))).await,
        ListUncollected::NAME => run(arguments, async |ListUncollected| overview::uncollected(&daemon.jobs, caller).await).await,
        Fetched::NAME => run(arguments, async |report| directories::fetched(&daemon.jobs, caller, report).await).await,
        ForceRemove::NAME => run(arguments, async |request| directories::force_remove(&daemon.jobs, caller, request).await).await,
        PassSchedules::NAME => run(arguments, async |passed| protection::receive(&daemon.jobs, caller, passed).await).await,
        Start::NAME => run(arguments, async |order| start::start(&daemon.jobs, caller, order).await).await,
        ListHome::NAME => run(arguments, async |_: ListHome| homes::own(daemon).await).await,
        ListHomes::NAME => run(arguments, async |_: ListHomes| Ok(homes::all(daemon).await)).await,
        Usage::NAME => run(arguments, async |usage: Usage| daemon.lending.loans(usage.since_s).await).await,
        ReplaceKey::NAME => run(arguments, async |_: ReplaceKey| crate::keys::replace_own(&daemon.membership, caller).await).await,
        name => bail!("the mosixd of {} is too old for `{name}`: upgrade it", daemon.node.config.name),
    }
}

async fn run<P: Procedure>(arguments: Value, handler: impl AsyncFnOnce(P) -> Result<P::Output>) -> Result<Value> {
    let arguments = serde_json::from_value(arguments).context("mosixctl and mosixd have different versions")?;
    Ok(serde_json::to_value(handler(arguments).await?)?)
}
