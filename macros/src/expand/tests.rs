use expect_test::{Expect, expect, expect_file};

use super::*;

fn check(attribute: TokenStream, item: &TokenStream, expected: &Expect) {
    expected.assert_eq(&generated(attribute, item));
}

/// Returns the generated items, pretty-printed.
fn generated(attribute: TokenStream, item: &TokenStream) -> String {
    let function = Function::parse(item).expect("a function");
    let model = Model::check(attribute, &function).ok().expect("no mistakes");
    let (declaration, implementation) = (declaration(&function.vis, &model), implementation(&model));
    let file = syn::parse2(quote!(#declaration #implementation)).expect("valid Rust");
    prettyplease::unparse(&file)
}

#[test]
fn expands_to_a_type_with_the_functions_name() {
    check(
        quote!(consumer = "wallet-credits", key = header("event_id")),
        &quote! {
            async fn credit(Json(d): Json<Deposit>, conn: &mut PgConnection) -> sqlx::Result<()> {}
        },
        &expect![[r#"
            /// The handler `credit` of the consumer `wallet-credits`: key `header("event_id")`, keys retained indefinitely, `order = partition`.
            #[allow(non_camel_case_types, dead_code, unreachable_pub, missing_debug_implementations)]
            struct credit {}
            #[automatically_derived]
            impl ::handstamp::__private::Takes<()> for credit {
                type Argument = Json<Deposit>;
            }
            #[automatically_derived]
            impl ::handstamp::__private::JobArgument for credit {
                type Argument = <Self as ::handstamp::__private::Takes<()>>::Argument;
            }
            #[allow(deprecated)]
            #[automatically_derived]
            impl ::handstamp::Handler for credit {
                const CONSUMER: &'static ::core::primitive::str = "wallet-credits";
                const KEY: ::handstamp::__private::KeySource = ::handstamp::__private::KeySource::Header(
                    "event_id",
                );
                type Arguments = (<Self as ::handstamp::__private::Takes<()>>::Argument, ());
                fn require<C: ::handstamp::__private::Condition>() {
                    const { ::handstamp::__private::assert_condition::<C>() }
                }
                type Access = PgConnection;
                type Output = sqlx::Result<()>;
                fn call(
                    (__a0, ()): Self::Arguments,
                    __access: &mut Self::Access,
                ) -> impl ::core::future::Future<Output = Self::Output> {
                    credit(__a0, __access)
                }
            }
        "#]],
    );
}

/// Keeps the documentation page about the expansion in sync with the generated code.
#[test]
fn the_expansion_page_is_current() {
    const ATTRIBUTE: &str = r#"consumer = "wallet-credits", key = header("event_id"), when = header("type") == "deposit", retention = "14 days", redelivered_by = [kafka], event_time = key"#;
    const FUNCTION: &str =
        "async fn credit(Json(deposit): Json<Deposit>, conn: &mut PgConnection) -> sqlx::Result<()>";
    let function: TokenStream = format!("{FUNCTION} {{}}").parse().expect("tokens");
    let generated = generated(ATTRIBUTE.parse().expect("tokens"), &function);
    let options = ATTRIBUTE.replace(", ", ",\n    ");
    let page = format!(
        "# Generated code\n\n\
         The attribute leaves the function unchanged. For this handler:\n\n\
         ```text\n#[idempotent(\n    {options},\n)]\n{FUNCTION} {{ … }}\n```\n\n\
         it adds a type of the same name that implements `Handler`:\n\n\
         ```text\n{generated}```\n\n\
         The generated code only names types and constants and calls the function. Claims, commits and\n\
         retries are ordinary runtime code.\n\n\
         - A braced struct is not in the value namespace, so the type and the function can share a name.\n\
         - Each argument has its own `Takes` impl, so an invalid extractor is reported at its type.\n\
         - `JobArgument` names the `Json<T>` argument, so that `Job::new` can check a payload's type.\n\
         - `fn require` has the span of the function's name, so a webhook that lacks `keep_headers` is reported there.\n\
         - `fn call` has the span of `async`, so a future that is not `Send` is reported there.\n"
    );
    expect_file!["../../../docs/internals/expansion.md"].assert_eq(&page);
}

#[test]
fn the_crate_option_replaces_every_path() {
    let item = quote!(
        async fn credit(_: Text, _: &mut PgConnection) -> R {}
    );
    let attribute = quote! {
        consumer = "a", key = (uuid(header("id")), with(key)), when = !with(filter) || json("/a") == 1,
        order = none, crate = crate::framework::stamps
    };
    let expanded = idempotent(attribute, &item).to_string();
    assert!(expanded.contains("crate :: framework :: stamps :: __private :: Filter :: Any"), "{expanded}");
    assert!(!expanded.contains("handstamp"), "{expanded}");
}

#[test]
fn an_effects_handler_is_called_synchronously() {
    check(
        quote!(consumer = "wallet-credits", key = position),
        &quote! {
            fn credit(Json(d): Json<Deposit>, fx: &mut Effects) -> Result<(), BoxError> {}
        },
        &expect![[r#"
            /// The handler `credit` of the consumer `wallet-credits`: key `position`, keys retained indefinitely, `order = partition`, `on_collision = off`.
            #[allow(non_camel_case_types, dead_code, unreachable_pub, missing_debug_implementations)]
            struct credit {}
            #[automatically_derived]
            impl ::handstamp::__private::Takes<()> for credit {
                type Argument = Json<Deposit>;
            }
            #[automatically_derived]
            impl ::handstamp::__private::JobArgument for credit {
                type Argument = <Self as ::handstamp::__private::Takes<()>>::Argument;
            }
            #[allow(deprecated)]
            #[automatically_derived]
            impl ::handstamp::Handler for credit {
                const CONSUMER: &'static ::core::primitive::str = "wallet-credits";
                const KEY: ::handstamp::__private::KeySource = ::handstamp::__private::KeySource::Position;
                const OPTIONS: ::handstamp::__private::Options = ::handstamp::__private::Options::new()
                    .on_collision(::handstamp::__private::OnCollision::Off);
                type Arguments = (<Self as ::handstamp::__private::Takes<()>>::Argument, ());
                fn require<C: ::handstamp::__private::Condition>() {
                    const { ::handstamp::__private::assert_condition::<C>() }
                }
                type Access = Effects;
                type Output = Result<(), BoxError>;
                fn call(
                    (__a0, ()): Self::Arguments,
                    __access: &mut Self::Access,
                ) -> impl ::core::future::Future<Output = Self::Output> {
                    ::core::future::ready(credit(__a0, __access))
                }
            }
        "#]],
    );
}

#[test]
fn options_cfgs_and_raw_identifiers_are_expanded() {
    check(
        quote! {
            consumer = "audit",
            key = (uuid(header("id")), json("/a", "/b"), with(keys::tenant)),
            order = key,
            attempts = 3,
            retry_for = off,
            timeout = "2 minutes",
            on_tombstone = park,
        },
        &quote! {
            pub async fn r#type(
                _: &mut Inbox<Postgres>,
                #[cfg(feature = "audit")] audit: State<Audit>,
                headers: Headers,
            ) -> Result<(), BoxError> {}
        },
        &expect![[r#"
            /// The handler `r#type` of the consumer `audit`: key `(uuid(header("id")), json("/a"), json("/b"), with(keys::tenant))`, keys retained indefinitely, `order = key`, `attempts = 3`, `retry_for = off`, `timeout = "2 minutes"`, `on_tombstone = park`.
            #[allow(non_camel_case_types, dead_code, unreachable_pub, missing_debug_implementations)]
            pub struct r#type {}
            #[cfg(all(feature = "audit"))]
            #[automatically_derived]
            impl ::handstamp::__private::Takes<()> for r#type {
                type Argument = State<Audit>;
            }
            #[cfg(not(all(feature = "audit")))]
            #[automatically_derived]
            impl ::handstamp::__private::Takes<()> for r#type {
                type Argument = ();
            }
            #[automatically_derived]
            impl ::handstamp::__private::Takes<((),)> for r#type {
                type Argument = Headers;
            }
            #[automatically_derived]
            impl ::handstamp::__private::JobArgument for r#type {
                type Argument = ();
            }
            #[allow(deprecated)]
            #[automatically_derived]
            impl ::handstamp::Handler for r#type {
                const CONSUMER: &'static ::core::primitive::str = "audit";
                const KEY: ::handstamp::__private::KeySource = ::handstamp::__private::KeySource::Composite(
                    &[
                        ::handstamp::__private::KeySource::Uuid(
                            &::handstamp::__private::KeySource::Header("id"),
                        ),
                        ::handstamp::__private::KeySource::Json("/a"),
                        ::handstamp::__private::KeySource::Json("/b"),
                        ::handstamp::__private::KeySource::With(::handstamp::__private::KeyFunction {
                            path: "keys::tenant",
                            read: |__message| ::handstamp::__private::key(keys::tenant(__message)),
                        }),
                    ],
                );
                const OPTIONS: ::handstamp::__private::Options = ::handstamp::__private::Options::new()
                    .order(::handstamp::__private::Order::Key)
                    .attempts(3u32)
                    .retry_for_ms(0u64)
                    .timeout_ms(120000u64)
                    .on_tombstone(::handstamp::__private::OnTombstone::Park);
                type Arguments = (
                    <Self as ::handstamp::__private::Takes<()>>::Argument,
                    (<Self as ::handstamp::__private::Takes<((),)>>::Argument, ()),
                );
                fn require<C: ::handstamp::__private::Condition>() {
                    const { ::handstamp::__private::assert_condition::<C>() }
                }
                type Access = Inbox<Postgres>;
                type Output = Result<(), BoxError>;
                fn call(
                    (__a0, (__a1, ())): Self::Arguments,
                    __access: &mut Self::Access,
                ) -> impl ::core::future::Future<Output = Self::Output> {
                    r#type(__access, #[cfg(all(feature = "audit"))] __a0, __a1)
                }
            }
        "#]],
    );
}

#[test]
fn stripe_recipes_disable_collision_checks() {
    let item = quote!(
        async fn credit(_: &mut PgConnection) -> R {}
    );
    let is_off =
        |key: TokenStream| generated(quote!(consumer = "a", key = #key), &item).contains("OnCollision::Off");
    assert!(is_off(quote!(stripe)));
    assert!(is_off(quote!((header("tenant"), stripe_object))));
    assert!(!is_off(quote!(json("/id"))));
    assert!(!is_off(quote!(github)));
}

#[test]
fn the_function_is_emitted_unchanged() {
    let item = quote! {
        /// Documented.
        pub(crate) async fn credit(mut a: Text, #[allow(unused)] _: &mut PgConnection) -> R { 1 2 => no rust }
    };
    let expanded = idempotent(quote!(consumer = "a", key = position), &item).to_string();
    assert!(expanded.contains(&item.to_string()), "{expanded}");
}

#[test]
fn an_invalid_handler_gets_a_placeholder_type() {
    let item = quote!(
        async fn credit(_: &mut PgConnection) -> R {}
    );
    let expanded = idempotent(quote!(consumer = "a"), &item).to_string();
    let declared = quote!(#item #[allow(non_camel_case_types, dead_code)] type credit =).to_string();
    assert!(expanded.starts_with(&declared), "{expanded}");
}
