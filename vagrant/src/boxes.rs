//! The boxes for Vagrant: the disk, packed for libvirt or for VirtualBox.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::run::quietly;
use crate::system::{DISK_MIB, System};

/// What runs the machines.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Provider {
    Libvirt,
    Virtualbox,
}

/// Returns the box, where the Vagrantfile finds it. It is packed unless it is there; a new disk has none.
pub(crate) fn provide(system: &System, provider: Provider) -> Result<PathBuf> {
    let out = system.disk().with_file_name(format!("{provider:?}.box").to_lowercase());
    if !out.exists() {
        println!("machines: packing the box ...");
        pack(provider, &system.disk(), &out).with_context(|| format!("cannot pack {}", out.display()))?;
    }
    Ok(out)
}

fn pack(provider: Provider, disk: &Path, out: &Path) -> Result<()> {
    let (dir, partial, log) = (out.with_extension("new"), out.with_extension("partial"), out.with_extension("log"));
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir)?;
    let (image, format, metadata) = match provider {
        Provider::Libvirt => {
            ("box.img", &["qcow2"][..], format!(r#"{{"provider": "libvirt", "format": "qcow2", "virtual_size": {}}}"#, DISK_MIB / 1024))
        }
        Provider::Virtualbox => {
            fs::write(dir.join("box.ovf"), include_str!("box.ovf").replace("@BYTES@", &(DISK_MIB << 20).to_string()))?;
            ("box.vmdk", &["vmdk", "-o", "subformat=streamOptimized"][..], r#"{"provider": "virtualbox"}"#.to_owned())
        }
    };
    quietly(Command::new("qemu-img").args(["convert", "-O"]).args(format).arg(disk).arg(dir.join(image)), &log)?;
    fs::write(dir.join("metadata.json"), metadata)?;
    quietly(Command::new("tar").arg("--create").arg("--file").arg(&partial).arg("--directory").arg(&dir).arg("."), &log)?;
    fs::rename(partial, out)?;
    Ok(fs::remove_dir_all(&dir)?)
}
