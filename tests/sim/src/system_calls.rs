//! Simulated time and randomness for the whole process, by replacing functions of the C library.
//!
//! Libraries get both from the operating system in different ways, and a seed cannot control them otherwise.
//! After [`enter`], all random numbers come from one generator, and both clocks change only through
//! [`set_time`]. Before that, and on other systems than Linux, the operating system answers.

#![cfg_attr(not(target_os = "linux"), expect(dead_code))]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Start of the simulated time, in seconds of the monotonic and of the wall clock.
const MONOTONIC_BASE: u64 = 1_000_000;
const WALL_BASE: u64 = 1_790_000_000;

static IS_ON: AtomicBool = AtomicBool::new(false);
static NANOS: AtomicU64 = AtomicU64::new(0);
/// The state of SplitMix64 (Steele, Lea, Flood: "Fast Splittable Pseudorandom Number Generators", OOPSLA
/// 2014).
static STATE: AtomicU64 = AtomicU64::new(0);
static DRAWN: AtomicU64 = AtomicU64::new(0);

/// Starts the simulation of time and randomness.
pub fn enter(seed: u64) {
    STATE.store(seed ^ 0x5eed_f107_111a_0001, Ordering::SeqCst);
    IS_ON.store(true, Ordering::SeqCst);
}

/// Sets the clocks to this time since the start.
pub fn set_time(elapsed: Duration) {
    NANOS.store(u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX), Ordering::SeqCst);
}

/// Returns the number of random draws. Runs with different numbers are not identical.
pub fn drawn() -> u64 {
    DRAWN.load(Ordering::SeqCst)
}

fn next_random() -> u64 {
    DRAWN.fetch_add(1, Ordering::Relaxed);
    let mut z = STATE.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed).wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Returns a random number below `bound`.
pub fn next_below(bound: u64) -> u64 {
    next_random() % bound.max(1)
}

/// Fills memory with random bytes.
///
/// # Safety
/// `bytes` points to `len` writable bytes.
unsafe fn fill(bytes: *mut u8, len: usize) {
    let mut offset = 0;
    while offset < len {
        let drawn = next_random().to_le_bytes();
        let count = drawn.len().min(len - offset);
        // SAFETY: `offset + count <= len`, and the caller guarantees `len` writable bytes.
        unsafe { std::ptr::copy_nonoverlapping(drawn.as_ptr(), bytes.add(offset), count) };
        offset += count;
    }
}

/// `getrandom(2)`.
///
/// # Safety
/// Same requirements as the replaced function.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(
    bytes: *mut libc::c_void,
    len: libc::size_t,
    flags: libc::c_uint,
) -> libc::ssize_t {
    if !IS_ON.load(Ordering::Relaxed) {
        // SAFETY: passes on the arguments of the caller.
        return unsafe {
            direct::call(libc::SYS_getrandom, [bytes as i64, len as i64, i64::from(flags), 0, 0, 0]) as isize
        };
    }
    // SAFETY: the caller guarantees that the memory is writable.
    unsafe { fill(bytes.cast(), len) };
    len as libc::ssize_t
}

/// `getentropy(3)`.
///
/// # Safety
/// Same requirements as the replaced function.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getentropy(bytes: *mut libc::c_void, len: libc::size_t) -> libc::c_int {
    // SAFETY: passes on the arguments of the caller.
    if unsafe { getrandom(bytes, len, 0) } == len as isize { 0 } else { -1 }
}

/// `clock_gettime(2)`.
///
/// # Safety
/// Same requirements as the replaced function.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let base = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => WALL_BASE,
        libc::CLOCK_MONOTONIC
        | libc::CLOCK_MONOTONIC_COARSE
        | libc::CLOCK_MONOTONIC_RAW
        | libc::CLOCK_BOOTTIME => MONOTONIC_BASE,
        // CPU time is real, because it measures the simulator itself.
        _ => 0,
    };
    if base == 0 || !IS_ON.load(Ordering::Relaxed) {
        // SAFETY: passes on the arguments of the caller.
        return unsafe {
            direct::call(libc::SYS_clock_gettime, [i64::from(clock), time as i64, 0, 0, 0, 0]) as i32
        };
    }
    let nanos = NANOS.load(Ordering::Relaxed);
    let now = libc::timespec {
        tv_sec: (base + nanos / 1_000_000_000) as i64,
        tv_nsec: (nanos % 1_000_000_000) as i64,
    };
    // SAFETY: the caller passes a valid pointer for the result.
    unsafe { time.write(now) };
    0
}

/// `syscall(2)`: some crates get random numbers through it. All other calls go to the operating system.
///
/// # Safety
/// Same requirements as the replaced function.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn syscall(number: i64, a: i64, b: i64, c: i64, d: i64, e: i64, f: i64) -> i64 {
    if number == libc::SYS_getrandom && IS_ON.load(Ordering::Relaxed) {
        // SAFETY: passes on the arguments of the caller.
        return unsafe { getrandom(a as *mut libc::c_void, b as usize, c as u32) } as i64;
    }
    // SAFETY: passes on the arguments of the caller.
    unsafe { direct::call(number, [a, b, c, d, e, f]) }
}

/// System calls without the C library, which would call this module again.
#[cfg(target_os = "linux")]
mod direct {
    use std::arch::asm;

    /// # Safety
    /// Same requirements as the system call.
    #[cfg(target_arch = "x86_64")]
    pub unsafe fn call(number: i64, arguments: [i64; 6]) -> i64 {
        let [a, b, c, d, e, f] = arguments;
        let result: i64;
        // SAFETY: follows the calling convention: the number is in rax, the arguments are in these registers,
        // and rcx and r11 are overwritten.
        unsafe {
            asm!("syscall", inlateout("rax") number => result, in("rdi") a, in("rsi") b, in("rdx") c, in("r10") d,
                in("r8") e, in("r9") f, lateout("rcx") _, lateout("r11") _, options(nostack));
        }
        super::to_libc_result(result)
    }

    /// # Safety
    /// Same requirements as the system call.
    #[cfg(target_arch = "aarch64")]
    pub unsafe fn call(number: i64, arguments: [i64; 6]) -> i64 {
        let [a, b, c, d, e, f] = arguments;
        let result: i64;
        // SAFETY: follows the calling convention: the number is in x8, and the arguments are in x0 to x5.
        unsafe {
            asm!("svc 0", in("x8") number, inlateout("x0") a => result, in("x1") b, in("x2") c, in("x3") d,
                in("x4") e, in("x5") f, options(nostack));
        }
        super::to_libc_result(result)
    }
}

/// Converts a negative result to -1 and sets `errno`, like the C library.
#[cfg(target_os = "linux")]
fn to_libc_result(result: i64) -> i64 {
    if (-4095..0).contains(&result) {
        // SAFETY: the pointer to this thread's `errno` is valid.
        unsafe { *libc::__errno_location() = -result as i32 };
        return -1;
    }
    result
}
