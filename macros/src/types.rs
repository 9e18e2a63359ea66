//! Classifies types syntactically, without name resolution.

use proc_macro2::{TokenStream, TokenTree};
use quote::{ToTokens, quote};
use syn::{GenericArgument, Lifetime, PathArguments, Type};

use crate::errors::Errors;

/// The role that a type's name suggests, regardless of which crate declares it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Meant {
    Connection,
    Pool,
    /// A type that borrows the inbox transaction for one call: an sqlx transaction, or the connection for SeaORM.
    Adapter,
    /// The buffer in which a handler records its writes.
    Effects,
}

/// Strips parentheses and invisible `macro_rules!` groups from a type.
pub fn peeled(ty: &Type) -> &Type {
    match ty {
        Type::Group(group) => peeled(&group.elem),
        Type::Paren(paren) => peeled(&paren.elem),
        other => other,
    }
}

/// Recognises a connection, or what is often mistaken for one, by its name, borrowed or not.
pub fn meant(ty: &Type) -> Option<Meant> {
    let path = match peeled(ty) {
        Type::Reference(reference) => return meant(&reference.elem),
        Type::Path(path) => path,
        _ => return None,
    };
    match path.path.segments.last()?.ident.to_string().as_str() {
        "PgConnection" | "SqliteConnection" | "Inbox" => Some(Meant::Connection),
        "PgPool" | "SqlitePool" | "Pool" => Some(Meant::Pool),
        "Effects" => Some(Meant::Effects),
        "PgTransaction" | "SqliteTransaction" | "Transaction" | "SeaOrmConnection" => Some(Meant::Adapter),
        _ => None,
    }
}

/// Returns whether a handler may take this type by shared reference, as SeaORM's methods do.
pub fn is_shared_adapter(ty: &Type) -> bool {
    matches!(peeled(ty), Type::Path(path) if path.path.segments.last().is_some_and(|last| last.ident == "SeaOrmConnection"))
}

/// Replaces `'_` with `'static`, so that an associated type can name an adapter.
pub fn with_static_lifetime(ty: &Type) -> Type {
    let mut ty = peeled(ty).clone();
    if let Type::Path(path) = &mut ty
        && let Some(PathArguments::AngleBracketed(generics)) =
            path.path.segments.last_mut().map(|last| &mut last.arguments)
        && let Some(GenericArgument::Lifetime(lifetime)) = generics.args.first_mut()
    {
        *lifetime = Lifetime::new("'static", lifetime.span());
    }
    ty
}

/// Reports an adapter that claims to outlive the handler call.
pub fn check_borrowed(ty: &Type, errors: &mut Errors) {
    if flat(ty.to_token_stream()).iter().any(|token| is(token, "static")) {
        errors.report(ty, "a handler only borrows its transaction; write `'_` instead of `'static`, here and in your repository");
    }
}

/// How many messages an argument is read from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Messages {
    One,
    Many,
}

/// Infers from a type's name how many messages it extracts. Unknown names are left to trait bounds.
pub fn messages(ty: &Type) -> Option<Messages> {
    let Type::Path(path) = peeled(ty) else { return None };
    match path.path.segments.last()?.ident.to_string().as_str() {
        "Vec" => Some(Messages::Many),
        "Json" | "CloudEvent" | "Protobuf" | "Payload" | "Text" | "Headers" | "EventId" | "Position"
        | "Message" => Some(Messages::One),
        _ => None,
    }
}

/// Reports what an associated type cannot hold: `impl Trait`, and lifetimes other than `'static`.
pub fn check_concrete(ty: &Type, errors: &mut Errors) {
    let tokens = flat(ty.to_token_stream());
    if let Some(token) = tokens.iter().find(|token| is(token, "impl")) {
        errors.report(token, "`impl Trait` is not allowed in a handler's signature; use a concrete type");
    }
    // Function pointers and trait objects may have lifetimes of their own.
    if tokens.iter().any(|token| ["fn", "for", "dyn"].iter().any(|word| is(token, word))) {
        return;
    }
    let message =
        "a handler's types cannot have lifetimes; use an owned type, such as `String` instead of `&str`";
    let following = tokens.iter().skip(1).map(Some).chain([None]);
    for (token, next) in tokens.iter().zip(following) {
        let quoted = next.is_some_and(|next| is(next, "'"));
        let elsewhere = next.is_some_and(|next| !is(next, "static"));
        if is(token, "&") && !quoted {
            errors.report(token, message);
        } else if is(token, "'") && elsewhere {
            errors.report(quote!(#token #next), message);
        }
    }
}

fn is(token: &TokenTree, text: &str) -> bool {
    match token {
        TokenTree::Ident(ident) => ident == text,
        TokenTree::Punct(punct) => text.starts_with(punct.as_char()) && text.len() == 1,
        TokenTree::Group(_) | TokenTree::Literal(_) => false,
    }
}

/// Flattens nested groups into one list of tokens.
fn flat(tokens: TokenStream) -> Vec<TokenTree> {
    tokens
        .into_iter()
        .flat_map(|token| match token {
            TokenTree::Group(group) => flat(group.stream()),
            token => vec![token],
        })
        .collect()
}
