//! The kernel's side of [overlays](mosix_ebpf::overlay): the programs, their templates, and the files that run them.

use crate::ProbeError;
use aya::{Btf, Ebpf, maps::Map, programs::Iter};
use mosix_ebpf::overlay::{File, TEMPLATES, Template, key};
use mosix_sys::bpf;
use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
};

/// The loaded programs and their map.
#[derive(Debug)]
pub struct Overlays {
    templates: OwnedFd,
    /// In the order of [`File::ALL`].
    programs: Vec<OwnedFd>,
}

impl Overlays {
    pub(super) fn load(ebpf: &mut Ebpf, btf: &Btf) -> Result<Self, ProbeError> {
        let missing = |name: &str| ProbeError::Bpf { step: "looking for it", why: format!("the object has no {name}") };
        let failed = |error: &dyn std::error::Error| ProbeError::bpf("loading it", error);
        let mut programs = Vec::new();
        for name in File::ALL.map(File::program) {
            let program: &mut Iter = ebpf.program_mut(name).and_then(|program| program.try_into().ok()).ok_or_else(|| missing(name))?;
            program.load("task", btf).map_err(|error| failed(&error))?;
            programs.push(program.fd().map_err(|error| failed(&error))?.as_fd().try_clone_to_owned().map_err(|error| failed(&error))?);
        }
        let Some(Map::HashMap(map)) = ebpf.map(TEMPLATES) else { return Err(missing(TEMPLATES)) };
        Ok(Self { templates: map.fd().as_fd().try_clone_to_owned().map_err(|error| failed(&error))?, programs })
    }

    /// Sets what a file of a process prints. Readers see the old template or the new one, never a mixture.
    ///
    /// # Errors
    /// From the kernel; there may be too many.
    pub fn set(&self, pid: u32, file: File, template: &Template) -> io::Result<()> {
        bpf::update(self.templates.as_fd(), &key(pid, file), template)
    }

    /// Frees the templates of a process.
    pub fn remove(&self, pid: u32) {
        File::ALL.into_iter().for_each(|file| bpf::remove(self.templates.as_fd(), &key(pid, file)));
    }

    /// Creates `path` in a BPF file system as a file that prints the template. It keeps program and map alive without this process. Readers in other pid
    /// namespaces find it empty.
    ///
    /// # Errors
    /// From the kernel.
    pub fn create(&self, pid: u32, file: File, path: &Path) -> io::Result<()> {
        bpf::pin(bpf::iterate_task(self.programs[file as usize].as_fd(), pid)?.as_fd(), path)
    }
}
