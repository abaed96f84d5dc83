//! This process and its children on Windows.

use std::os::windows::io::AsRawHandle as _;
use std::os::windows::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;
use std::{io, panic, thread};

use tokio::signal::windows::{ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown};
use tokio::sync::mpsc;
use windows_sys::Win32::Foundation::{FILETIME, HANDLE_FLAG_INHERIT, SetHandleInformation};
use windows_sys::Win32::System::Console::{
    ENABLE_VIRTUAL_TERMINAL_PROCESSING, GetConsoleMode, SetConsoleMode,
};
use windows_sys::Win32::System::ProcessStatus::{K32GetProcessMemoryInfo, PROCESS_MEMORY_COUNTERS};
use windows_sys::Win32::System::SystemInformation::{GlobalMemoryStatusEx, MEMORYSTATUSEX};
use windows_sys::Win32::System::Threading::{
    BELOW_NORMAL_PRIORITY_CLASS, CREATE_BREAKAWAY_FROM_JOB, CREATE_NEW_PROCESS_GROUP, CREATE_NO_WINDOW,
    GetCurrentProcess, GetCurrentThread, GetProcessTimes, GetThreadTimes, SetPriorityClass,
    SetThreadPriority, THREAD_PRIORITY_BELOW_NORMAL,
};

use super::call::check;

/// The program that opens a file in its default application.
pub const OPENER: &str = "explorer.exe";
const OWN_GROUP: u32 = CREATE_NEW_PROCESS_GROUP | CREATE_NO_WINDOW;

/// A closed channel, because Windows has no SIGHUP.
pub type ReloadSignal = mpsc::Receiver<()>;

/// Runs `main` on a new thread, because the first one has a stack of only 1 or 2 MiB.
pub fn run_main<T: Send>(main: impl FnOnce() -> T + Send) -> T {
    let errors = io::stderr().as_raw_handle();
    let mut mode = 0;
    // SAFETY: the calls only fail if a handle is missing or has another type.
    unsafe {
        // A daemon would inherit these pipes in addition to its own, so their readers would wait for its end.
        for handle in [io::stdin().as_raw_handle(), io::stdout().as_raw_handle(), errors] {
            SetHandleInformation(handle, HANDLE_FLAG_INHERIT, 0);
        }
        // The log uses colors.
        if GetConsoleMode(errors, &mut mode) != 0 {
            SetConsoleMode(errors, mode | ENABLE_VIRTUAL_TERMINAL_PROCESSING);
        }
    }
    thread::scope(|scope| match thread::Builder::new().stack_size(8 << 20).spawn_scoped(scope, main) {
        Ok(thread) => thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload)),
        Err(error) => {
            eprintln!("cannot start a thread: {error}");
            std::process::exit(1)
        }
    })
}

/// Returns `None`, because a process can have millions of handles.
pub fn file_limit() -> Option<u64> {
    None
}

/// Returns the committed private memory in bytes.
pub fn used_memory() -> Option<u64> {
    let mut counters = PROCESS_MEMORY_COUNTERS::default();
    let len = size_of_val(&counters) as u32;
    // SAFETY: the structure has the stated length.
    check(unsafe { K32GetProcessMemoryInfo(GetCurrentProcess(), &mut counters, len) }).ok()?;
    Some(counters.PagefileUsage as u64)
}

/// Returns the memory of the machine in bytes.
pub fn machine_memory() -> Option<u64> {
    let mut status = MEMORYSTATUSEX { dwLength: size_of::<MEMORYSTATUSEX>() as u32, ..Default::default() };
    // SAFETY: the structure has the stated length.
    check(unsafe { GlobalMemoryStatusEx(&mut status) }).ok()?;
    Some(status.ullTotalPhys)
}

fn duration(time: FILETIME) -> Duration {
    Duration::from_micros((u64::from(time.dwHighDateTime) << 32 | u64::from(time.dwLowDateTime)) / 10)
}

/// Advances in steps of about 16 ms.
pub fn cpu_time() -> Duration {
    let [mut start, mut end, mut kernel, mut user] = [FILETIME::default(); 4];
    // SAFETY: all results are writable. They stay 0 after a failure.
    unsafe { GetProcessTimes(GetCurrentProcess(), &mut start, &mut end, &mut kernel, &mut user) };
    duration(kernel) + duration(user)
}

/// Advances in steps of about 16 ms.
pub fn thread_cpu_time() -> Duration {
    let [mut start, mut end, mut kernel, mut user] = [FILETIME::default(); 4];
    // SAFETY: all results are writable. They stay 0 after a failure.
    unsafe { GetThreadTimes(GetCurrentThread(), &mut start, &mut end, &mut kernel, &mut user) };
    duration(kernel) + duration(user)
}

/// Here, `Instant` includes the time during which the machine sleeps.
pub fn uptime() -> Duration {
    static START: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    START.elapsed()
}

/// Applies to all threads.
pub fn lower_priority() -> io::Result<()> {
    // SAFETY: the calls have no requirements.
    check(unsafe { SetPriorityClass(GetCurrentProcess(), BELOW_NORMAL_PRIORITY_CLASS) })
}

/// New threads do not inherit the priority.
pub fn lower_thread_priority(nice: i32) -> io::Result<()> {
    if nice > 0 {
        // SAFETY: the calls have no requirements.
        check(unsafe { SetThreadPriority(GetCurrentThread(), THREAD_PRIORITY_BELOW_NORMAL) })?;
    }
    Ok(())
}

/// Returns true.
pub fn may_have_gpu() -> bool {
    true
}

/// Returns the path of this program.
pub fn own_program() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// The child has an invisible console of its own.
pub fn spawn_in_own_group(command: &mut Command) -> io::Result<Child> {
    command.creation_flags(OWN_GROUP).spawn()
}

/// Editors and agents end all processes of a job together. The child leaves the job if that allows it.
pub fn spawn_daemon(command: &mut Command) -> io::Result<Child> {
    command
        .creation_flags(OWN_GROUP | CREATE_BREAKAWAY_FROM_JOB)
        .spawn()
        .or_else(|_| spawn_in_own_group(command))
}

/// Resolves at Ctrl-C or Ctrl-Break, or when the console closes or the system shuts down.
pub fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = ctrl_c()?;
    let mut break_key = ctrl_break()?;
    let mut close = ctrl_close()?;
    let mut shutdown = ctrl_shutdown()?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = break_key.recv() => {}
            _ = close.recv() => {}
            _ = shutdown.recv() => {}
        }
    })
}

/// See [`ReloadSignal`].
pub fn reload_signal() -> io::Result<ReloadSignal> {
    Ok(mpsc::channel(1).1)
}

/// Does nothing.
pub fn notify_systemd(_state: &str) -> io::Result<()> {
    Ok(())
}
