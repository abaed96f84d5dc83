//! Memory and CPU usage of this process, and its memory limit, as reported by the operating system. The
//! figures may lag slightly.
//!
//! **Used** memory is memory that the kernel cannot reclaim: resident pages without a file. Pages of mapped
//! files do not count, because the kernel drops them first. The **limit** is the lowest limit of the
//! process's control groups (version 1 or 2), or the memory of the machine. The functions return `None` if
//! the system does not report a figure, and in the simulator.

use std::fs as real;
use std::path::{Path, PathBuf};

use flotilla_platform::process;

use crate::task::is_simulated;

/// Control groups of version 1 without a limit report a number above this value.
const UNLIMITED: u64 = 1 << 60;
/// Mount point of the control groups.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Returns the memory that this process uses, in bytes.
pub fn used() -> Option<u64> {
    if is_simulated() {
        return None;
    }
    process::used_memory()
}

/// Returns the memory that this process may use, in bytes.
pub fn limit() -> Option<u64> {
    if is_simulated() {
        return None;
    }
    let limits = own_groups("memory").into_iter().filter_map(|folder| {
        read(&folder, "memory.max").or_else(|| read(&folder, "memory.limit_in_bytes"))?.trim().parse().ok()
    });
    limits.filter(|limit| *limit < UNLIMITED).chain(process::machine_memory()).min()
}

/// Returns the CPU time of this process over all threads, in seconds.
pub fn cpu_seconds() -> f64 {
    process::cpu_time().as_secs_f64()
}

/// Returns the number of processors that this process may use.
pub fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns the CPU time per second that this process may use. Unlike [`processors`], it can be a fraction, as
/// in the limit of a container.
pub fn cpu_limit() -> f64 {
    let quotas = own_groups("cpu").into_iter().filter_map(|folder| {
        let version_1 = || Some(read(&folder, "cpu.cfs_quota_us")? + &read(&folder, "cpu.cfs_period_us")?);
        parse_quota(&read(&folder, "cpu.max").or_else(version_1)?)
    });
    quotas.reduce(f64::min).unwrap_or(processors() as f64).min(processors() as f64 + 1.0)
}

/// Returns the share of a processor that each runnable thread of this machine gets now; 1 if it is unknown.
pub fn processor_share() -> f64 {
    static PROCESSORS: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| {
        let counters = real::read_to_string("/proc/stat").unwrap_or_default();
        counters.lines().skip(1).filter(|line| line.starts_with("cpu")).count().max(1)
    });
    let runnable = || {
        let load = real::read_to_string("/proc/loadavg").ok()?;
        load.split([' ', '/']).nth(3)?.parse::<usize>().ok()
    };
    if is_simulated() {
        return 1.0;
    }
    *PROCESSORS as f64 / runnable().unwrap_or(0).max(*PROCESSORS) as f64
}

fn read(folder: &Path, file: &str) -> Option<String> {
    real::read_to_string(folder.join(file)).ok()
}

fn own_groups(controller: &str) -> Vec<PathBuf> {
    if is_simulated() {
        return Vec::new();
    }
    let groups = real::read_to_string("/proc/self/cgroup").unwrap_or_default();
    group_folders(Path::new(CGROUP_ROOT), &groups, controller)
}

/// Parses the quota and the period of a control group. Returns `None` if there is no limit.
fn parse_quota(text: &str) -> Option<f64> {
    let mut numbers =
        text.split_whitespace().map(|number| number.parse::<u32>().ok().filter(|number| *number > 0));
    Some(f64::from(numbers.next()??) / f64::from(numbers.next()??))
}

/// Returns the folders with the limits of a controller, for each control group in `groups` (the content of
/// `/proc/self/cgroup`) and its parents.
fn group_folders(mount_point: &Path, groups: &str, controller: &str) -> Vec<PathBuf> {
    let mut folders = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let root = match controllers {
            "" => mount_point.to_owned(),
            _ if controllers.split(',').any(|name| name == controller) => mount_point.join(controller),
            _ => continue,
        };
        // In a container, the path may be relative to the host, while the container's own group is mounted as
        // the root.
        let own_folder = root.join(path.trim_start_matches('/'));
        folders.extend(
            own_folder.ancestors().take_while(|folder| folder.starts_with(&root)).map(Path::to_owned),
        );
    }
    folders
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_memory_is_below_the_limit() {
        let used = used().unwrap();
        let limit = limit().unwrap();
        assert!(0 < used && used < limit && limit < UNLIMITED, "{used} of {limit}");
    }

    #[test]
    fn limits_of_parent_cgroups_apply() {
        let names = |groups: &str| -> Vec<String> {
            group_folders(Path::new("/g"), groups, "memory")
                .iter()
                .map(|file| crate::names::with_slashes(file.to_str().unwrap()))
                .collect()
        };
        assert_eq!(names("0::/a/b\n"), ["/g/a/b", "/g/a", "/g"]);
        assert_eq!(names("4:cpu,memory:/x\n3:cpuset:/\n"), ["/g/memory/x", "/g/memory"]);
        assert_eq!(names("0::/\nnonsense\n").len(), 1);
    }
}
