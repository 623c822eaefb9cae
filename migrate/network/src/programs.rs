//! Loading BPF programs, and attaching them to interfaces.

use std::io::ErrorKind;
use std::sync::LazyLock;

use antidote::Mutex;
use aya::programs::tc::{SchedClassifierLink, TcAttachOptions};
use aya::programs::{LinkOrder, ProgramError, SchedClassifier, TcAttachType};
use aya::{Ebpf, EbpfLoader};

use crate::NetworkError;

/// What steers at home.
pub(crate) static HOME: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/mosix-home.o"));
/// What is in an identity namespace.
pub(crate) static AWAY: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/mosix-away.o"));
/// What puts frames on fast lanes.
pub(crate) static LANE: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/mosix-lane.o"));

/// A new one reads all that the kernel tells of its types, which takes longer than all else here. These programs need nothing of it.
static LOADER: LazyLock<Mutex<EbpfLoader<'static>>> = LazyLock::new(|| {
    let mut loader = EbpfLoader::new();
    loader.btf(None);
    Mutex::new(loader)
});

/// How often an interrupted check of a program is repeated.
const MOST_REPEATS: u32 = 20;

/// Loads an object and those of its programs that look at packets.
pub(crate) fn load(object: &[u8], names: &[&str]) -> Result<Ebpf, NetworkError> {
    let mut ebpf = LOADER.lock().load(object).map_err(NetworkError::bpf("loading them"))?;
    for name in names {
        let program = classifier(&mut ebpf, name)?;
        verified(|| program.load())?;
    }
    Ok(ebpf)
}

/// Loads a program. The kernel gives up checking it when the thread gets a signal, such as the one for a child that has ended.
pub(crate) fn verified(mut load: impl FnMut() -> Result<(), ProgramError>) -> Result<(), NetworkError> {
    let was_interrupted =
        |error: &ProgramError| matches!(error, ProgramError::LoadError { io_error, .. } if io_error.kind() == ErrorKind::WouldBlock);
    let mut result = load();
    for _ in 0..MOST_REPEATS {
        if !result.as_ref().is_err_and(was_interrupted) {
            break;
        }
        result = load();
    }
    result.map_err(NetworkError::bpf("loading them"))
}

/// Attaches a program to an interface of the thread's network namespace, for as long as the result lives.
pub(crate) fn attach(ebpf: &mut Ebpf, name: &str, interface: &str, direction: TcAttachType) -> Result<SchedClassifierLink, NetworkError> {
    let program = classifier(ebpf, name)?;
    // A link of tcx is a descriptor, so it ends with its daemon. Without the option, aya chooses by the version number.
    let attached = program.attach_with_options(interface, direction, TcAttachOptions::TcxOrder(LinkOrder::default()));
    attached.and_then(|link| program.take_link(link)).map_err(NetworkError::bpf("attaching them"))
}

fn classifier<'a>(ebpf: &'a mut Ebpf, name: &str) -> Result<&'a mut SchedClassifier, NetworkError> {
    let program = ebpf.program_mut(name).ok_or_else(|| missing(name))?;
    program.try_into().map_err(NetworkError::bpf("loading them"))
}

/// For a program or table that the object lacks.
pub(crate) fn missing(name: &str) -> NetworkError {
    NetworkError::Bpf { step: "looking for them", why: format!("there is no {name}") }
}
