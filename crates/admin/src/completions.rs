use clap::{Args, Command};
use clap_complete::Shell;

use super::error::CliError;
use super::output;

/// Print a shell completion script
#[derive(Debug, Args)]
pub(super) struct Completions {
    /// Shell to generate the script for
    shell: Shell,
}

impl Completions {
    pub(super) fn run(self, mut command: Command) -> Result<(), CliError> {
        // `generate` panics on a write error, such as a closed pipe.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "handstamp", &mut script);
        output::raw(String::from_utf8_lossy(&script).trim_end())
    }
}
