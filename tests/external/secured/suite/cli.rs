//! Runs the CLI in the secured environment, and checks all of its output for secrets.

use std::collections::BTreeMap;

use handstamp_tests::binary;
use tokio::process::Command;

use crate::servers::{PATIENCE, assert_no_secrets};

/// Holds the variables that differ from the test's own.
#[derive(Clone, Debug, Default)]
pub struct Cli(BTreeMap<&'static str, String>);

impl Cli {
    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.0.insert(name, value.into());
        self
    }

    pub fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(binary("handstamp"));
        command.args(arguments.split_whitespace()).envs(&self.0).kill_on_drop(true);
        command
    }

    /// Returns the output of a command that must succeed.
    pub async fn run(&self, arguments: &str) -> String {
        self.output(arguments, &[0]).await
    }

    pub async fn fails(&self, arguments: &str, expected: &str) {
        let text = self.output(arguments, &[1, 2]).await;
        assert!(text.contains(expected), "`{arguments}` with {self:?} does not say `{expected}`: {text}");
    }

    async fn output(&self, arguments: &str, codes: &[i32]) -> String {
        let output =
            tokio::time::timeout(PATIENCE, self.command(arguments).output()).await.expect(arguments).unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_no_secrets(&text);
        let status = output.status;
        assert!(
            status.code().is_some_and(|code| codes.contains(&code)),
            "`{arguments}` with {self:?}: {status}: {text}"
        );
        text
    }
}
