use std::fmt::{self, Display, Write as _};
use std::io::{self, ErrorKind, IsTerminal, Write};

use clap::Args;
use comfy_table::presets::ASCII_NO_BORDERS;
use comfy_table::{LineStyle, Table, TableStyle};
use serde::Serialize;
use serde_json::Value;

use super::error::CliError;
use super::printable::printable;
use handstamp_core::escape::needs_escape;

/// Prints each row on one line, so that `grep` finds whole rows.
const STYLE: TableStyle = ASCII_NO_BORDERS.row_separator(LineStyle::none());

/// Prints text, escaping characters that are unsafe in a terminal.
pub(super) fn text(text: impl Display) -> Result<(), CliError> {
    raw(printable(text.to_string().as_bytes()))
}

/// Prints text that is already safe. A closed pipe (`| head`) is not an error.
pub(super) fn raw(text: impl Display) -> Result<(), CliError> {
    match writeln!(io::stdout(), "{text}") {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(CliError::failed(format!("cannot write to standard output: {error}")))
        }
        _ => Ok(()),
    }
}

/// Prints one JSON document.
pub(super) fn json(value: &impl Serialize) -> Result<(), CliError> {
    let document = serde_json::to_string_pretty(value)
        .map_err(|error| CliError::failed(format!("cannot serialize the output as JSON: {error}")))?;
    // serde_json escapes only U+0000 to U+001F. The others occur only in strings, where an escape is lossless.
    raw(fmt::from_fn(|f| {
        document.chars().try_for_each(|char| {
            if char != '\n' && needs_escape(char) {
                write!(f, "\\u{:04x}", u32::from(char))
            } else {
                f.write_char(char)
            }
        })
    })
    .to_string())
}

/// The output format of a command that changes state.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct OutputFormat {
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl OutputFormat {
    /// Prints `document` with `--json`, and `sentence` otherwise.
    pub(super) fn print(self, sentence: impl Display, document: &Value) -> Result<(), CliError> {
        if self.json { json(document) } else { text(sentence) }
    }
}

/// Creates an empty table with these columns.
pub(super) fn table<const N: usize>(columns: [&str; N]) -> Table {
    let mut table = Table::new();
    table.load_style(STYLE).set_header(columns);
    table
}

/// Prints a table, or the message `empty` if it has no rows.
pub(super) fn table_or(table: &Table, empty: impl Display) -> Result<(), CliError> {
    if table.is_empty() { text(empty) } else { text(table.trim_fmt()) }
}

/// The options of a command that lists rows.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Listing {
    /// Maximum number of rows
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl Listing {
    /// Returns how many rows to fetch. The extra one shows whether the list goes on.
    pub(super) fn to_fetch(self) -> u32 {
        self.limit.saturating_add(1)
    }

    /// Prints the rows within the limit, as JSON or as a table.
    pub(super) fn print<Row, const N: usize>(
        self,
        rows: &[Row],
        document: impl Fn(&Row) -> Value,
        columns: [&str; N],
        cells: impl Fn(&Row) -> [String; N],
        empty: &str,
    ) -> Result<(), CliError> {
        let shown = rows.iter().take(self.limit as usize);
        if self.json {
            return json(&shown.map(document).collect::<Vec<_>>());
        }
        table_or(table(columns).add_rows(shown.map(cells)), empty)?;
        if rows.len() > self.limit as usize {
            text(format_args!("… and more; use --limit {} to see more rows", self.limit.saturating_mul(2)))?;
        }
        Ok(())
    }
}

/// Joins IDs with commas, truncating a long list.
pub(super) fn ids(ids: &[impl Display]) -> String {
    const SHOWN: usize = 20;
    let shown: Vec<_> = ids.iter().take(SHOWN).map(ToString::to_string).collect();
    let more = if ids.len() > SHOWN { ", …" } else { "" };
    format!("{}{more}", shown.join(", "))
}

/// Returns whether standard output is a terminal and `NO_COLOR` is unset or empty (<https://no-color.org>).
pub(super) fn is_coloured() -> bool {
    let unwanted = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    io::stdout().is_terminal() && !unwanted
}

/// Returns a progress bar on standard error, which stays hidden unless that is a terminal.
pub(crate) fn progress_bar(verb: &str, count: u64) -> indicatif::ProgressBar {
    let style = indicatif::ProgressStyle::with_template(&format!(
        "{verb} {{bar:30}} {{pos}}/{{len}} {{msg}} {{eta}}"
    ));
    indicatif::ProgressBar::new(count)
        .with_style(style.unwrap_or_else(|_| indicatif::ProgressStyle::default_bar()))
}
