use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// A user's Cargo project in its own directory. Dependencies are built once for all projects, offline.
pub struct Project {
    directory: TempDir,
}

/// A project's manifest settings.
#[derive(Clone, Copy, Debug)]
pub struct Manifest<'a> {
    /// The edition.
    pub edition: &'a str,
    /// The name under which it depends on handstamp.
    pub handstamp: &'a str,
}

impl Project {
    /// A library with this source.
    #[must_use]
    pub fn new(manifest: Manifest<'_>, source: &str) -> Self {
        let Manifest { edition, handstamp } = manifest;
        let project = Self { directory: tempfile::tempdir().expect("a temporary directory") };
        let runtime = workspace().join("runtime");
        let text = format!(
            r#"[package]
name = "adopter"
version = "1.0.0"
edition = "{edition}"

[workspace]

[dependencies.{handstamp}]
package = "handstamp"
path = '{runtime}'
default-features = false
features = ["postgres"]

[dependencies]
serde = {{ version = "1", features = ["derive"] }}
sqlx = {{ version = "0.9", default-features = false, features = ["runtime-tokio", "postgres"] }}
"#,
            runtime = runtime.display()
        );
        project.write("Cargo.toml", &text);
        // Use the workspace's locked versions, which are available offline.
        let lock = fs::read_to_string(workspace().join("Cargo.lock")).expect("the workspace has a lock file");
        project.write("Cargo.lock", &lock);
        project.write_source(source);
        project
    }

    /// Replaces the source.
    pub fn write_source(&self, source: &str) {
        self.write("src/lib.rs", source);
    }

    /// Runs `cargo check`.
    ///
    /// # Errors
    /// What the compiler said, if that was anything, warnings included.
    pub fn check(&self) -> Result<(), String> {
        self.check_in(&[])
    }

    /// Runs `cargo check` with these variables in its environment.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub fn check_in(&self, environment: &[(&str, &str)]) -> Result<(), String> {
        let output = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
            .args(["check", "--offline", "--quiet"])
            .current_dir(self.directory.path())
            .env("CARGO_TARGET_DIR", workspace().join("target"))
            .env("CARGO_INCREMENTAL", "0")
            .env_remove("RUSTFLAGS")
            .envs(environment.iter().copied())
            .output()
            .expect("cargo runs");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() && said.is_empty() { Ok(()) } else { Err(said) }
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.directory.path().join(file);
        fs::create_dir_all(path.parent().expect("it is in a directory")).expect("directories are made");
        fs::write(path, text).expect("files are written");
    }
}

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the tests are in the workspace").to_owned()
}
