/// A statement that can be embedded in a PL/pgSQL block, split at its placeholders.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Statement<'a> {
    /// The replacement for the first keyword: `PERFORM` for `SELECT`, otherwise empty.
    pub(super) opening: &'static str,
    pub(super) pieces: Vec<Piece<'a>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Piece<'a> {
    Text(&'a str),
    /// A placeholder's number: 1 for `$1`.
    Argument(usize),
}

impl<'a> Statement<'a> {
    /// Parses a statement. Returns `None` if it could mean something else in a block, or has a placeholder outside
    /// `1..=arguments`.
    pub(super) fn parse(sql: &'a str, arguments: usize) -> Option<Self> {
        let mut words = 0;
        let (mut opening, mut pieces, mut start) = (None, Vec::new(), 0);
        let mut rest = Lexer { sql, at: 0 };
        let mut ended = false;
        while !rest.is_done() {
            let (at, token) = rest.next()?;
            if token != Token::Blank && (ended || (words == 0 && token != Token::Word)) {
                return None;
            }
            match token {
                Token::Blank | Token::Other => {}
                Token::End => {
                    pieces.push(Piece::Text(&sql[start..at]));
                    ended = true;
                }
                Token::Argument(number) => {
                    if !(1..=arguments).contains(&number) {
                        return None;
                    }
                    pieces.extend([Piece::Text(&sql[start..at]), Piece::Argument(number)]);
                    start = rest.at;
                }
                Token::Word => {
                    words += 1;
                    let word = sql[at..rest.at].to_ascii_lowercase();
                    match (words, &*word) {
                        (1, "insert" | "update" | "delete" | "merge") => {
                            (opening, start) = (Some(""), at);
                        }
                        (1, "select") => (opening, start) = (Some("PERFORM"), rest.at),
                        (2, "into") if opening == Some("") => {}
                        (1, _) | (_, "into" | "returning") => return None,
                        _ => {}
                    }
                }
            }
        }
        if !ended {
            pieces.push(Piece::Text(&sql[start..]));
        }
        Some(Self { opening: opening?, pieces })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token {
    /// White space or a comment.
    Blank,
    /// A keyword or a name without quotes.
    Word,
    Argument(usize),
    /// A semicolon.
    End,
    /// A string, a quoted name, an operator, a digit.
    Other,
}

/// A lexer that follows <https://www.postgresql.org/docs/current/sql-syntax-lexical.html>.
struct Lexer<'a> {
    sql: &'a str,
    at: usize,
}

impl Lexer<'_> {
    fn is_done(&self) -> bool {
        self.at == self.sql.len()
    }

    /// Returns the next token and its start, or `None` if the server might read it differently.
    fn next(&mut self) -> Option<(usize, Token)> {
        let start = self.at;
        let rest = &self.sql[start..];
        let first = rest.chars().next()?;
        let (token, length) = match first {
            // Only ASCII white space counts. The server treats other Unicode white space as letters.
            ' ' | '\t' | '\n' | '\r' | '\x0b' | '\x0c' => (Token::Blank, 1),
            '-' if rest.starts_with("--") => (Token::Blank, rest.find(['\n', '\r']).unwrap_or(rest.len())),
            '/' if rest.starts_with("/*") => (Token::Blank, comment(rest)?),
            ';' => (Token::End, 1),
            '\'' => (Token::Other, string(rest, '\'')?),
            '"' => (Token::Other, quoted(rest, '"')?),
            '$' => dollar(rest)?,
            _ if begins_word(first) => {
                let length = rest.find(|c| !continues_word(c)).unwrap_or(rest.len());
                // Prefixed strings such as `E'…'` have their own escaping rules.
                if rest[length..].starts_with('\'') && length <= 2 {
                    return None;
                }
                (Token::Word, length)
            }
            // A number includes its suffix, so that the `e5` in `1e5` is not read as a word.
            _ if first.is_ascii_digit() => {
                (Token::Other, rest.find(|c| !continues_word(c)).unwrap_or(rest.len()))
            }
            _ => (Token::Other, first.len_utf8()),
        };
        self.at += length;
        Some((start, token))
    }
}

fn begins_word(c: char) -> bool {
    c.is_alphabetic() || c == '_' || !c.is_ascii()
}

fn continues_word(c: char) -> bool {
    begins_word(c) || c.is_ascii_digit() || c == '$'
}

/// Returns the length of a quoted token, in which a doubled quote is an escape.
fn quoted(text: &str, quote: char) -> Option<usize> {
    let mut at = 1;
    loop {
        at += text[at..].find(quote)? + 1;
        if !text[at..].starts_with(quote) {
            return Some(at);
        }
        at += 1;
    }
}

/// Returns the length of a string literal. Rejects backslashes, whose meaning depends on `standard_conforming_strings`.
fn string(text: &str, quote: char) -> Option<usize> {
    let length = quoted(text, quote)?;
    (!text[..length].contains('\\')).then_some(length)
}

/// Returns the length of a block comment. Block comments can nest.
fn comment(text: &str) -> Option<usize> {
    let (mut depth, mut at) = (0_usize, 0);
    loop {
        let rest = &text[at..];
        at += if rest.starts_with("/*") {
            depth += 1;
            2
        } else if rest.starts_with("*/") {
            depth -= 1;
            2
        } else {
            rest.chars().next()?.len_utf8()
        };
        if depth == 0 {
            return Some(at);
        }
    }
}

/// Reads a placeholder or a `$tag$`-quoted string.
fn dollar(text: &str) -> Option<(Token, usize)> {
    let digits = text[1..].find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len() - 1);
    if digits > 0 {
        if text[1 + digits..].starts_with(continues_word) {
            return None;
        }
        return Some((Token::Argument(text[1..=digits].parse().ok()?), 1 + digits));
    }
    let tag = 1 + text[1..].find('$')? + 1;
    if !text[1..tag - 1].chars().all(|c| continues_word(c) && c != '$') {
        return None;
    }
    let (opening, inside) = text.split_at(tag);
    Some((Token::Other, tag + inside.find(opening)? + tag))
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;

    /// Renders the parsed statement with `<1>` in place of `$1`.
    fn taken_apart(sql: &str, arguments: usize) -> Option<String> {
        let statement = Statement::parse(sql, arguments)?;
        let pieces = statement.pieces.iter().map(|piece| match piece {
            Piece::Text(text) => (*text).to_owned(),
            Piece::Argument(number) => format!("<{number}>"),
        });
        Some(iter::once(statement.opening.to_owned()).chain(pieces).collect())
    }

    #[test]
    fn arguments_are_found() {
        for (sql, expected) in [
            ("UPDATE a SET b=$1 WHERE c=$2::int8", "UPDATE a SET b=<1> WHERE c=<2>::int8"),
            ("insert into a values ($2,$1)", "insert into a values (<2>,<1>)"),
            (" /* a */ DELETE FROM a WHERE b = $1 ; -- done", "DELETE FROM a WHERE b = <1> "),
            ("SELECT credit($1, $2)", "PERFORM credit(<1>, <2>)"),
            ("MERGE INTO a USING b ON $1", "MERGE INTO a USING b ON <1>"),
        ] {
            assert_eq!(taken_apart(sql, 2).as_deref(), Some(expected), "{sql}");
        }
    }

    #[test]
    fn quoted_placeholders_are_unchanged() {
        for sql in [
            "INSERT INTO a VALUES ('$1', 'it''s $1')",
            "INSERT INTO \"$1\" VALUES (1)",
            "INSERT INTO \"a\"\"$1\" VALUES (1)",
            "UPDATE a SET b = 1 -- $1",
            "UPDATE a SET b = /* /* */ $1 */ 2",
            "INSERT INTO a VALUES ($$ $1 ' $$, $a$ $1 $$ ; $a$)",
            "UPDATE a$1 SET ü$1 = 1e5",
            "UPDATE a\u{a0}$1 SET b = 1",
        ] {
            assert_eq!(taken_apart(sql, 0).as_deref(), Some(sql));
        }
    }

    #[test]
    fn ambiguous_statements_are_excluded_from_blocks() {
        for sql in [
            "",
            "COMMIT",
            "WITH a AS (SELECT 1) UPDATE b SET c = 1",
            "INSERT INTO a VALUES (1) RETURNING b",
            "SELECT 1 INTO a",
            "UPDATE a SET b = 1; DELETE FROM a",
            "UPDATE a SET b = 1;;",
            "UPDATE a SET b = '\\'",
            "UPDATE a SET b = E'\\''",
            "UPDATE a SET b = U&'\\0061'",
            "UPDATE a SET b = 'open",
            "UPDATE a SET b = \"open",
            "UPDATE a SET b = 1 /* open",
            "UPDATE a SET b = $open$ ",
            "UPDATE a SET b = $3",
            "UPDATE a SET b = $0",
            "UPDATE a SET b = $1c",
            "UPDATE a SET b = $99999999999999999999",
        ] {
            assert_eq!(taken_apart(sql, 2), None, "{sql}");
        }
    }
}
