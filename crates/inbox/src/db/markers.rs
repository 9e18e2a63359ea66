//! Translates the markers in a shared statement. The set is closed: what needs more gets a second text.
//!
//! | Marker | Meaning |
//! |---|---|
//! | `{now}` | The transaction's time, as the timestamp columns store it. |
//! | `{now + N}` | That time plus `N` seconds. |
//! | `{statement_time}` | The statement's time, in the same form. |
//! | `{micros T}`, `{from_micros N}` | A timestamp in Unix microseconds, and the reverse. |
//! | `{unix T}` | A timestamp, or the difference of two, in seconds. |
//! | `{unix_now}` | The time in whole Unix seconds. |
//! | `{unix_ms}` | The statement's time in whole Unix milliseconds. |
//! | `{repeats}` | The `due_ms` of a repeating timer. |
//! | `{clock}` | The current time, as the columns of external calls store it. |
//! | `{clock + N}` | That time plus `N` milliseconds. |
//! | `x {in $N}` | Whether `x` is in a list. |
//! | `{empty}` | The empty list. |
//! | `{greatest A, B}`, `{least A, B}` | The greater or lesser value, ignoring nulls. |
//! | `{bytes HEX}` | A constant byte string. |
//! | `{position A, B}` | Where the bytes `B` start in `A`, counted from 1, or 0. |
//! | `{indexed NAME}` | The index that SQLite must use for the table before it. |
//! | `{FOR …}` | A row lock. SQLite needs none, because it has one writer. |
//!
//! Markers nest. Casts such as `::int8` are dropped on SQLite, so they must not change a value.

/// The SQL that a database understands. It has no `==`, so that each choice must name every database.
#[derive(Clone, Copy, Debug)]
pub enum Syntax {
    Postgres,
    Sqlite,
}

/// The `due_ms` of a repeating timer, which no search for due timers reaches.
pub const REPEATS: i64 = 253_402_300_799_000;
const SQLITE_CLOCK: &str = "CAST(unixepoch('subsec') * 1000 AS INTEGER)";

/// Replaces the markers in `text`, and leaves other braces as they are.
pub(super) fn render(text: &str, syntax: Syntax) -> String {
    let mut text = match syntax {
        Syntax::Postgres => text.to_owned(),
        Syntax::Sqlite => without_casts(text),
    };
    // Going backwards replaces an inner marker before the one that contains it.
    let mut end = text.len();
    while let Some(open) = text[..end].rfind('{') {
        if let Some(close) = text[open..].find('}').map(|length| open + length)
            && let Some(expression) = expand(&text[open + 1..close], syntax)
        {
            text.replace_range(open..=close, &expression);
        }
        end = open;
    }
    text
}

fn expand(marker: &str, syntax: Syntax) -> Option<String> {
    let (name, argument) = marker.split_once(' ').unwrap_or((marker, ""));
    let (postgres, sqlite) = match (name, argument.strip_prefix("+ ")) {
        ("now", None) if argument.is_empty() => ("now()".into(), "unixepoch()".into()),
        ("now", Some(n)) => (format!("now() + make_interval(secs => {n})"), format!("unixepoch() + {n}")),
        ("statement_time", _) => ("statement_timestamp()".into(), "unixepoch()".into()),
        ("micros", _) => {
            (format!("(extract(epoch FROM {argument}) * 1000000)::int8"), format!("{argument} * 1000000"))
        }
        ("from_micros", _) => (
            format!("timestamptz 'epoch' + {argument}::int8 * interval '1 microsecond'"),
            format!("{argument} / 1000000"),
        ),
        ("indexed", _) => (String::new(), format!("INDEXED BY handstamp.{argument}")),
        ("unix", _) => (format!("extract(epoch FROM {argument})::int8"), argument.into()),
        ("unix_now", _) => ("floor(extract(epoch FROM now()))::int8".into(), "unixepoch()".into()),
        ("unix_ms", _) => {
            ("floor(extract(epoch FROM statement_timestamp()) * 1000)::int8".into(), SQLITE_CLOCK.into())
        }
        ("repeats", _) => (REPEATS.to_string(), REPEATS.to_string()),
        ("clock", None) if argument.is_empty() => ("clock_timestamp()".into(), SQLITE_CLOCK.into()),
        ("clock", Some(n)) => {
            (format!("clock_timestamp() + {n} * interval '1 ms'"), format!("{SQLITE_CLOCK} + {n}"))
        }
        ("in", _) => (format!("= ANY ({argument})"), format!("IN (SELECT value FROM json_each({argument}))")),
        ("empty", _) => ("'{}'".into(), "'[]'".into()),
        ("greatest", _) => {
            (format!("GREATEST({argument})"), format!("coalesce(max({argument}), {argument})"))
        }
        ("least", _) => (format!("LEAST({argument})"), format!("coalesce(min({argument}), {argument})")),
        ("bytes", _) => (format!("decode('{argument}', 'hex')"), format!("x'{argument}'")),
        ("position", _) => (format!("pg_catalog.position({argument})"), format!("instr({argument})")),
        ("FOR", _) => (marker.into(), String::new()),
        _ => return None,
    };
    Some(match syntax {
        Syntax::Postgres => postgres,
        Syntax::Sqlite => sqlite,
    })
}

