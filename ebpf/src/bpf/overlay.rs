//! `iter/task`, attached to one task: prints a file of [`mosix_ebpf::overlay`].

use super::{
    iter_task::Context,
    kernel::{Object, load, off},
    maps::TEMPLATES,
    pids::{PidType, Viewer, shared_pid},
};
use aya_ebpf::helpers::generated::{bpf_ktime_get_tai_ns, bpf_seq_printf, bpf_seq_write};
use mosix_ebpf::overlay::{Field, File, PIECE_BYTES, TEXT_BYTES, Template, key};

/// The kernel's `task_state_array`, as far as a stub can be in these states; the highest bit counts. The loader does not relocate pointers in data, so each text
/// is padded, and has its length beside it.
static STATES: [(u32, [u8; 16], u32); 7] = [
    (0x20, *b"Z (zombie)      ", 10),
    (0x10, *b"X (dead)        ", 8),
    // A stub is always traced, and its process is not.
    (0x08, *b"T (stopped)     ", 11),
    (0x04, *b"T (stopped)     ", 11),
    (0x02, *b"D (disk sleep)  ", 14),
    (0x01, *b"S (sleeping)    ", 12),
    (0, *b"R (running)     ", 11),
];
/// `prio` of priority 0, and `static_prio` of nice value 0.
const PRIORITY_ZERO: i64 = 100;
const NICE_ZERO: i64 = 120;

macro_rules! programs {
    ($($program:ident $file:ident;)*) => {$(
        #[unsafe(no_mangle)]
        #[unsafe(link_section = "iter/task")]
        pub(super) extern "C" fn $program(context: &Context) -> i32 {
            print(context, File::$file);
            0
        }
    )*};
}

programs! {
    mosix_overlay_stat Stat;
    mosix_overlay_status Status;
    mosix_overlay_statm Statm;
}

#[inline(always)]
fn print(context: &Context, file: File) {
    let (task, viewer) = (context.task, Viewer::current());
    if task.is_null() {
        return;
    }
    // SAFETY: an update replaces the whole entry, and the old one lives until this program has ended.
    let Some(template) = (unsafe { TEMPLATES.get(key(viewer.number(load(task, off!(task_thread_pid))), file)) }) else { return };
    for piece in &template.pieces {
        let (offset, bytes) = (usize::from(piece.offset) & (TEXT_BYTES - 1), usize::from(piece.bytes) & PIECE_BYTES);
        write(context, template.text.as_ptr().wrapping_add(offset), bytes as u32);
        match piece.field {
            Field::None => {}
            Field::State => write_state(context, task, false),
            Field::StateInWords => write_state(context, task, true),
            field => write_number(context, number(field, task, viewer, template)),
        }
    }
}

#[inline(always)]
fn number(field: Field, task: Object, viewer: Viewer, template: &Template) -> i64 {
    let signal: Object = load(task, off!(task_signal));
    match field {
        Field::Parent => {
            let leader: Object = load(load(task, off!(task_real_parent)), off!(task_group_leader));
            viewer.number(load(leader, off!(task_thread_pid))).into()
        }
        Field::Group => viewer.number(shared_pid(signal, PidType::Group)).into(),
        Field::Session => viewer.number(shared_pid(signal, PidType::Session)).into(),
        Field::Foreground => {
            let tty: Object = load(signal, off!(signal_tty));
            if tty.is_null() { -1 } else { viewer.number(load(tty, off!(tty_group))).into() }
        }
        Field::Flags => load::<u32>(task, off!(task_flags)).into(),
        Field::Priority => i64::from(load::<i32>(task, off!(task_prio))) - PRIORITY_ZERO,
        Field::Nice => i64::from(load::<i32>(task, off!(task_static_prio))) - NICE_ZERO,
        // SAFETY: no preconditions.
        _ => template.user_ticks.at(unsafe { bpf_ktime_get_tai_ns() } / 1_000_000).cast_signed(),
    }
}

#[inline(always)]
fn write_state(context: &Context, task: Object, in_words: bool) {
    let bits = load::<u32>(task, off!(task_state)) | load::<u32>(task, off!(task_exit_state));
    if let Some((_, text, bytes)) = STATES.iter().find(|(bit, ..)| bits & bit == *bit) {
        write(context, text.as_ptr(), if in_words { *bytes } else { 1 });
    }
}

#[inline(always)]
fn write_number(context: &Context, number: i64) {
    const FORMAT: &[u8] = b"%lld\0";
    // SAFETY: the format is terminated, and has one argument of this size.
    let _full = unsafe { bpf_seq_printf(context.stream(), FORMAT.as_ptr().cast(), FORMAT.len() as u32, (&raw const number).cast(), 8) };
}

#[inline(always)]
fn write(context: &Context, text: *const u8, bytes: u32) {
    // SAFETY: the verifier accepts the call only if so many bytes can be read there.
    let _full = unsafe { bpf_seq_write(context.stream(), text.cast(), bytes) };
}
