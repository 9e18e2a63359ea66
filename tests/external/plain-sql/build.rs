//! Extracts the page's Rust examples.

use std::error::Error;
use std::{env, fs};

const PAGE: &str = include_str!("../../../docs/guide/plain-sql.md");

fn main() -> Result<(), Box<dyn Error>> {
    let examples: String = PAGE.split("```").filter_map(|block| block.strip_prefix("rust,ignore")).collect();
    Ok(fs::write(env::var("OUT_DIR")? + "/examples.rs", examples)?)
}
