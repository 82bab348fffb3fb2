//! Process utilities: CPU and memory accounting, CPU affinity, and clean-up of children and temporary directories on
//! every exit except SIGKILL.
//!
//! Only children started here are signalled, by process ID.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::{Mutex, atomic::Ordering},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use forebay_chaos::harness::INTERRUPTED;
use forebay_fixtures::process::Process;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Children and directories to clean up if a signal terminates this process.
static CLEANUP_LIST: Mutex<(Vec<u32>, Vec<PathBuf>)> = Mutex::new((Vec::new(), Vec::new()));

/// Returns the user and system CPU time of the calling thread.
pub fn thread_cpu() -> Duration {
    // SAFETY: `rusage` contains only integers, so all zeros is a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: getrusage fills the struct it is given.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, &mut usage) };
    let time = |value: libc::timeval| Duration::new(value.tv_sec as u64, value.tv_usec as u32 * 1000);
    time(usage.ru_utime) + time(usage.ru_stime)
}

/// Partitions the CPUs between the servers and the load generator, so that results do not measure their contention for
/// a CPU. Dropping it restores the calling thread's affinity.
#[derive(Debug)]
pub struct CpuPartition {
    all: CpuSet,
    /// The load generator's CPUs, or `None` if the servers have all of them.
    load: Option<CpuSet>,
}

impl CpuPartition {
    /// Gives servers started from now on all CPUs but one.
    ///
    /// # Errors
    /// Fails if the CPU affinity cannot be read or set.
    pub fn for_servers() -> Result<Self> {
        Self::with_servers_on((sched_getaffinity(None)?.count() as usize - 1).max(1))
    }

    /// Gives servers started from now on this many CPUs, and reserves the rest for the load.
    ///
    /// # Errors
    /// See [`CpuPartition::for_servers`].
    pub fn with_servers_on(processors: usize) -> Result<Self> {
        let all = sched_getaffinity(None)?;
        let (mut servers, mut load) = (CpuSet::new(), all);
        for processor in (0..CpuSet::MAX_CPU).filter(|processor| all.is_set(*processor)).take(processors) {
            servers.set(processor);
            load.unset(processor);
        }
        sched_setaffinity(None, &servers)?;
        Ok(Self { all, load: (load.count() > 0).then_some(load) })
    }

    /// Moves the calling thread to the reserved CPUs, once the servers have started. Returns whether there are any.
    ///
    /// # Errors
    /// See [`CpuPartition::for_servers`].
    pub fn pin_load(&self) -> Result<bool> {
        self.load.iter().try_for_each(|load| sched_setaffinity(None, load))?;
        Ok(self.load.is_some())
    }
}

impl Drop for CpuPartition {
    fn drop(&mut self) {
        // This should not fail, since it restores the earlier affinity.
        let _ = sched_setaffinity(None, &self.all);
    }
}

/// Returns the user and system CPU time of all threads of a process.
///
/// # Errors
/// Fails if the process is not running.
pub fn process_cpu(pid: u32) -> Result<Duration> {
    let id = libc::pid_t::try_from(pid).context("a process id")?;
    let (mut clock, mut used) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: both calls write only to local variables that outlive them.
    let succeeded =
        unsafe { libc::clock_getcpuclockid(id, &mut clock) == 0 && libc::clock_gettime(clock, &mut used) == 0 };
    ensure!(succeeded, "cannot read the CPU time of process {pid}: it is not running");
    Ok(Duration::new(used.tv_sec.try_into()?, used.tv_nsec.try_into()?))
}

/// Returns the resident memory of a process in bytes.
///
/// # Errors
/// Fails if the process is not running.
pub fn resident_bytes(pid: u32) -> Result<u64> {
    memory_status(pid, "VmRSS:")
}

/// As [`resident_bytes`], for the highest value so far.
pub(crate) fn peak_resident_bytes(pid: u32) -> Result<u64> {
    memory_status(pid, "VmHWM:")
}

