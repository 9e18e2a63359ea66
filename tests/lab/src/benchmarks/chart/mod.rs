//! Charts of the results.

mod axis;
mod draw;
pub mod latency;

use std::path::Path;

use anyhow::Result;

pub use draw::number;

/// Panels beside each other, each with its own axis.
pub struct Chart {
    pub title: String,
    pub subtitle: String,
    /// The legend of the bars.
    pub legend: String,
    pub panels: Vec<Panel>,
}

pub struct Panel {
    /// The quantity and its unit.
    pub title: String,
    pub groups: Vec<Group>,
}

/// The bars of one variant.
pub struct Group {
    /// The lines of its label.
    pub label: Vec<String>,
    /// Every run; the bar is as high as their median.
    pub runs: Vec<f64>,
}

impl Chart {
    pub fn write(&self, path: &Path) -> Result<()> {
        draw::write(self, path)
    }
}

/// Returns the legend for bars whose runs are shown as dots.
pub fn median_of(runs: usize) -> String {
    if runs == 1 { "single run".to_owned() } else { format!("median of {runs} runs") }
}
