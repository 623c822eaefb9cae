//! The jobs of dask and scikit-learn, changed to run on dask's own cluster: a scheduler on the first node, and a worker on each.

use std::path::Path;
use std::time::Instant;

use mosix_lab::Node;
use nix::sys::signal::Signal;

use super::everyday::Everyday;
use super::scripts::{SCRIPTS, Script};
use super::{Bench, PATIENCE, bad};
use crate::Result;

const SCHEDULER: &str = "tcp://node1:8786";
/// Each job's name, a part of its program, and what replaces that part.
const CHANGES: [(&str, &str, &str); 2] = [
    ("dask", "Client(n_workers=3, threads_per_worker=1, dashboard_address=None)", "Client('SCHEDULER')"),
    (
        "sklearn-joblib",
        "print(cross_val_score",
        "import distributed, joblib\nwith distributed.Client('SCHEDULER'), joblib.parallel_backend('dask'): print(cross_val_score",
    ),
];

/// The unchanged jobs.
pub(super) fn jobs() -> Vec<Script<'static>> {
    SCRIPTS.iter().filter(|script| CHANGES.iter().any(|(name, ..)| *name == script.name)).copied().collect()
}

fn changed(script: &Script<'_>) -> String {
    let changes = CHANGES.iter().filter(|(name, ..)| *name == script.name);
    changes.fold(script.text.to_owned(), |text, (_, old, new)| text.replace(old, &new.replace("SCHEDULER", SCHEDULER)))
}

/// Seconds for starting a new cluster, and for the changed job on it. Every node must have the environment `venv`.
pub(super) fn time(bench: &Bench<'_>, everyday: &Everyday<'_>, script: &Script<'_>) -> Result<(f64, f64)> {
    let python = |arguments: &str| everyday.exec(&format!("exec ~/venv/bin/python {arguments}"), Path::new("/tmp"));
    let start = |node: &Node, what: &str| {
        node.spawn(python(&format!("-m dask {what} --no-dashboard 2>/dev/null")).signal_on_disconnect(Signal::SIGKILL))
    };
    bench.lab.set_quota(true)?;
    let started = Instant::now();
    let mut servers = vec![start(bench.home()?, "scheduler --host node1")?];
    for node in bench.lab.nodes() {
        servers.push(start(node, &format!("worker {SCHEDULER} --nthreads 1 --no-nanny"))?);
    }
    let wait = format!("-c \"import distributed; distributed.Client('{SCHEDULER}').wait_for_workers({}, 120)\"", bench.lab.nodes().len());
    let (status, said) = bench.home()?.output(python(&wait).throttled(false))?;
    if !status.success() {
        return Err(bad("dask's cluster", said));
    }
    let start_s = started.elapsed().as_secs_f64();
    let (job_s, _) = everyday.time(&Script { text: &changed(script), ..*script }, false)?.map_err(|why| bad(script.name, why))?;
    for mut server in servers {
        server.kill(Signal::SIGKILL)?;
        server.wait_for(Some(PATIENCE))?;
    }
    Ok((start_s, job_s))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_job_is_changed() {
        assert_eq!(jobs().iter().filter(|script| changed(script).contains(SCHEDULER)).count(), CHANGES.len());
    }
}
