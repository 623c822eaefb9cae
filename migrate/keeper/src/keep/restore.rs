//! Restores a job, and lets it run only if its record says so.

use std::io::{Read, Write};
use std::os::fd::AsFd;

use anyhow::{Result, ensure};
use mosix_api::checkpoint::Manifest;
use mosix_api::jobs::Bytes;
use mosix_attributes::Cpus;
use mosix_attributes::carried::{Group, Restored};
use mosix_criu::freezer::enter_or_gone;
use mosix_criu::images::descriptors_of;
use mosix_criu::{Criu, Reply, RestoreOptions, RestoreRequest, Stage};
use mosix_sys::fail_point::FailPoint;
use nix::unistd::{Pid, getpgid, tcsetpgrp};

use super::Order;
use super::streams::Streams;
use crate::images::Images;
use crate::links::Examination;
use crate::rights::Rights;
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
        saved.provide(has_rebooted, order.force && (saved.is_missing() || layout.misses_file_below(&saved.archive.path)))?;
    }
    job.links.fifos.iter().try_for_each(|fifo| fifo.provide(layout))?;
    layout.expect_as_saved(order.force)?;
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
    let prepare = || -> Result<Restored> {
        let rights = Rights::of(layout.uid);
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
            let descriptors = descriptors_of(&dir, *pid)?;
            let rights = rights.of_saved(&dir, *pid)?;
            rights.expect(*pid, &descriptors)?;
            rights.expect_reachable(*pid, &descriptors, |path| layout.uses(path))?;
            site.limits.iter().try_for_each(|cgroup| enter_or_gone(cgroup, *pid))?;
        }
        let restored = Group::at_home(Cpus::of(0)?).restore(&saved.processes, &dir)?;
        FailPoint::Restored.reach();
        crate::answer(Ok(()));
        std::io::stdin().read_to_end(&mut Vec::new())?;
        ensure!(folder.record()?.is_some_and(|record| record.ledger.lets_run(order.epoch)), "mosixd has not committed the job");
        Ok(restored)
    };
    let (mut ends, mut prepared) = (streams.for_criu(layout)?, Ok(Restored::default()));
    for semaphore in &job.links.semaphores {
        ends.push(semaphore.open(layout)?);
    }
    let inherit: Vec<_> = ends.iter().map(|(key, fd)| (key.clone(), fd.as_fd())).collect();
    let request =
        RestoreRequest { images_dir: images.dir.path(), inherit: &inherit, terminal: streams.terminal(), shell_job: saved.shell_job };
    // A job that leads no process group joins that of CRIU, which must not be the keeper's.
    let options =
        RestoreOptions { no_breakpoints: true, group: Some(0), file_locks: true, tcp_established: true, ..RestoreOptions::default() };
    let resumed = Criu::at(&site.criu).restore(&request, &options, crate::save::TIMEOUT, &mut |stage| {
        if stage == Stage::PostRestore {
            prepared = prepare();
        }
        if prepared.is_ok() { Reply::Continue } else { Reply::Veto("the keeper has refused".into()) }
    });
    let restored = prepared?;
    resumed?;
    // The job runs, so nothing may fail any more.
    drop(ends);
    streams.hand_over();
    images.unnamed.clear();
    let mut refused = restored.finish();
    refused.extend(folder.remove_images().err().map(|error| format!("{error:#}")));
    refused.iter().for_each(|why| drop(writeln!(std::io::stderr(), "{NAME}: {why}")));
    Ok(images)
}
