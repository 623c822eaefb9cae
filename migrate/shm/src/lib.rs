//! Shared memory that stays at home while processes on other nodes use it: POSIX named semaphores, and Python's `Value`, `Array` and
//! `SharedMemory`.
//!
//! There is only one copy of such an *object*, the file in home's `/dev/shm`. Processes at home use it as before, and are never touched. A guest
//! maps an empty *stand-in* instead, on which each access faults. The faulting instruction is emulated, with one atomic operation on home's file.
//!
//! ```text
//! guest's thread          supervisor                     file server              home's shim
//! lock cmpxchg  --fault-> stops it, emulates (guest) --> flushes written files -> compares and exchanges, wakes a waiter (home)
//! continues     <-------- sets its registers         <-- refreshes cached files <- the old contents
//! futex wait    --held--> keeps it waiting           ---------------------------> waits on the real futex
//! ```
//!
//! A read of an *array* is not emulated: the file server copies blocks into the stand-in, and the supervisor maps them write-protected.
//!
//! Passing pages between nodes would make repeated accesses free. But it needs a userfaultfd in each of home's processes that maps the object, and
//! nothing announces a new mapping: a process that has inherited the descriptor would read a stale page. Here no node ever has the only copy, and
//! a lost guest is to the others like a killed process.
//!
//! [`departure`] finds the objects of a group that moves. [`mosix_protocol::shared_memory`] says which mappings are such objects.

pub mod departure;
mod emulator;
pub mod guest;
pub mod home;
