//! Gives each test its own process, because metrics and crash isolation are global to one.

use std::env;
use std::pin::Pin;
use std::process::Command;

/// Nextest sets this, and so does [`rerun`].
const MODE: (&str, &str) = ("NEXTEST_EXECUTION_MODE", "process-per-test");

/// Declares tests, each as `name: future;`.
macro_rules! tests {
    ($($name:ident: $future:expr;)*) => {$(
        #[test]
        fn $name() {
            crate::own_process::run(concat!(module_path!(), "::", stringify!($name)), Box::pin($future));
        }
    )*};
}
pub(crate) use tests;

/// Returns a command that runs only the test with this full path.
pub fn rerun(path: &str) -> Command {
    let (_, name) = path.split_once("::").expect("the path starts with the crate");
    let mut command = Command::new(env::current_exe().expect("the test binary"));
    command.args(["--exact", name, "--nocapture"]).env(MODE.0, MODE.1);
    command
}

pub fn run(path: &str, test: Pin<Box<dyn Future<Output = ()>>>) {
    if env::var(MODE.0).is_ok_and(|mode| mode == MODE.1) {
        tracing_subscriber::fmt().with_ansi(false).with_max_level(tracing::Level::WARN).init();
        crate::recorder::install();
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(test);
    } else {
        let output = rerun(path).output().expect("the test binary starts");
        let (stdout, stderr) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success() && stdout.contains(" 1 passed"), "{stdout}{stderr}");
    }
}
