//! Parses the fields that a hash excludes: `content_hash(ignore = ["/trace_id", …])` and `volatile = ["/sent_at", …]`.

use syn::parse::ParseStream;
use syn::punctuated::Punctuated;
use syn::{Error, Ident, LitStr, Result, Token, bracketed, parenthesized, token};

use crate::args::string;
use crate::pointer;

const EXAMPLE: &str = "`content_hash(ignore = [\"/trace_id\"])`";

/// Parses the optional list of ignored pointers after `content_hash`.
pub fn ignored(input: ParseStream) -> Result<Vec<LitStr>> {
    if !input.peek(token::Paren) {
        return Ok(Vec::new());
    }
    let content;
    let parentheses = parenthesized!(content in input);
    if content.is_empty() {
        let message = format!(
            "empty arguments; write `content_hash` to hash the whole payload, or {EXAMPLE} to exclude fields"
        );
        return Err(Error::new(parentheses.span.join(), message));
    }
    let expected = format!("expected `ignore = […]`, as in {EXAMPLE}");
    let name: Ident = content.parse().map_err(|error| Error::new(error.span(), &expected))?;
    if name != "ignore" || content.parse::<Token![=]>().is_err() {
        return Err(Error::new(name.span(), expected));
    }
    let pointers = list(&content, "ignore", EXAMPLE, "write `content_hash`")?;
    content.parse::<Option<Token![,]>>()?;
    if content.is_empty() {
        Ok(pointers)
    } else {
        Err(content.error("`content_hash` accepts only the `ignore` argument"))
    }
}

/// Parses the value of the `volatile` option.
pub fn volatile(input: ParseStream) -> Result<Vec<LitStr>> {
    list(input, "volatile", "`volatile = [\"/sent_at\"]`", "remove the option")
}

/// Formats a list of pointers in attribute syntax.
pub fn list_to_source(pointers: &[LitStr]) -> String {
    let pointers: Vec<String> = pointers.iter().map(|pointer| format!("{:?}", pointer.value())).collect();
    format!("[{}]", pointers.join(", "))
}

/// Formats `content_hash` in attribute syntax.
pub fn to_source(pointers: &[LitStr]) -> String {
    if pointers.is_empty() {
        "content_hash".to_owned()
    } else {
        format!("content_hash(ignore = {})", list_to_source(pointers))
    }
}

fn list(input: ParseStream, name: &str, example: &str, if_empty: &str) -> Result<Vec<LitStr>> {
    if !input.peek(token::Bracket) {
        let message = format!("`{name}` must be a list of JSON pointers, as in {example}");
        return Err(Error::new(input.span(), message));
    }
    let content;
    let brackets = bracketed!(content in input);
    let pointers = Punctuated::<LitStr, Token![,]>::parse_terminated_with(&content, ignorable)?;
    if pointers.is_empty() {
        return Err(Error::new(brackets.span.join(), format!("the `{name}` list is empty; {if_empty}")));
    }
    let pointers: Vec<LitStr> = pointers.into_iter().collect();
    for (index, pointer) in pointers.iter().enumerate() {
        let text = pointer.value();
        let mut outer = pointers.iter().enumerate().filter_map(|(other, outer)| {
            let rest = text.strip_prefix(&outer.value())?;
            (rest.starts_with('/') || rest.is_empty() && other < index).then_some(outer)
        });
        if let Some(outer) = outer.next() {
            let message = format!("{:?} already covers this pointer; remove it", outer.value());
            return Err(Error::new(pointer.span(), message));
        }
    }
    Ok(pointers)
}

fn ignorable(input: ParseStream) -> Result<LitStr> {
    let literal = string(input, "a JSON pointer")?;
    let pointer = literal.value();
    if pointer.is_empty() {
        let message = "the empty pointer would ignore the whole payload; point to a field";
        return Err(Error::new(literal.span(), message));
    }
    pointer::check(&pointer).map_err(|message| Error::new(literal.span(), message))?;
    Ok(literal)
}