fn without_casts(text: &str) -> String {
    let mut parts = text.split("::");
    let first = parts.next();
    let rest = parts.map(|part| {
        part.trim_start_matches(|letter: char| letter.is_ascii_alphanumeric()).trim_start_matches("[]")
    });
    first.into_iter().chain(rest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_renders(text: &str, postgres: &str, sqlite: &str) {
        assert_eq!(render(text, Syntax::Postgres), postgres);
        assert_eq!(render(text, Syntax::Sqlite), sqlite);
    }

    #[test]
    fn renders_times() {
        assert_renders("a = {now}, b = {now}", "a = now(), b = now()", "a = unixepoch(), b = unixepoch()");
        assert_renders("{now + $2::int4}", "now() + make_interval(secs => $2::int4)", "unixepoch() + $2");
        assert_renders("{unix min(at)}", "extract(epoch FROM min(at))::int8", "min(at)");
        assert_renders("{unix_now} / 10", "floor(extract(epoch FROM now()))::int8 / 10", "unixepoch() / 10");
        assert_renders("{clock}", "clock_timestamp()", SQLITE_CLOCK);
        assert_renders(
            "{clock + $3}",
            "clock_timestamp() + $3 * interval '1 ms'",
            "CAST(unixepoch('subsec') * 1000 AS INTEGER) + $3",
        );
    }

    #[test]
    fn renders_lists() {
        assert_renders(
            "$1::int8[] = {empty} OR id {in $1}",
            "$1::int8[] = '{}' OR id = ANY ($1)",
            "$1 = '[]' OR id IN (SELECT value FROM json_each($1))",
        );
    }

    #[test]
    fn greatest_and_least_ignore_nulls() {
        assert_renders("{greatest a, $1}", "GREATEST(a, $1)", "coalesce(max(a, $1), a, $1)");
        assert_renders("{least a, $1}", "LEAST(a, $1)", "coalesce(min(a, $1), a, $1)");
    }

    #[test]
    fn sqlite_drops_row_locks_and_casts() {
        assert_renders("LIMIT 1 {FOR UPDATE OF d}", "LIMIT 1 FOR UPDATE OF d", "LIMIT 1 ");
        assert_renders("($8::text::int8multirange, 1)", "($8::text::int8multirange, 1)", "($8, 1)");
    }

    #[test]
    fn markers_nest() {
        assert_renders("{unix {now} - at}", "extract(epoch FROM now() - at)::int8", "unixepoch() - at");
    }

    #[test]
    fn other_braces_are_unchanged() {
        for text in ["iif($6 > 0, '{[0,' || $6 || ')}', '{}')", "{now - 1}", "{unknown}", "{now"] {
            assert_renders(text, text, text);
        }
    }
}
