//! Locates the manual, relative to `src`.
//!
//! `docs` is a symlink that `cargo package` replaces with a copy. Git checks it out as a plain file when
//! `core.symlinks` is false.

fn main() {
    let docs = if std::path::Path::new("docs").is_dir() { "../docs" } else { "../../docs" };
    println!("cargo::rustc-env=HANDSTAMP_DOCS={docs}");
    println!("cargo::rerun-if-changed=build.rs");
}
