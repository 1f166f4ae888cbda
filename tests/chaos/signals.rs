//! Signals that interrupt the system calls of a worker's threads, but are otherwise harmless.

use rustix::process::Signal;
use test_support::prelude::*;

const INTERVAL: Duration = ms(5);

/// Interrupts every worker with `signal`, again and again.
pub(crate) fn storm(workers: &[Child], duration: Duration, signal: fn(&Child)) {
    let start = Instant::now();
    while start.elapsed() < duration {
        workers.iter().for_each(signal);
        thread::sleep(INTERVAL);
    }
}

/// Needs no handler: on Linux, it interrupts every read that has a timeout.
pub(crate) fn stop_and_continue(worker: &Child) {
    worker.pause();
    worker.resume();
}

/// Sends `SIGWINCH`, which is ignored by default, to every thread. A signal for the whole process
/// would only ever interrupt the main thread.
#[cfg(target_os = "linux")]
pub(crate) fn notify(worker: &Child) {
    let threads = std::fs::read_dir(format!("/proc/{}/task", worker.pid())).unwrap();
    for thread in threads.map_while(Result::ok) {
        let id: libc::pid_t = thread.file_name().to_str().unwrap().parse().unwrap();
        // SAFETY: `tgkill` takes no pointers. It fails if the thread has left this process.
        #[allow(unsafe_code)]
        unsafe {
            libc::syscall(libc::SYS_tgkill, worker.pid(), id, Signal::WINCH.as_raw());
        }
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn notify(worker: &Child) {
    worker.signal(Signal::WINCH);
}
