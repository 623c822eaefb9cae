//! The names of programs that get special treatment. A name should decide only where a process runs, and never its result. Each entry says
//! what happens to a program that does the same under another name.

// These decide only speed.

/// A script that is executed itself has its own command name. Others are balanced as one program.
pub const SHELLS: [&str; 5] = ["sh", "bash", "dash", "ksh", "zsh"];
/// For these commands the script identifies the program. The scripts of others share one history.
pub const INTERPRETERS: [&str; 14] =
    ["julia", "octave", "python", "perl", "ruby", "node", "java", "php", "lua", "awk", "gawk", "mawk", "R", "tclsh"];
/// Its workers compile for seconds before they listen, so they leave with home's network. Others are recalled once for their first socket.
pub const JULIA: &str = "julia";
/// A group with this library may share memory and private sockets on its holder. Others are recalled for that.
pub const PYTORCH: &str = "/libtorch_python.so";
/// The command name of a `DataLoader`'s worker, which moves only with its training. Others are recalled at their next batch.
pub const PYTORCH_WORKER: &str = "pt_data_worker";
/// The start of the name of the directory for the private sockets of Python's `multiprocessing`. Binding any other socket is a recall.
pub const PYTHON_SOCKETS: &str = "pymp-";
/// The starts of the names of Python's shared values and arrays in `/dev/shm`. Other shared memory keeps its process at home.
pub const PYTHON_MEMORY: [&str; 2] = ["pym-", "psm_"];
/// The end of the name of SQLite's WAL index, for whose write lock a guest is recalled. Others are recalled later, when they map the file.
pub const SQLITE_INDEX: &str = "-shm";
/// It is asked early whether it handles its own system calls. For others, CRIU finds that out at the stop.
pub const WINE: &str = "wine";

// These keep a process at home. Without its entry, a program can fail or get another result.

/// They call ptrace(2) between vfork(2) and execve(2), when no process can be recalled.
pub const DEBUGGERS: [&str; 2] = ["gdb", "gdbserver"];
/// With these options, GCC, Clang, rustc, and the compilers of Intel and NVIDIA build for the CPU on which they run.
pub const NATIVE_OPTIONS: [&str; 6] = ["-march=native", "-mtune=native", "cpu=native", "-tp=native", "-xHost", "-xhost"];
/// They measure their children even while they are not in wait4(2).
pub const STOPWATCHES: [&str; 3] = ["time", "hyperfine", "multitime"];
/// The starts of the names of libraries that tell processes apart by their start times: psutil's and Java's.
pub const START_TIME_READERS: [&str; 2] = ["_psutil_linux", "libjava.so"];
/// In the command line of Python's fork server. It sends the PID of each worker through a pipe that no agent relays.
pub const FORK_SERVER: &str = "from multiprocessing.forkserver import main";
/// Where Apptainer and Singularity assemble a container. It sees its image there again if it binds a directory above their installation.
pub const CONTAINER_SESSIONS: [&str; 2] = ["apptainer/mnt/session", "singularity/mnt/session"];

// These let a process stay away, and change a result. Each has a row in `docs/reference/wrong-results.md` or `limitations.md`.

/// The libraries of a worker of dask, which reads the holder's I/O counters for its dashboard. Others are recalled for that.
pub const DASK: [&str; 3] = ["/psutil/_psutil_linux.", "/tornado/speedups.", "/msgpack/_cmsgpack."];
/// Node.js makes its standard streams blocking at its exit, so home does that, too. Others stay at home with such a stream.
pub const NODE_JS: [&str; 2] = ["node", "nodejs"];
/// The start of the name of the directory with the counters of JVMs. Only monitors read them, so opening one recalls no guest.
pub const JVM_COUNTERS: &str = "hsperfdata_";
