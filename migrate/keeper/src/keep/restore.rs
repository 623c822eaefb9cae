//! Restores a job, and lets it run only if its record says so.

use std::io::{Read, Write};
use std::os::fd::AsFd;

use anyhow::{Result, ensure};
use mosix_api::checkpoint::Manifest;
use mosix_api::jobs::Bytes;
use mosix_criu::freezer::enter_or_gone;
use mosix_criu::{Criu, RestoreOptions};
use mosix_sys::fail_point::FailPoint;
use nix::unistd::{Pid, getpgid, tcsetpgrp};

use super::Order;
use super::streams::Streams;
use crate::images::Images;
use crate::layout;
use crate::links::{Examination, fifo, semaphores};
use crate::restorer::Restorer;
use crate::save::TYPED;
use crate::store::{Folder, load};
use crate::{NAME, Site};

/// Verifies the images, puts back what a boot has deleted, and fails unless the job's files are as it left them.
pub(super) fn provide_files(site: &Site, folder: &Folder, order: &Order, job: &Examination) -> Result<Manifest> {
    Criu::at(&site.criu).check_floor().map_err(anyhow::Error::msg)?;
    let (dir, layout) = (folder.images(), &job.layout);
    let manifest = Manifest::verify(&dir)?;
    ensure!(
        site.features.covers(layout.features),
        "this CPU lacks features that the job may use: {}",
        site.features.lacks(layout.features)
    );
    let has_rebooted = layout.boot != crate::store::kernel_boot();
    for saved in job.archives(folder) {
        saved.provide(has_rebooted, order.force && (saved.is_missing() || layout::misses_file_below(layout, &saved.archive.path)))?;
    }
    job.links.fifos.iter().try_for_each(|fifo| fifo::provide(fifo, layout))?;
    layout::expect_as_saved(layout, order.force)?;
    Ok(manifest)
}

pub(super) fn restore(
    site: &Site,
    folder: &Folder,
    order: &Order,
    job: &Examination,
    manifest: &Manifest,
    streams: &mut Streams,
) -> Result<Images> {
    let (dir, layout) = (folder.images(), &job.layout);
    let (mut images, saved) = (Images::prepare(&dir, manifest)?, &manifest.checkpoint);
    let prepare = || -> Result<()> {
        if let Some(terminal) = streams.terminal() {
            // CRIU gives it the owner of the old one.
            std::os::unix::fs::fchown(terminal, Some(layout.uid), None)?;
            tcsetpgrp(terminal, getpgid(Some(Pid::from_raw(saved.pid)))?)?;
            if let Some(group) = job.links.foreground {
                // If that group had just exited, the shell takes the terminal anyway.
                let _ = tcsetpgrp(terminal, Pid::from_raw(group));
            }
            streams.type_keys(&load::<Bytes>(&dir.join(TYPED))?.unwrap_or_default().0)?;
        }
        for pid in &saved.processes {
            site.limits.iter().try_for_each(|cgroup| enter_or_gone(cgroup, *pid))?;
        }
        Ok(())
    };
    let commit = || -> Result<()> {
        FailPoint::Restored.reach();
        crate::answer(Ok(()));
        std::io::stdin().read_to_end(&mut Vec::new())?;
        ensure!(folder.record()?.is_some_and(|record| record.ledger.lets_run(order.epoch)), "mosixd has not committed the job");
        Ok(())
    };
    let mut ends = streams.for_criu(layout)?;
    for semaphore in &job.links.semaphores {
        ends.push(semaphores::open(semaphore, layout)?);
    }
    let inherit: Vec<_> = ends.iter().map(|(key, fd)| (key.clone(), fd.as_fd())).collect();
    let restorer = Restorer {
        criu: &Criu::at(&site.criu),
        dir: &dir,
        saved,
        user: Some(layout.uid),
        inherit: &inherit,
        terminal: streams.terminal(),
        // A job that leads no process group joins that of CRIU, which must not be the keeper's.
        options: RestoreOptions { group: Some(0), file_locks: true, tcp_established: true, ..RestoreOptions::default() },
    };
    let mut refused = restorer.run(&mut images, prepare, commit)?.refused;
    // The job runs, so nothing may fail any more.
    drop(ends);
    streams.hand_over();
    refused.extend(folder.remove_images().err().map(|error| format!("{error:#}")));
    refused.iter().for_each(|why| drop(writeln!(std::io::stderr(), "{NAME}: {why}")));
    Ok(images)
}
