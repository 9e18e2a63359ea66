use std::ptr;

/// The maximum number of stack frames to print.
const FRAMES: u8 = 64;

/// Logs a backtrace if this process crashes, because a crash in a C library leaves no other trace.
#[cfg(target_env = "gnu")]
pub fn log_crashes() {
    // SAFETY: a zeroed `sigaction` is a valid one, and the handler does as little as such a handler may. The first
    // call loads what `backtrace` needs, so that the handler does not.
    unsafe {
        libc::backtrace([ptr::null_mut(); 1].as_mut_ptr(), 1);
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = crashed as extern "C" fn(libc::c_int) as usize;
        // Run the handler once. After it returns, the default action terminates the process.
        action.sa_flags = libc::SA_RESETHAND | libc::SA_ONSTACK;
        for signal in [libc::SIGSEGV, libc::SIGBUS, libc::SIGABRT] {
            libc::sigaction(signal, &raw const action, ptr::null_mut());
        }
    }
}

#[cfg(not(target_env = "gnu"))]
pub fn log_crashes() {}

#[cfg(target_env = "gnu")]
extern "C" fn crashed(_signal: libc::c_int) {
    let mut frames = [ptr::null_mut(); FRAMES as usize];
    let text = b"crashed at (addr2line -e lab, nm lab)\n";
    // SAFETY: the buffers outlive the calls, none of which allocates.
    unsafe {
        libc::write(libc::STDERR_FILENO, text.as_ptr().cast(), text.len());
        let count = libc::backtrace(frames.as_mut_ptr(), FRAMES.into());
        libc::backtrace_symbols_fd(frames.as_ptr(), count, libc::STDERR_FILENO);
    }
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::process::Command;

    const CRASH: &str = "CRASH_OF_A_TEST";

    #[test]
    fn a_crash_logs_its_backtrace() {
        if env::var_os(CRASH).is_some() {
            super::log_crashes();
            // SAFETY: it is meant to crash, by the second: the handler continues behind a signal that was only sent.
            unsafe {
                libc::raise(libc::SIGSEGV);
                libc::raise(libc::SIGSEGV);
            }
        }
        let program = env::current_exe().expect("failed to find the current executable");
        let mut command = Command::new(program);
        command.args(["a_crash_logs_its_backtrace", "--nocapture"]).env(CRASH, "1");
        let output = command.output().expect("it starts");
        assert!(!output.status.success());
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(log.contains("crashed at") && log.contains("lab-"), "{log}");
    }
}
