//! Collects errors, so that one compilation reports all of them.

use std::fmt::Display;

use proc_macro2::{Group, Span, TokenStream, TokenTree};
use quote::{ToTokens, format_ident, quote};
use syn::spanned::Spanned as _;
use syn::{Error, Path};

/// The errors found so far, each with its own span.
#[derive(Default)]
pub struct Errors(Vec<Error>);

impl Errors {
    /// Records an error at the offending tokens.
    pub fn report(&mut self, tokens: impl ToTokens, message: impl Display) {
        self.0.push(Error::new_spanned(tokens, message));
    }

    /// Records an error about something missing at `span`.
    pub fn report_missing(&mut self, span: Span, message: impl Display) {
        self.0.push(Error::new(span, message));
    }

    /// Returns the value, or records the error.
    pub fn collect_error<T>(&mut self, result: syn::Result<T>) -> Option<T> {
        result.map_err(|error| self.0.extend(error)).ok()
    }

    /// Records errors that were collected separately.
    pub fn append(&mut self, errors: Self) {
        self.0.extend(errors);
    }

    /// Returns the value if no error was recorded.
    pub fn finish<T>(self, value: Option<T>) -> Result<T, Self> {
        match value {
            Some(value) if self.0.is_empty() => Ok(value),
            _ => Err(self),
        }
    }
}

/// Generates a closure that passes a message to a user's function and returns its result. A wrong return type is
/// reported at the function's path.
pub fn message_closure(root: &Path, function: &Path, result: &str) -> TokenStream {
    let result = format_ident!("{result}");
    let closure = quote!(|__message| #root::__private::#result(#function(__message)));
    respan(closure, function.span())
}

/// Moves the tokens' spans to `span` without changing how their names resolve.
pub fn respan(tokens: TokenStream, span: Span) -> TokenStream {
    let respan = |token| match token {
        TokenTree::Group(group) => {
            let mut respanned = Group::new(group.delimiter(), respan(group.stream(), span));
            respanned.set_span(span.resolved_at(group.span()));
            respanned.into()
        }
        mut token => {
            token.set_span(span.resolved_at(token.span()));
            token
        }
    };
    tokens.into_iter().map(respan).collect()
}

impl IntoIterator for Errors {
    type Item = Error;
    type IntoIter = std::vec::IntoIter<Error>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}
