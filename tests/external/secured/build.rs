//! Extracts the README's program, so that the tests run it as written.

use std::path::Path;
use std::{env, fs};

const README: &str = "../../../README.md";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={README}");
    let readme = fs::read_to_string(README)?;
    let mut blocks =
        readme.split("```").filter_map(|block| Some(block.strip_prefix("rust")?.split_once('\n')?.1));
    let program = blocks.find(|code| code.contains("fn main(")).ok_or("the README has no program")?;
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("readme.rs"), program)?)
}
