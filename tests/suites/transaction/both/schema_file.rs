//! Generates `crates/inbox/schema`. Definitions come from a migrated database, and comments from the existing file.

use std::collections::HashMap;
use std::{fs, mem};

use expect_test::expect_file;
use handstamp::migrate;
use sqlx::Row as _;

use super::{CATALOG_QUERY, SCHEMA_FILE, empty_database};

/// Comment lines by object and, for a column's comment, by column.
type Comments<'a> = HashMap<(&'a str, Option<&'a str>), Vec<&'a str>>;

#[tokio::test]
async fn the_schema_file_is_current_and_explains_every_object() {
    let database = empty_database().await;
    migrate(&database.pool).await.unwrap();
    let rows = sqlx::raw_sql(CATALOG_QUERY).fetch_all(&database.pool).await.unwrap();
    let definitions: Vec<String> = rows.iter().map(|row| format_definition(row.get(0))).collect();

    let existing = fs::read_to_string(SCHEMA_FILE).unwrap();
    let (header, body) = existing.split_once("\n\n").expect("a blank line ends the header");
    let comments = read_comments(body);
    let mut lines = vec![header];
    let mut unexplained = Vec::new();
    for definition in &definitions {
        let object = object_name(definition);
        if !comments.contains_key(&(object, None)) {
            unexplained.push(object);
        }
        lines.push("");
        for (index, line) in definition.lines().enumerate() {
            // A routine's definition already has the comments of its body.
            if index == 0 || is_table(definition) {
                let column = (index > 0).then(|| first_word(line));
                lines.extend(comments.get(&(object, column)).into_iter().flatten().copied());
            }
            lines.push(line);
        }
    }
    expect_file![SCHEMA_FILE].assert_eq(&(lines.join("\n") + "\n"));
    assert!(unexplained.is_empty(), "add a comment above each of {unexplained:?} in {SCHEMA_FILE}");
}

fn read_comments(body: &str) -> Comments<'_> {
    let mut comments = Comments::new();
    let mut pending = Vec::new();
    let mut object = "";
    for line in body.lines().filter(|line| !line.is_empty()) {
        if line.trim_start().starts_with("--") {
            pending.push(line);
            continue;
        }
        let column = if line.starts_with("CREATE ") {
            object = object_name(line);
            None
        } else {
            Some(first_word(line))
        };
        if !pending.is_empty() {
            comments.insert((object, column), mem::take(&mut pending));
        }
    }
    comments
}

/// Terminates a statement, and gives each column and constraint of a table its own line.
fn format_definition(definition: &str) -> String {
    if !is_table(definition) {
        return format!("{definition};");
    }
    // SQLite stores a migration's text, including its comments.
    let code = definition.lines().map(|line| line.split_once("--").map_or(line, |(code, _)| code));
    let words: Vec<&str> = code.flat_map(str::split_whitespace).collect();
    let statement = words.join(" ");
    let (start, rest) = statement.split_once('(').unwrap();
    let mut elements = Vec::new();
    let (mut depth, mut from) = (0, 0);
    for (index, character) in rest.char_indices() {
        match character {
            ',' | ')' if depth == 0 => {
                elements.push(rest[from..index].trim());
                from = index + 1;
                if character == ')' {
                    break;
                }
            }
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
    }
    format!("{start}(\n    {}\n){};", elements.join(",\n    "), &rest[from..])
}

fn is_table(definition: &str) -> bool {
    definition.starts_with("CREATE TABLE ")
}

/// Returns the first word of a `CREATE` statement that is not a keyword.
fn object_name(definition: &str) -> &str {
    definition.split([' ', '(', '\n']).find(|word| word.contains(char::is_lowercase)).unwrap()
}

fn first_word(line: &str) -> &str {
    line.split_whitespace().next().unwrap_or_default()
}