fn memory_status(pid: u32, key: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).with_context(|| format!("process {pid}"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(key));
    let kib = line.and_then(|line| line.split_ascii_whitespace().next()?.parse::<u64>().ok());
    Ok(kib.ok_or_else(|| anyhow!("process {pid} has no {key} line"))? * 1024)
}

/// A child process that is killed on drop. If this process gets SIGKILL, the kernel kills the child too, unless the
/// child has changed its credentials. A server that impersonates its callers does that, and must be killed manually.
#[derive(Debug)]
pub struct ChildGuard(pub Process);

impl ChildGuard {
    /// Starts a command with its output in the file `log`. Call it on the main thread.
    ///
    /// # Errors
    /// Fails if the program cannot be started.
    pub fn start(mut command: Command, log: &Path) -> Result<Self> {
        let _ = fs::remove_file(log);
        let child = Process::spawn(&mut command, log)?;
        update_cleanup_list(|(children, _)| children.push(child.id()));
        Ok(Self(child))
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        update_cleanup_list(|(children, _)| children.retain(|child| *child != self.0.id()));
    }
}

/// A temporary directory that is removed on drop or on a terminating signal.
#[derive(Debug)]
pub struct Scratch(tempfile::TempDir);

impl Scratch {
    /// Creates a directory in `parent`.
    ///
    /// # Errors
    /// Fails if `parent` is not writable.
    pub fn new(parent: &Path) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("forebay-benches-").tempdir_in(parent);
        let directory = directory.with_context(|| format!("creating a directory in {}", parent.display()))?;
        update_cleanup_list(|(_, directories)| directories.push(directory.path().to_owned()));
        Ok(Self(directory))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

/// Makes SIGINT, SIGTERM and SIGHUP kill the children and remove the directories before exiting. Call it before
/// starting any thread. With `is_harness`, the first signal only interrupts the chaos harness, which cleans up itself.
pub fn clean_up_on_signals(is_harness: bool) {
    // SAFETY: a signal set is plain memory, and the calls change only this thread's mask, which later threads inherit.
    let signals = unsafe {
        let mut signals: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut signals);
        for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
            libc::sigaddset(&mut signals, signal);
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, &signals, std::ptr::null_mut());
        signals
    };
    std::thread::spawn(move || {
        let mut signal = 0;
        // SAFETY: both outlive the call.
        let mut wait = || unsafe { libc::sigwait(&signals, &mut signal) };
        wait();
        if is_harness {
            eprintln!("stopping; a second signal exits at once, and leaves namespaces and mounts behind");
            INTERRUPTED.store(true, Ordering::Relaxed);
            wait();
        }
        update_cleanup_list(|(children, directories)| {
            for child in children.iter() {
                // SAFETY: kill takes numbers; a child is taken off the list before it is reaped.
                unsafe { libc::kill(*child as libc::pid_t, libc::SIGKILL) };
            }
            for directory in directories.iter() {
                let _ = fs::remove_dir_all(directory);
            }
            std::process::exit(128 + signal);
        });
    });
}

fn update_cleanup_list(change: impl FnOnce(&mut (Vec<u32>, Vec<PathBuf>))) {
    change(&mut CLEANUP_LIST.lock().unwrap_or_else(std::sync::PoisonError::into_inner));
}

/// Lets this process, and those that it starts, open as many files as the hard limit allows.
pub(crate) fn raise_descriptor_limit() -> Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    Ok(setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_memory_and_cpu_time_are_readable() {
        let pid = std::process::id();
        assert!(resident_bytes(pid).unwrap() > 4096);
        let before = process_cpu(pid).unwrap();
        assert!((0..1 << 20).map(std::hint::black_box).sum::<u64>() > 0);
        assert!(process_cpu(pid).unwrap() > before, "CPU time is finer than clock ticks");
    }
}
