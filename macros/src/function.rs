//! Parses the annotated function, except for its body.

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use quote::quote;
use syn::parse::{ParseStream, Parser};
use syn::{Attribute, Ident, Meta, Result, Signature, Visibility};

/// A function's attributes, visibility and signature.
pub struct Function {
    attrs: Vec<Attribute>,
    pub vis: Visibility,
    pub sig: Signature,
}

impl Function {
    pub fn parse(item: &TokenStream) -> Result<Self> {
        let parser = |input: ParseStream| {
            let attrs = input.call(Attribute::parse_outer)?;
            let vis = input.parse()?;
            let message =
                "`#[idempotent]` can only be applied to an `async fn`, or to a `fn` that records `Effects`";
            let sig = input.parse().map_err(|_| input.error(message))?;
            input.parse::<TokenStream>()?;
            Ok(Self { attrs, vis, sig })
        };
        parser.parse2(head(ungroup(item)))
    }

    pub fn name(&self) -> &Ident {
        &self.sig.ident
    }

    /// Returns whether the function has a receiver, which implies an enclosing `impl` or `trait`.
    pub fn is_method(&self) -> bool {
        self.sig.receiver().is_some()
    }

    /// Copies the function's lint exemptions for generated code that repeats its types. `#[expect(…)]` becomes
    /// `#[allow(…)]`, because only the function has to fulfil it.
    pub fn lint_exemptions(&self) -> TokenStream {
        let lints = self.attrs.iter().filter_map(|attr| match &attr.meta {
            Meta::List(list) if list.path.is_ident("allow") || list.path.is_ident("expect") => {
                Some(&list.tokens)
            }
            _ => None,
        });
        quote!(#(#[allow(#lints)])*)
    }

    /// Returns a second `#[idempotent]` attribute, if any. It will declare a type of the same name.
    pub fn second_attribute(&self) -> Option<&Attribute> {
        self.attrs
            .iter()
            .find(|attr| attr.path().segments.last().is_some_and(|segment| segment.ident == "idempotent"))
    }
}

/// Strips the function's body, to avoid the cost of fetching its unused tokens from the compiler.
fn head(item: TokenStream) -> TokenStream {
    let mut tokens: Vec<TokenTree> = item.into_iter().collect();
    if let [_, .., TokenTree::Group(_)] = &*tokens {
        tokens.pop();
    }
    tokens.into_iter().collect()
}

/// Removes the invisible group that `macro_rules!` puts around an `$f:item` fragment.
fn ungroup(item: &TokenStream) -> TokenStream {
    let mut tokens = item.clone().into_iter();
    match (tokens.next(), tokens.next()) {
        (Some(TokenTree::Group(group)), None) if group.delimiter() == Delimiter::None => {
            ungroup(&group.stream())
        }
        _ => item.clone(),
    }
}
