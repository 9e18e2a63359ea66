//! Expands the cases in `tests/attribute/ui` without the compiler, and compares the errors with each case's `.stderr`.
//!
//! `.ci/run compile-errors` compiles the same cases, and also checks the errors that rustc adds.

use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::{Delimiter, Span, TokenStream, TokenTree};
use syn::{LitStr, Meta};

use crate::consumers::consumers;
use crate::expand::idempotent;

/// An error that a macro returned. Lines and columns count from 1, as rustc's do.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReportedError {
    line: usize,
    column: usize,
    message: String,
}

/// An error in a `.stderr` file, with no code, label or remark: all that `compile_error!` can produce.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RecordedError {
    line: usize,
    column: usize,
    message: String,
    /// The number of underlined characters.
    width: usize,
}

impl RecordedError {
    /// Returns `None` if rustc worded any part of the diagnostic.
    fn parse(diagnostic: &str) -> Option<Self> {
        let lines: Vec<_> = diagnostic.lines().collect();
        let [heading, location, snippet @ ..] = lines.as_slice() else { return None };
        let message = heading.strip_prefix("error: ")?.to_owned();
        let mut position = location.rsplit(':');
        let (column, line) = (position.next()?.parse().ok()?, position.next()?.parse().ok()?);
        let mut width = 0;
        for text in snippet {
            let is_source = text.trim_start().starts_with(|first: char| first.is_ascii_digit());
            if !is_source {
                if text.contains(char::is_alphabetic) {
                    return None;
                }
                width += text.matches('^').count();
            }
        }
        Some(Self { line, column, message, width })
    }

    /// Also accepts the last underlined character. For an error at the end of a group whose span the macro has set, the
    /// compiler points at the whole group, and `proc_macro2` at its closing delimiter.
    fn is(&self, reported: &ReportedError) -> bool {
        self.message == reported.message
            && self.line == reported.line
            && (self.column == reported.column || self.column + self.width == reported.column + 1)
    }
}

#[test]
fn every_case_has_its_recorded_messages_and_positions() {
    let cases = cases(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/attribute/ui"));
    assert!(!cases.is_empty(), "there are no cases");
    let differences: Vec<_> = cases.iter().filter_map(|case| difference(case)).collect();
    assert!(
        differences.is_empty(),
        "{}\nIf that is intended, run `TRYBUILD=overwrite .ci/run compile-errors`.",
        differences.join("\n")
    );
}

fn cases(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder of cases") {
        let path = entry.expect("a readable entry").path();
        if path.is_dir() {
            found.extend(cases(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found
}

/// Describes how a case's errors differ from its record, if they do.
fn difference(case: &Path) -> Option<String> {
    let Ok(stderr) = fs::read_to_string(case.with_extension("stderr")) else {
        return Some(format!("{} has no record", case.display()));
    };
    let mut recorded: Vec<_> = stderr.split("\n\n").filter_map(RecordedError::parse).collect();
    recorded.sort();
    let reported = reported_errors(&fs::read_to_string(case).expect("a readable case"));
    let is_same = recorded.len() == reported.len()
        && recorded.iter().zip(&reported).all(|(recorded, reported)| recorded.is(reported));
    (!is_same).then(|| format!("{}\nrecorded: {recorded:#?}\nreported: {reported:#?}", case.display()))
}

/// Returns the sorted errors of every macro call in a source file.
fn reported_errors(source: &str) -> Vec<ReportedError> {
    let mut errors = Vec::new();
    for_each_suffix(source.parse().expect("Rust tokens"), &mut |call| {
        let Some(expansion) = expand_call(call) else { return };
        for_each_suffix(expansion, &mut |tokens| {
            let Some((span, message)) = macro_call("compile_error", tokens) else { return };
            // Outside the compiler, `Span::call_site` has no position.
            let start = if span.byte_range().is_empty() { call[0].span() } else { span }.start();
            let message = syn::parse2::<LitStr>(message).expect("a message").value();
            errors.push(ReportedError { line: start.line, column: start.column + 1, message });
        });
    });
    errors.sort();
    // rustc shows identical errors once.
    errors.dedup();
    errors
}

/// Visits each token at any depth, together with the tokens that follow it in its group.
fn for_each_suffix(tokens: TokenStream, visit: &mut dyn FnMut(&[TokenTree])) {
    let tokens: Vec<_> = tokens.into_iter().collect();
    for (index, token) in tokens.iter().enumerate() {
        visit(&tokens[index..]);
        if let TokenTree::Group(group) = token {
            for_each_suffix(group.stream(), visit);
        }
    }
}

/// Expands the `consumers![…]` or `#[idempotent(…)]` that the tokens start with.
fn expand_call(tokens: &[TokenTree]) -> Option<TokenStream> {
    if let Some((_, handlers)) = macro_call("consumers", tokens) {
        return Some(consumers(handlers));
    }
    let [TokenTree::Punct(hash), TokenTree::Group(attribute), rest @ ..] = tokens else { return None };
    let meta: Meta = syn::parse2(attribute.stream()).ok()?;
    if hash.as_char() != '#' || meta.path().segments.last()?.ident != "idempotent" {
        return None;
    }
    let options = if let Meta::List(list) = meta { list.tokens } else { TokenStream::new() };
    let end = rest.iter().position(|token| match token {
        TokenTree::Group(body) => body.delimiter() == Delimiter::Brace,
        TokenTree::Punct(punct) => punct.as_char() == ';',
        _ => false,
    })?;
    Some(idempotent(options, &rest[..=end].iter().cloned().collect()))
}

/// Returns the name's span and the arguments, if the tokens start with `name!(…)`.
fn macro_call(name: &str, tokens: &[TokenTree]) -> Option<(Span, TokenStream)> {
    match tokens {
        [TokenTree::Ident(ident), TokenTree::Punct(bang), TokenTree::Group(arguments), ..]
            if ident == name && bang.as_char() == '!' =>
        {
            Some((ident.span(), arguments.stream()))
        }
        _ => None,
    }
}
