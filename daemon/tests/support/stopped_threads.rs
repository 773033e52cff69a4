//! Stops single threads of a node from outside.

use super::wait::wait_until;
use nix::libc::{self, c_int, c_long};
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use std::fs;
use std::sync::mpsc;
use std::thread::JoinHandle;

/// Single threads that are stopped with ptrace, because nothing in the program can stop them. They continue when this value is dropped: the
/// kernel releases traced threads when their tracer thread ends.
pub(crate) struct StoppedThreads {
    release: Option<mpsc::Sender<()>>,
    tracer: Option<JoinHandle<()>>,
}

impl StoppedThreads {
    /// Stops the threads of a process that have this name.
    pub(crate) fn named(process: u32, name: &str) -> StoppedThreads {
        let tasks = fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten();
        let named =
            tasks.filter(|task| fs::read_to_string(task.path().join("comm")).is_ok_and(|own| own.trim() == name));
        let threads: Vec<i32> = named.map(|task| task.file_name().to_str().unwrap().parse().unwrap()).collect();
        assert!(!threads.is_empty(), "no thread is called {name}");
        StoppedThreads::stop(process.try_into().unwrap(), threads)
    }

    /// Stops the threads at a moment when all of them wait for work. A thread that is stopped while it holds a lock would block others,
    /// possibly the one that reports to the service manager. That would end the node as well, but later.
    pub(crate) fn stop(process: i32, threads: Vec<i32>) -> StoppedThreads {
        let (release, released) = mpsc::channel::<()>();
        let (tell, reported) = mpsc::channel();
        let tracer = std::thread::spawn(move || {
            for &thread in &threads {
                ptrace::seize(Pid::from_raw(thread), ptrace::Options::empty()).unwrap();
            }
            wait_until("all of them wait for work", || {
                for &thread in &threads {
                    ptrace::interrupt(Pid::from_raw(thread)).unwrap();
                    waitpid(Pid::from_raw(thread), Some(WaitPidFlag::__WALL)).unwrap();
                }
                let busy: Vec<i32> = threads.iter().copied().filter(|thread| !is_waiting(process, *thread)).collect();
                if busy.is_empty() {
                    return Ok(());
                }
                for &thread in &threads {
                    ptrace::cont(Pid::from_raw(thread), None).unwrap();
                }
                Err(format!("{busy:?} do something"))
            });
            tell.send(()).unwrap();
            // The call fails when the other end is dropped.
            assert!(released.recv().is_err());
        });
        reported.recv().expect("the threads can be stopped");
        StoppedThreads { release: Some(release), tracer: Some(tracer) }
    }
}

/// Returns whether a stopped thread was interrupted while it waited for an event or another thread. A thread that wakes another one is in
/// the same system call, but holds the lock of their channel.
fn is_waiting(process: i32, thread: i32) -> bool {
    const WAIT_SYSCALLS: &[c_long] = &[
        libc::SYS_epoll_pwait,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_epoll_wait,
        // A wait with a timeout that was interrupted before.
        libc::SYS_restart_syscall,
    ];
    let call = fs::read_to_string(format!("/proc/{process}/task/{thread}/syscall")).unwrap();
    // The line contains the number of the system call, then its arguments in hexadecimal. A thread outside a system call has no number.
    let mut words = call.split_whitespace();
    let Some(number) = words.next().and_then(|number| number.parse::<c_long>().ok()) else { return false };
    let operation = words.nth(1).and_then(|word| c_int::from_str_radix(word.trim_start_matches("0x"), 16).ok());
    let for_another =
        |operation| matches!(operation & libc::FUTEX_CMD_MASK, libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET);
    WAIT_SYSCALLS.contains(&number) || (number == libc::SYS_futex && operation.is_some_and(for_another))
}

impl Drop for StoppedThreads {
    fn drop(&mut self) {
        self.release.take();
        if let Some(tracer) = self.tracer.take() {
            // A tracer that failed has already released its threads.
            drop(tracer.join());
        }
    }
}
