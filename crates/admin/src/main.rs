//! The `handstamp-admin` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    handstamp_admin::main()
}
