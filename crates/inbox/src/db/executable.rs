//! Identifies the running program by its executable's content, so that a restart is not another build.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::sync::OnceLock;

use sha2::{Digest as _, Sha256};
use tracing::warn;

use handstamp_flow::Build;

/// The build of a process that has no worker, or cannot read its executable.
const UNKNOWN: Build = Build(0);

/// These bits of a build are zero, so that a crash marker can tell its processes apart.
pub(crate) const SPARE_BITS: i64 = 0xff_ffff;

static EXECUTABLE: OnceLock<io::Result<File>> = OnceLock::new();
static BUILD: OnceLock<Build> = OnceLock::new();

/// Opens the executable before a deploy can replace it. A worker calls this when it starts.
pub fn open() {
    EXECUTABLE.get_or_init(|| std::env::current_exe().and_then(File::open));
}

/// Returns this process's build. Few processes need it, so only the first call reads the executable.
pub async fn current() -> Build {
    let Some(executable) = EXECUTABLE.get() else { return UNKNOWN };
    let read = move || {
        let build = executable.as_ref().map_err(|error| error.kind().into()).and_then(hash);
        build.unwrap_or_else(|error| {
            warn!(%error, "cannot read this program's executable, so its deploys release no dead letters");
            UNKNOWN
        })
    };
    match known() {
        Some(build) => build,
        None => tokio::task::spawn_blocking(move || *BUILD.get_or_init(read)).await.unwrap_or(UNKNOWN),
    }
}

/// Returns this process's build, if [`current`] has read it.
pub fn known() -> Option<Build> {
    BUILD.get().copied()
}

fn hash(executable: &File) -> io::Result<Build> {
    let (mut reader, mut digest) = (BufReader::with_capacity(1 << 20, executable), Sha256::new());
    while let chunk @ [_, ..] = reader.fill_buf()? {
        let length = chunk.len();
        digest.update(chunk);
        reader.consume(length);
    }
    Ok(Build(digest.finalize().first_chunk().copied().map_or(0, i64::from_be_bytes) & !SPARE_BITS))
}
