//! Generates code from a validated model.

mod call;

use proc_macro2::{Ident, TokenStream};
use quote::{ToTokens, quote, quote_spanned};
use syn::spanned::Spanned as _;
use syn::{Path, Visibility};

use self::call::{call, call_parts};
use crate::errors::respan;
use crate::fallback::fallback;
use crate::function::Function;
use crate::handler::{CallKind, Handler};
use crate::model::Model;
use crate::setting::Setting;
use crate::types::{correct_databases, mentions};

/// Emits the function, followed by its handler implementation or by compile errors.
pub fn idempotent(attribute: TokenStream, item: &TokenStream) -> TokenStream {
    let function = match Function::parse(item) {
        Ok(function) => function,
        Err(error) => {
            let error = error.into_compile_error();
            return quote!(#item #error);
        }
    };
    match Model::check(attribute, &function) {
        Ok(model) => {
            let allowed = function_lint_exemptions(&function.vis, &model.handler.call_kind);
            let generated = pack(&model, &declaration(&function.vis, &model), &implementation(&model));
            quote!(#allowed #item #generated)
        }
        Err(errors) => {
            let placeholder = fallback(&function, errors);
            correct_databases(quote!(#item #placeholder))
        }
    }
}

/// Generates the `#[allow]` attributes for the user's function.
///
/// A private type in a public handler already causes an error in the generated impl, so the warning is redundant. An
/// `Effects` handler must return a `Result` even if it cannot fail, and must take its arguments by value.
fn function_lint_exemptions(vis: &Visibility, call_kind: &CallKind) -> TokenStream {
    let private_types = (!matches!(vis, Visibility::Inherited)).then(|| quote!(#[allow(private_interfaces)]));
    let sync_signature = matches!(call_kind, CallKind::Sync(_))
        .then(|| quote!(#[allow(clippy::needless_pass_by_value, clippy::unnecessary_wraps)]));
    quote!(#private_types #sync_signature)
}

/// Packs the struct and its impls into one item, which `beside` unpacks. Inside an `impl` block, where structs are not
/// allowed, the compiler then reports only one error.
fn pack(model: &Model, declaration: &TokenStream, implementation: &TokenStream) -> TokenStream {
    let root = &model.root;
    quote! {
        #[#root::__private::beside(#implementation)]
        #declaration
    }
}

/// Declares the struct that shares the function's name. Its braces keep it out of the value namespace.
fn declaration(vis: &Visibility, model: &Model) -> TokenStream {
    let name = &model.handler.name;
    let doc = doc(model);
    quote_spanned! {name.span()=>
        #[doc = #doc]
        #[allow(non_camel_case_types, dead_code, unreachable_pub, missing_debug_implementations)]
        #vis struct #name {}
    }
}

/// Generates the trait implementations. For example,
/// ```text
/// #[idempotent(consumer = "wallet-credits", key = header("event_id"))]
/// async fn credit(Json(d): Json<Deposit>, conn: &mut PgConnection) -> R { … }
/// ```
/// expands to the following, with paths shortened:
/// ```text
/// impl Takes<()> for credit { type Argument = Json<Deposit>; }
/// impl Handler for credit {
///     const CONSUMER: &str = "wallet-credits"; …
///     type Arguments = (<Self as Takes<()>>::Argument, ());
///     type Access = PgConnection;
///     type Output = R;
///     fn call((a0, ()): Self::Arguments, access: &mut Self::Access) -> impl Future<Output = R> {
///         credit(a0, access)
///     }
/// }
/// ```
fn implementation(model: &Model) -> TokenStream {
    let Model { root, consumer, handler, .. } = model;
    let Handler { name, allowed, .. } = handler;
    let key = model.key.expand(root);
    let format = model.format.as_ref().map(|format| format.expand(root));
    let format = format.map(|format| {
        quote!(const FORMAT: ::core::option::Option<#root::__private::Format> = ::core::option::Option::Some(#format);)
    });
    let filter = model.filter.as_ref().map(|filter| filter.expand(root));
    let filter = filter.map(|filter| quote!(const FILTER: #root::__private::Filter = #filter;));
    let event_time = model.event_time.as_ref().map(|source| source.expand(root));
    let event_time = event_time.map(|source| {
        quote!(const EVENT_TIME: ::core::option::Option<#root::__private::KeySource> = ::core::option::Option::Some(#source);)
    });
    let version = model.version.as_ref().map(|version| version.expand(root));
    let version = version.map(|guard| {
        quote!(const VERSIONS: ::core::option::Option<#root::__private::VersionGuard> = ::core::option::Option::Some(#guard);)
    });
    let settings: Vec<_> = model.settings.iter().map(|setting| setting.expand(root)).collect();
    let has_defaults = settings.iter().all(TokenStream::is_empty);
    let options = (!has_defaults).then(
        || quote!(const OPTIONS: #root::__private::Options = #root::__private::Options::new() #(#settings)*;),
    );
    let (takes, arguments) = (takes(model), arguments(model));
    let job_argument = job_argument(model);
    let call = call(root, handler, model.key.is_request());
    let check = model.settings.iter().find_map(|setting| match setting {
        Setting::Check(path) => Some(check(root, handler, path)),
        _ => None,
    });
    let around = model.settings.iter().find_map(|setting| match setting {
        Setting::Around(path) => Some(around(root, handler, path)),
        _ => None,
    });
    let on_dead = model.settings.iter().find_map(|setting| match setting {
        Setting::OnDead(path) => Some(on_dead(root, path)),
        _ => None,
    });
    let impl_token = impl_keyword(name);
    let takes_no_payload =
        model.settings.iter().any(|setting| matches!(setting, Setting::Schedule(_))).then(|| {
            quote_spanned! {name.span()=>
                const _: () = ::core::assert!(
                    !<<#name as #root::Handler>::Arguments as #root::__private::Arguments>::NEEDS_PAYLOAD,
                    "the job of a `schedule` has no payload; remove that argument, or use `Timer::repeating`"
                );
            }
        });
    let gets_tombstones = handler.extractors().any(|(ty, _)| mentions(ty, "Option")).then(
        || quote_spanned!(name.span()=> const _: () = #root::__private::assert_tombstones_arrive::<#name>();),
    );
    let knows_caller = handler.extractors().find(|(ty, _)| mentions(ty, "Caller")).map(|(ty, _)| {
        respan(quote!(const _: () = #root::__private::assert_caller_is_known::<#name>();), ty.span())
    });
    let key_name = model.key.shorthand().map(|shorthand| {
        quote!(const KEY_NAME: ::core::option::Option<&'static ::core::primitive::str> = ::core::option::Option::Some(#shorthand);)
    });
    let require = respan(
        quote!(fn require<C: #root::__private::Condition>() { const { #root::__private::assert_condition::<C>() } }),
        name.span(),
    );
    quote! {
        #knows_caller
        #takes_no_payload
        #gets_tombstones
        #takes
        #job_argument
        // The generated call must not warn if the handler is deprecated.
        #[allow(deprecated)]
        #allowed
        #[automatically_derived]
        #impl_token #root::Handler for #name {
            const CONSUMER: &'static ::core::primitive::str = #consumer;
            const KEY: #root::__private::KeySource = #key;
            #key_name
            #format
            #filter
            #event_time
            #version
            #options
            #around
            #on_dead
            type Arguments = #arguments;
            #require
            #call
            #check
        }
    }
}

/// Generates one `Takes` impl per argument, so that an invalid extractor is reported at its type. An argument that
/// `#[cfg(…)]` removes becomes the no-op extractor `()`, and is not passed to the function.
fn takes(Model { root, handler, .. }: &Model) -> TokenStream {
    let Handler { name, allowed, .. } = handler;
    let implementation = |index: usize, ty: &TokenStream| {
        let index = index_type(index);
        // The compiler reports a private type at the whole item, so give the item the type's span.
        let argument = quote_spanned!(ty.span()=> type Argument = #ty;);
        let impl_token = impl_keyword(name);
        quote! {
            #allowed
            #[automatically_derived]
            #impl_token #root::__private::Takes<#index> for #name {
                #argument
            }
        }
    };
    let takes = handler.extractors().enumerate().map(|(index, (ty, cfg))| {
        let present = implementation(index, &ty.to_token_stream());
        let Some(cfg) = cfg else { return present };
        let absent = implementation(index, &quote!(()));
        quote!(#[cfg(#cfg)] #present #[cfg(not(#cfg))] #absent)
    });
    quote!(#(#takes)*)
}

/// Returns the `impl` keyword with the span of the function's name.
///
/// For an unknown type, the compiler may suggest a type parameter after both the function's name and `impl`. With equal
/// spans the diagnostics are identical, so it shows only one.
fn impl_keyword(name: &Ident) -> TokenStream {
    quote_spanned!(name.span()=> impl)
}

/// Encodes an argument's index as a type: `()`, `((),)`, `(((),),)`, … The compiler would have to evaluate a const
/// generic at every use.
fn index_type(index: usize) -> TokenStream {
    (0..index).fold(quote!(()), |inner, _| quote!((#inner,)))
}

/// Generates the extractor list `(A, (B, ()))`. It refers to `Takes`, so that each type appears once and its errors are
/// not duplicated.
fn arguments(Model { root, handler, .. }: &Model) -> TokenStream {
    let last = handler.extractors().count();
    let own = (0..last)
        .rev()
        .map(index_type)
        .fold(quote!(()), |rest, index| quote!((<Self as #root::__private::Takes<#index>>::Argument, #rest)));
    match &handler.hook_state {
        Some(state) => quote!((#state, #own)),
        None => own,
    }
}

/// Names the argument that gives a job's payload its type.
fn job_argument(Model { root, handler, .. }: &Model) -> TokenStream {
    let name = &handler.name;
    let index = handler.extractors().position(|(ty, _)| mentions(ty, "Json")).map(index_type);
    let argument =
        index.map_or_else(|| quote!(()), |index| quote!(<Self as #root::__private::Takes<#index>>::Argument));
    quote! {
        #[automatically_derived]
        impl #root::__private::JobArgument for #name {
            type Argument = #argument;
        }
    }
}

/// Generates `Handler::check`. It passes the handler's arguments to the user's function, which determines whether an
/// external call took effect.
fn check(root: &Path, handler: &Handler, path: &Path) -> TokenStream {
    let (pattern, access, invocation) = call_parts(handler, path);
    // Report a wrong signature once, at the function's path.
    let invocation = respan(quote!(#root::__private::checked(#invocation.await)), path.span());
    quote_spanned! {path.span()=>
        async fn check(#pattern: Self::Arguments, #access: &mut Self::Access) -> #root::__private::Checked {
            #invocation
        }
    }
}

/// Generates `Handler::AROUND`, spanned so that a wrong signature is reported at the hook's path.
fn around(root: &Path, handler: &Handler, path: &Path) -> TokenStream {
    let hook = if handler.hook_state.is_some() {
        quote!(|__message, __next| {
            let __state = #root::__private::hook_state::<Self, _, _>(&__next);
            #root::__private::hooked(#path(__message, __next, __state))
        })
    } else {
        quote!(|__message, __next| #root::__private::hooked(#path(__message, __next)))
    };
    let hook = respan(hook, path.span());
    quote! {
        const AROUND: ::core::option::Option<#root::__private::Hook<<Self::Access as #root::Access>::Database>> =
            ::core::option::Option::Some(#hook);
    }
}

/// Generates `Handler::ON_DEAD`. The compiler reports another payload type at `path`.
fn on_dead(root: &Path, path: &Path) -> TokenStream {
    quote! {
        const ON_DEAD: ::core::option::Option<#root::__private::FailureHandler> =
            ::core::option::Option::Some(#root::__private::FailureHandler::of::<Self, #path>());
    }
}

/// Builds the handler's documentation, which editors show on hover.
fn doc(model: &Model) -> String {
    let Model { consumer, key, filter, event_time, version, settings, handler, .. } = model;
    let filter = filter.iter().map(|filter| format!("`when = {filter}`"));
    let event_time = event_time.iter().map(|source| format!("`event_time = {source}`"));
    let version = version.iter().map(|version| format!("`{version}`"));
    let is_omitted = |is: fn(&Setting) -> bool| !settings.iter().any(is);
    let order =
        is_omitted(|setting| matches!(setting, Setting::Order(_))).then(|| "`order = partition`".to_owned());
    let retention = is_omitted(|setting| matches!(setting, Setting::RetentionMs(_)))
        .then(|| "keys retained indefinitely".to_owned());
    let settings = settings.iter().map(|setting| format!("`{setting}`"));
    let parts = std::iter::once(format!("key `{key}`"))
        .chain(retention)
        .chain(filter)
        .chain(order)
        .chain(version)
        .chain(event_time);
    let parts = parts.chain(settings);
    let parts: Vec<String> = parts.collect();
    format!(" The handler `{}` of the consumer `{}`: {}.", handler.name, consumer.value(), parts.join(", "))
}

#[cfg(test)]
mod tests;
