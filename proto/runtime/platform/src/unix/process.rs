//! This process and its children: resources, priorities and signals.

use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
pub use tokio::signal::unix::Signal as ReloadSignal;
use tokio::signal::unix::{SignalKind, signal};

/// The program that opens a file in its default application.
pub const OPENER: &str = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };

/// Adjusts the defaults of the system for a server, and runs `main` with a stack of the usual 8 MiB.
pub fn run_main<T: Send>(main: impl FnOnce() -> T + Send) -> T {
    #[cfg(target_os = "linux")]
    restrict_huge_pages();
    raise_file_limit();
    main()
}

/// Disables transparent huge pages, except for maps that request them. Linux before 6.18 allows no exception.
/// With them, an idle server used 179 MB instead of 90 MB (2026-12).
#[cfg(target_os = "linux")]
fn restrict_huge_pages() {
    const PR_THP_DISABLE_EXCEPT_ADVISED: usize = 2;
    for flags in [PR_THP_DISABLE_EXCEPT_ADVISED, 0] {
        // SAFETY: the call has only integers as arguments, and changes no content of the memory.
        if unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1_usize, flags, 0_usize, 0_usize) } == 0 {
            break;
        }
    }
}

/// Shells start with a soft limit of 1,024 open files on Linux, and of 256 on macOS.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let mut raised = limit.maximum.unwrap_or(u64::MAX).min(1 << 20);
    // macOS can reject values below the hard limit.
    while limit.current.is_some_and(|current| current < raised)
        && setrlimit(Resource::Nofile, Rlimit { current: Some(raised), ..limit }).is_err()
    {
        raised /= 2;
    }
}

/// Returns the maximum number of open files and sockets of this process, if it has one.
pub fn file_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Returns the memory of this process that the system cannot reclaim, in bytes. Mapped files do not count.
#[cfg(not(target_os = "macos"))]
pub fn used_memory() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    Some(parse_kilobytes(&status, "RssAnon:")? + parse_kilobytes(&status, "RssShmem:").unwrap_or(0))
}

/// Returns the footprint of this process in bytes, as in Activity Monitor. Mapped files do not count.
#[cfg(target_os = "macos")]
pub fn used_memory() -> Option<u64> {
    // SAFETY: the structure contains only integers, and has the layout of the requested version.
    unsafe {
        let mut usage: libc::rusage_info_v0 = std::mem::zeroed();
        let code = libc::proc_pid_rusage(libc::getpid(), libc::RUSAGE_INFO_V0, (&raw mut usage).cast());
        (code == 0).then_some(usage.ri_phys_footprint)
    }
}

/// Returns the memory of the machine in bytes.
pub fn machine_memory() -> Option<u64> {
    if cfg!(target_os = "linux") {
        // Some container runtimes replace this file with one that contains their limit.
        return parse_kilobytes(&std::fs::read_to_string("/proc/meminfo").ok()?, "MemTotal:");
    }
    // SAFETY: the calls have no requirements.
    unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) * libc::sysconf(libc::_SC_PAGESIZE) }.try_into().ok()
}

/// Parses a line `name   123 kB` and returns the value in bytes.
fn parse_kilobytes(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1 << 10)
}

/// Returns the CPU time of all threads.
pub fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Returns the CPU time of the calling thread.
pub fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Returns the time since a fixed point. It never jumps, and unlike `Instant` it includes the time during
/// which the machine sleeps.
pub fn uptime() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = libc::CLOCK_BOOTTIME;
    #[cfg(not(target_os = "linux"))]
    let clock = libc::CLOCK_MONOTONIC;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the result is writable. The simulator replaces this function of the C library, but not rustix.
    unsafe { libc::clock_gettime(clock, &mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Lowers the priority of a process that has not started further threads.
pub fn lower_priority() -> io::Result<()> {
    Ok(rustix::process::nice(10).map(drop)?)
}

/// Lowers the priority of the calling thread by `nice` steps, 0 to 19. Only Linux has more than one step.
pub fn lower_thread_priority(nice: i32) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::nice(nice)?;
    #[cfg(target_os = "macos")]
    if nice > 0 {
        // SAFETY: the call has no requirements.
        let code = unsafe { libc::pthread_set_qos_class_self_np(libc::qos_class_t::QOS_CLASS_UTILITY, 0) };
        if code != 0 {
            return Err(io::Error::from_raw_os_error(code));
        }
    }
    Ok(())
}

/// Returns false if the machine certainly has no GPU. Loads no driver.
pub fn may_have_gpu() -> bool {
    let devices = ["/dev/dri", "/dev/nvidiactl", "/dev/nvgpu", "/dev/dxg"];
    !cfg!(target_os = "linux") || devices.iter().any(|file| Path::new(file).exists())
}

/// Returns a path that starts this program. On Linux, it stays valid after an upgrade has replaced the file.
pub fn own_program() -> io::Result<PathBuf> {
    if cfg!(target_os = "linux") { Ok("/proc/self/exe".into()) } else { std::env::current_exe() }
}

/// Starts a child that does not receive the Ctrl-C of this process.
pub fn spawn_in_own_group(command: &mut Command) -> io::Result<Child> {
    command.process_group(0).spawn()
}

/// Starts a child that outlives this process and its terminal. Its files in a private folder are private.
pub fn spawn_daemon(command: &mut Command) -> io::Result<Child> {
    let detach = || {
        rustix::process::setsid()?;
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
        Ok(())
    };
    // SAFETY: both system calls are allowed between `fork` and `exec`, and nothing allocates memory.
    unsafe { command.pre_exec(detach) }.spawn()
}

/// Resolves at the first SIGINT or SIGTERM after this call.
pub fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Receives SIGHUP. From this call on, the signal does not end the process any more.
pub fn reload_signal() -> io::Result<ReloadSignal> {
    signal(SignalKind::hangup())
}

/// Sends a state as in sd_notify(3), if the process runs as a service of the type `notify`.
pub fn notify_systemd(state: &str) -> io::Result<()> {
    let Ok(socket) = std::env::var("NOTIFY_SOCKET") else { return Ok(()) };
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.strip_prefix('@') {
        let address = <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)?;
        return UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop);
    }
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &SocketAddr::from_pathname(socket)?).map(drop)
}
