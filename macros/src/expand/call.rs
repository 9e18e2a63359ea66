//! Generates `Handler::call` and its types.
//!
//! It has the span of the function's `async`, where a non-`Send` future is then reported. The trait already requires `Send`;
//! repeating the bound here would duplicate the error.

use proc_macro2::{Ident, TokenStream};
use quote::{ToTokens, format_ident, quote, quote_spanned};
use syn::Path;
use syn::spanned::Spanned as _;

use crate::errors::respan;
use crate::handler::{Argument, CallKind, Handler};
use crate::types::{TypeRole, is_shared_adapter, type_role, with_static_lifetime};

pub(super) fn call(root: &Path, handler: &Handler, is_request: bool) -> TokenStream {
    if type_role(&handler.access) == Some(TypeRole::Adapter) {
        adapted_call(root, handler, is_request)
    } else if is_request {
        request_call(root, handler)
    } else {
        plain_call(handler)
    }
}

fn plain_call(handler: &Handler) -> TokenStream {
    let (pattern, access, invocation) = call_parts(handler, &handler.name);
    let (span, invocation) = match handler.call_kind {
        CallKind::Async(span) => (span, invocation),
        CallKind::Sync(span) => (span, quote!(::core::future::ready(#invocation))),
    };
    let call = quote_spanned! {span=>
        fn call(
            #pattern: Self::Arguments,
            #access: &mut Self::Access,
        ) -> impl ::core::future::Future<Output = Self::Output> {
            #invocation
        }
    };
    let Handler { access, output, .. } = handler;
    quote!(type Access = #access; type Output = #output; #call)
}

fn request_call(root: &Path, handler: &Handler) -> TokenStream {
    let (pattern, access, invocation) = call_parts(handler, &handler.name);
    let (span, output) = match handler.call_kind {
        CallKind::Async(span) => (span, quote_spanned!(span=> #invocation.await)),
        CallKind::Sync(span) => (span, invocation),
    };
    let (connection, reply) = (&handler.access, reply(root, handler, &output));
    let call = quote_spanned! {span=>
        async fn call(#pattern: Self::Arguments, #access: &mut Self::Access) -> Self::Output {
            #reply
        }
    };
    quote!(type Access = #connection; type Output = ::core::result::Result<#root::Reply, #root::BoxError>; #call)
}

/// Converts the `output` of a request's handler. A wrong type is reported at the function's return type.
fn reply(root: &Path, handler: &Handler, output: &TokenStream) -> TokenStream {
    let value = respan(quote!(__output), handler.output.span());
    let convert = quote!((&&&&Returned::of(&#value)).convert(#value));
    let convert = respan(convert, handler.output.span());
    quote! {{
        let __converting = {
            let #value = #output;
            #[allow(clippy::needless_borrow, clippy::wildcard_imports)]
            {
                use #root::__private::returned::*;
                #convert
            }
        };
        __converting.await
    }}
}

/// For a handler whose connection argument is opened before the call and closed after it.
fn adapted_call(root: &Path, handler: &Handler, is_request: bool) -> TokenStream {
    let (pattern, access, invocation) = call_parts(handler, &handler.name);
    let (CallKind::Async(span) | CallKind::Sync(span)) = handler.call_kind;
    let (borrowed, named) = (&handler.access, with_static_lifetime(&handler.access));
    let (private, adapter) = (quote!(#root::__private), format_ident!("__adapter"));
    let output = quote_spanned!(span=> #invocation.await);
    let (value, result) = if is_request {
        (quote!(#root::Reply), reply(root, handler, &output))
    } else {
        (quote!(()), quote_spanned!(span=> #private::boxed(#output)))
    };
    let call = quote_spanned! {span=>
        async fn call(#pattern: Self::Arguments, #access: &mut Self::Access) -> Self::Output {
            let mut #adapter = <#borrowed as #private::Adapter<'_>>::open(#access).await?;
            let #access = &mut #adapter;
            let __result = #result;
            match __result {
                ::core::result::Result::Ok(__value) => {
                    #private::boxed(#private::Adapter::close(#adapter).await).and(::core::result::Result::Ok(__value))
                }
                __failed => __failed,
            }
        }
    };
    let in_savepoint = (!is_request && !is_shared_adapter(borrowed)).then(|| {
        quote_spanned! {span=>
            const TAKES_SAVEPOINT: ::core::primitive::bool = true;
            async fn call_in_savepoint(
                #pattern: Self::Arguments,
                #access: &mut #private::Savepoint<'_, Self::Access>,
            ) -> ::core::option::Option<Self::Output> {
                ::core::option::Option::Some(#result)
            }
        }
    });
    quote! {
        type Access = <#named as #private::Adapter<'static>>::Access;
        type Output = ::core::result::Result<#value, #root::BoxError>;
        #call
        #in_savepoint
    }
}

/// Returns the arguments' pattern, the access binding and the call expression.
pub(super) fn call_parts(handler: &Handler, function: &impl ToTokens) -> (TokenStream, Ident, TokenStream) {
    let bindings: Vec<Ident> =
        (0..handler.extractors().count()).map(|index| format_ident!("__a{index}")).collect();
    let pattern = bindings.iter().rev().fold(quote!(()), |rest, binding| quote!((#binding, #rest)));
    let pattern = if handler.hook_state.is_some() { quote!((_, #pattern)) } else { pattern };
    // Share one identifier between the binding and its use, so that their hygiene matches.
    let access = format_ident!("__access");
    let mut remaining = bindings.iter();
    let passed = handler.arguments.iter().map(|argument| match argument {
        Argument::Access => Some(access.to_token_stream()),
        Argument::Extractor { cfg: None, .. } => remaining.next().map(ToTokens::to_token_stream),
        Argument::Extractor { cfg: Some(cfg), .. } => {
            remaining.next().map(|binding| quote!(#[cfg(#cfg)] #binding))
        }
    });
    (pattern, access.clone(), quote!(#function(#(#passed),*)))
}
