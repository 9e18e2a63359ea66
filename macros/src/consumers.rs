//! Expands `consumers![credit => "deposits", audit => ["deposits", "refunds"]]`, and checks that consumer names are
//! unique.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{ToTokens as _, format_ident, quote, quote_spanned};
use syn::parse::{Parse, ParseStream, Parser};
use syn::punctuated::Punctuated;
use syn::spanned::Spanned as _;
use syn::{Attribute, Error, Path, Result, Token, bracketed, parse_quote, token};

use crate::args::expression;

/// A handler and the topics it reads.
struct Listed {
    /// The entry's `#[cfg(…)]` attributes, which mirror the handler's.
    when: Vec<Attribute>,
    handler: Path,
    topics: Vec<TokenStream>,
}

pub fn consumers(tokens: TokenStream) -> TokenStream {
    let parser = |input: ParseStream| {
        let root = root(input)?;
        let listed = Punctuated::<Listed, Token![,]>::parse_terminated(input)?;
        let listed: Vec<_> = listed.into_iter().collect();
        if let Some(twice) = twice(&listed) {
            return Err(twice);
        }
        Ok(expand(&root, &listed))
    };
    parser.parse2(tokens).unwrap_or_else(Error::into_compile_error)
}

/// Parses an optional leading `crate = …,`, and returns the runtime crate's path.
fn root(input: ParseStream) -> Result<Path> {
    if !(input.peek(Token![crate]) && input.peek2(Token![=])) {
        return Ok(parse_quote!(::handstamp));
    }
    input.parse::<Token![crate]>()?;
    input.parse::<Token![=]>()?;
    let root = input.call(Path::parse_mod_style)?;
    input.parse::<Token![,]>()?;
    Ok(root)
}

impl Listed {
    /// Returns the handler's alias in the expansion, spanned so that errors point at its last path segment.
    fn name(&self, index: usize) -> Ident {
        let span = self.handler.segments.last().map_or_else(Span::call_site, |segment| segment.ident.span());
        format_ident!("__Handler{index}", span = span)
    }
}

impl Parse for Listed {
    fn parse(input: ParseStream) -> Result<Self> {
        let example = "`credit => \"wallet.deposits\"`";
        let when = input.call(Attribute::parse_outer)?;
        if let Some(other) = when.iter().find(|attribute| !attribute.path().is_ident("cfg")) {
            return Err(Error::new_spanned(other, "only `#[cfg(…)]` attributes are allowed in this list"));
        }
        let handler: Path = input.call(Path::parse_mod_style).map_err(|error| {
            Error::new(error.span(), format!("expected a handler and its topic, as in {example}"))
        })?;
        if input.parse::<Option<Token![=>]>>()?.is_none() {
            let message = format!("missing topic for this handler; write {example}");
            return Err(Error::new(handler.span(), message));
        }
        if !input.peek(token::Bracket) {
            let topic = expression(input)?;
            if topic.is_empty() {
                return Err(Error::new(
                    handler.span(),
                    format!("missing topic for this handler; write {example}"),
                ));
            }
            return Ok(Self { when, handler, topics: vec![topic] });
        }
        let content;
        let brackets = bracketed!(content in input);
        let topics = Punctuated::<TokenStream, Token![,]>::parse_terminated_with(&content, expression)?;
        let topics: Vec<_> = topics.into_iter().filter(|topic| !topic.is_empty()).collect();
        if topics.is_empty() {
            return Err(Error::new(brackets.span.join(), "expected at least one topic"));
        }
        Ok(Self { when, handler, topics })
    }
}

/// Returns an error if a handler is listed twice. Distinct handlers that share a consumer name are caught by the
/// generated assertions instead.
fn twice(listed: &[Listed]) -> Option<Error> {
    // Ignore entries with `#[cfg]`, which may be mutually exclusive.
    let listed: Vec<_> = listed.iter().filter(|listed| listed.when.is_empty()).collect();
    let again = listed.iter().enumerate().find_map(|(index, one)| {
        let path = one.handler.to_token_stream().to_string();
        let is_same = |other: &&&Listed| other.handler.to_token_stream().to_string() == path;
        listed[..index].iter().find(is_same).map(|_| &one.handler)
    })?;
    let name = crate::key::written(again);
    let message = format!("`{name}` is listed twice; list its topics together: `{name} => [\"…\", \"…\"]`");
    Some(Error::new(again.span(), message))
}

/// Respans a path, unless it starts with `$crate`, which resolves only with its original span.
fn at(path: &Path, span: Span) -> TokenStream {
    let mut tokens: Vec<_> = path.to_token_stream().into_iter().collect();
    if path.segments.first().is_none_or(|segment| segment.ident != "$crate") {
        for token in &mut tokens {
            token.set_span(span);
        }
    }
    tokens.into_iter().collect()
}

/// Generates the list. Each consumer name is checked against the earlier ones in its own constant, so a duplicate is
/// reported at its second occurrence.
fn expand(root: &Path, listed: &[Listed]) -> TokenStream {
    let names: Vec<Ident> = listed.iter().enumerate().map(|(index, listed)| listed.name(index)).collect();
    let listed: Vec<_> = listed.iter().zip(&names).collect();
    let (missing, imports) = (listed.iter().map(missing), listed.iter().map(import));
    let checks = listed.iter().enumerate().map(|(index, (Listed { when, .. }, name))| {
        let before = listed[..index]
            .iter()
            .map(|(Listed { when, .. }, name)| quote!(#(#when)* <#name as #root::Handler>::CONSUMER));
        // Respan the whole call, or the error would point at the entire list.
        let root = at(root, name.span());
        quote_spanned! {name.span()=>
            #(#when)*
            const _: () = #root::__private::assert_name_is_free(
                <#name as #root::Handler>::CONSUMER,
                &[#(#before),*],
            );
        }
    });
    // Use statements, so that `#[cfg]` can remove an entry. Entries are evaluated in order, then nested from last to
    // first.
    let entry = |index: usize| format_ident!("__entry{index}");
    let entries = listed.iter().enumerate().map(|(index, (Listed { when, topics, .. }, name))| {
        let entry = entry(index);
        quote! {
            #(#when)*
            let #entry =
                <#name as #root::__private::List>::reading([#(::core::convert::Into::into(#topics)),*]);
        }
    });
    let lists = listed.iter().enumerate().rev().map(|(index, (Listed { when, .. }, _))| {
        let entry = entry(index);
        quote!(#(#when)* let __list = (#entry, __list);)
    });
    quote!({ #(#missing)* { #(#imports)* #(#checks)* #(#entries)* let __list = (); #(#lists)* __list } })
}

/// Generates a fallback type that reports a missing `#[idempotent]`. A real handler's import shadows it, and the
/// compiler never evaluates the array length of an unused alias.
fn missing((Listed { handler, .. }, name): &(&Listed, &Ident)) -> TokenStream {
    let message = format!(
        "`{}` is not a handler; add `#[idempotent(consumer = \"…\", key = …)]` to the function",
        crate::key::written(handler)
    );
    quote_spanned!(name.span()=> #[allow(dead_code)] type #name = [(); ::core::panic!(#message)];)
}

/// Generates the handler's import. Unlike `<credit as Handler>`, an import also resolves if the name is only a
/// function.
fn import((Listed { when, handler, .. }, name): &(&Listed, &Ident)) -> TokenStream {
    quote!(#(#when)* #[allow(deprecated, unused_imports)] use #handler as #name;)
}
