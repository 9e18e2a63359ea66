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
struct Entry {
    /// The entry's `#[cfg(…)]` attributes, which mirror the handler's.
    cfgs: Vec<Attribute>,
    handler: Path,
    topics: Vec<TokenStream>,
}

pub fn consumers(tokens: TokenStream) -> TokenStream {
    let parser = |input: ParseStream| {
        let root = root(input)?;
        let items = Punctuated::<Entry, Token![,]>::parse_terminated(input)?;
        let items: Vec<_> = items.into_iter().collect();
        if let Some(duplicate) = find_duplicate(&items) {
            return Err(duplicate);
        }
        Ok(expand(&root, &items))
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

impl Entry {
    /// Returns the handler's alias in the expansion, spanned so that errors point at its last path segment.
    fn name(&self, index: usize) -> Ident {
        let span = self.handler.segments.last().map_or_else(Span::call_site, |segment| segment.ident.span());
        format_ident!("__Handler{index}", span = span)
    }
}

impl Parse for Entry {
    fn parse(input: ParseStream) -> Result<Self> {
        let example = "`credit => \"wallet.deposits\"`";
        let cfgs = input.call(Attribute::parse_outer)?;
        if let Some(other) = cfgs.iter().find(|attribute| !attribute.path().is_ident("cfg")) {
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
            return Ok(Self { cfgs, handler, topics: vec![topic] });
        }
        let content;
        let brackets = bracketed!(content in input);
        let topics = Punctuated::<TokenStream, Token![,]>::parse_terminated_with(&content, expression)?;
        let topics: Vec<_> = topics.into_iter().filter(|topic| !topic.is_empty()).collect();
        if topics.is_empty() {
            return Err(Error::new(brackets.span.join(), "expected at least one topic"));
        }
        Ok(Self { cfgs, handler, topics })
    }
}

/// Returns an error if a handler is listed twice. Distinct handlers that share a consumer name are caught by the
/// generated assertions instead.
fn find_duplicate(items: &[Entry]) -> Option<Error> {
    // Ignore entries with `#[cfg]`, which may be mutually exclusive.
    let items: Vec<_> = items.iter().filter(|item| item.cfgs.is_empty()).collect();
    let repeated = items.iter().enumerate().find_map(|(index, one)| {
        let path = one.handler.to_token_stream().to_string();
        let is_same = |other: &&&Entry| other.handler.to_token_stream().to_string() == path;
        items[..index].iter().find(is_same).map(|_| &one.handler)
    })?;
    let name = crate::key::to_source(repeated);
    let message = format!("`{name}` is listed twice; list its topics together: `{name} => [\"…\", \"…\"]`");
    Some(Error::new(repeated.span(), message))
}

/// Respans a path, unless it starts with `$crate`, which resolves only with its original span.
fn respan_path(path: &Path, span: Span) -> TokenStream {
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
fn expand(root: &Path, items: &[Entry]) -> TokenStream {
    let names: Vec<Ident> = items.iter().enumerate().map(|(index, item)| item.name(index)).collect();
    let items: Vec<_> = items.iter().zip(&names).collect();
    let (fallbacks, imports) = (items.iter().map(missing_handler_fallback), items.iter().map(import));
    let checks = items.iter().enumerate().map(|(index, (Entry { cfgs, .. }, name))| {
        let before = items[..index]
            .iter()
            .map(|(Entry { cfgs, .. }, name)| quote!(#(#cfgs)* <#name as #root::Handler>::CONSUMER));
        // Respan the whole call, or the error would point at the entire list.
        let root = respan_path(root, name.span());
        quote_spanned! {name.span()=>
            #(#cfgs)*
            const _: () = #root::__private::assert_name_is_free(
                <#name as #root::Handler>::CONSUMER,
                &[#(#before),*],
            );
        }
    });
    // Use statements, so that `#[cfg]` can remove an entry. Entries are evaluated in order, then nested from last to
    // first.
    let entry = |index: usize| format_ident!("__entry{index}");
    let entries = items.iter().enumerate().map(|(index, (Entry { cfgs, topics, .. }, name))| {
        let entry = entry(index);
        quote! {
            #(#cfgs)*
            let #entry =
                <#name as #root::__private::List>::reading([#(::core::convert::Into::into(#topics)),*]);
        }
    });
    let lists = items.iter().enumerate().rev().map(|(index, (Entry { cfgs, .. }, _))| {
        let entry = entry(index);
        quote!(#(#cfgs)* let __list = (#entry, __list);)
    });
    quote!({ #(#fallbacks)* { #(#imports)* #(#checks)* #(#entries)* let __list = (); #(#lists)* __list } })
}

/// Generates a fallback type that reports a missing `#[idempotent]`. A real handler's import shadows it, and the
/// compiler never evaluates the array length of an unused alias.
fn missing_handler_fallback((Entry { handler, .. }, name): &(&Entry, &Ident)) -> TokenStream {
    let message = format!(
        "`{}` is not a handler; add `#[idempotent(consumer = \"…\", key = …)]` to the function",
        crate::key::to_source(handler)
    );
    quote_spanned!(name.span()=> #[allow(dead_code)] type #name = [(); ::core::panic!(#message)];)
}

/// Generates the handler's import. Unlike `<credit as Handler>`, an import also resolves if the name is only a
/// function.
fn import((Entry { cfgs, handler, .. }, name): &(&Entry, &Ident)) -> TokenStream {
    quote!(#(#cfgs)* #[allow(deprecated, unused_imports)] use #handler as #name;)
}
