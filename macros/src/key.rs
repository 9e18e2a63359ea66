//! The key language: `header("x")`, `json("/a")`, `uuid(…)`, tuples.

use std::fmt;

use proc_macro2::TokenStream;
use quote::quote;
use syn::ext::IdentExt as _;
use syn::parse::{Parse, ParseStream};
use syn::punctuated::Punctuated;
use syn::{Error, Ident, LitStr, Path, Result, Token, parenthesized, token};

use crate::args::string;
use crate::errors::message_closure;
use crate::ignored::{self, ignored};
use crate::pointer;
use crate::recipe::{JOB, RECIPES, REQUEST, Recipe};
use crate::spelling::suggest;

const FORMS: [&str; 12] = [
    "header",
    "http_header",
    "json",
    "message_key",
    "message_id",
    "cloudevents",
    "debezium",
    "content_hash",
    "position",
    "uuid",
    "unquoted",
    "with",
];

/// The validated source of a message's key.
#[expect(clippy::enum_variant_names, reason = "the variants are named after the key forms")]
pub enum Key {
    Header(LitStr),
    /// A header with a case-insensitive name.
    HttpHeader(LitStr),
    Json(LitStr),
    /// The Kafka message key.
    MessageKey,
    /// A value in the decoded message key.
    MessageKeyJson(LitStr),
    /// The id that a queue broker assigned.
    MessageId,
    CloudEvents,
    Debezium,
    /// A hash of the payload, excluding the fields at these pointers.
    ContentHash(Vec<LitStr>),
    Position,
    Uuid(Box<Key>),
    /// The inner key, unquoted if it is a JSON string.
    Unquoted(Box<Key>),
    With(Path),
    /// Two or more parts, none of which is a composite.
    Composite(Vec<Key>),
    /// A part that a recipe expanded to. It is never a composite.
    FromRecipe(&'static Recipe, Box<Key>),
}

impl Parse for Key {
    fn parse(input: ParseStream) -> Result<Self> {
        if input.peek(token::Paren) {
            return tuple(input);
        }
        let form: Ident = input.call(Ident::parse_any).map_err(|error| {
            Error::new(error.span(), "expected a key, as in `header(\"event_id\")` or `json(\"/order_id\")`")
        })?;
        match form.to_string().as_str() {
            "header" => argument(input, &form, "\"event_id\"", header),
            "http_header" => argument(input, &form, "\"X-Request-Id\"", http_header),
            "json" => argument(input, &form, "\"/order_id\"", json),
            "uuid" => argument(input, &form, "header(\"event_id\")", uuid),
            "unquoted" => argument(input, &form, "header(\"event_id\")", unquoted),
            "with" => argument(input, &form, "path::to::function", with),
            "message_key" if input.peek(token::Paren) => argument(input, &form, "\"/id\"", message_key),
            "message_key" => without_arguments(input, &form, Self::MessageKey),
            "message_id" => without_arguments(input, &form, Self::MessageId),
            "cloudevents" => without_arguments(input, &form, Self::CloudEvents),
            "debezium" => without_arguments(input, &form, Self::Debezium),
            "position" => without_arguments(input, &form, Self::Position),
            "content_hash" => ignored(input).map(Self::ContentHash),
            other => match RECIPES.iter().find(|recipe| recipe.name == other) {
                Some(recipe) => without_arguments(input, &form, from_recipe(recipe)?),
                None => Err(unknown(&form, other)),
            },
        }
    }
}

fn from_recipe(recipe: &'static Recipe) -> Result<Key> {
    let wrap = |part| Key::FromRecipe(recipe, Box::new(part));
    Ok(match syn::parse_str(recipe.key)? {
        Key::Composite(parts) => Key::Composite(parts.into_iter().map(wrap).collect()),
        single => wrap(single),
    })
}

fn unknown(form: &Ident, word: &str) -> Error {
    let known: Vec<&str> = FORMS.into_iter().chain(RECIPES.iter().map(|recipe| recipe.name)).collect();
    Error::new(form.span(), format!("unknown key form `{word}`; {}", suggest(word, &known)))
}

/// Parses the parenthesized argument after a form's name.
fn argument(
    input: ParseStream,
    form: &Ident,
    example: &str,
    parse: fn(ParseStream) -> Result<Key>,
) -> Result<Key> {
    let message = format!("`{form}` requires an argument, as in `{form}({example})`");
    if !input.peek(token::Paren) {
        return Err(Error::new(form.span(), message));
    }
    let content;
    let parentheses = parenthesized!(content in input);
    if content.is_empty() {
        return Err(Error::new(parentheses.span.join(), message));
    }
    let key = parse(&content)?;
    if content.is_empty() {
        return Ok(key);
    }
    let message = format!("`{form}` takes one argument; for a composite key, write `({form}(…), {form}(…))`");
    Err(content.error(message))
}

fn without_arguments(input: ParseStream, form: &Ident, key: Key) -> Result<Key> {
    if input.peek(token::Paren) {
        return Err(input.error(format!("`{form}` takes no argument: write `{form}`")));
    }
    Ok(key)
}

fn header(input: ParseStream) -> Result<Key> {
    let name = string(input, "a header name")?;
    let text = name.value();
    if text.is_empty() || text.contains('\0') {
        let message = "a header name cannot be empty or contain a NUL byte";
        return Err(Error::new(name.span(), message));
    }
    Ok(Key::Header(name))
}

fn http_header(input: ParseStream) -> Result<Key> {
    let name = string(input, "a header name")?;
    // RFC 9110, section 5.6.2.
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
    let message = match name.value().chars().find(|c| !is_allowed(*c)) {
        Some(c) => format!("an HTTP header name cannot contain {c:?}; use a name such as `\"X-Request-Id\"`"),
        None if name.value().is_empty() => "a header name cannot be empty".to_owned(),
        None => return Ok(Key::HttpHeader(name)),
    };
    Err(Error::new(name.span(), message))
}

fn json(input: ParseStream) -> Result<Key> {
    let pointers = Punctuated::<Key, Token![,]>::parse_terminated_with(input, |input| {
        let literal = string(input, "a JSON pointer")?;
        pointer::check(&literal.value()).map_err(|message| Error::new(literal.span(), message))?;
        Ok(Key::Json(literal))
    })?;
    Ok(composite(pointers))
}

fn message_key(input: ParseStream) -> Result<Key> {
    let pointers = Punctuated::<Key, Token![,]>::parse_terminated_with(input, |input| {
        let literal = string(input, "a JSON pointer")?;
        // A key can be a single string or number, which the empty pointer selects.
        if !literal.value().is_empty() {
            pointer::check(&literal.value()).map_err(|message| Error::new(literal.span(), message))?;
        }
        Ok(Key::MessageKeyJson(literal))
    })?;
    Ok(composite(pointers))
}

fn uuid(input: ParseStream) -> Result<Key> {
    let start = input.fork();
    let inner: Key = input.parse()?;
    let reason = match inner.definition() {
        Key::Composite(_) => "`uuid` cannot wrap a composite key; wrap the individual parts",
        Key::CloudEvents => {
            "`uuid` cannot wrap `cloudevents`, which combines `source` and `id`; remove `uuid`"
        }
        Key::Debezium => "`uuid` cannot wrap `debezium`; for the outbox router, write `uuid(header(\"id\"))`",
        Key::Position => "`uuid` cannot wrap `position`; remove `uuid`",
        Key::ContentHash(_) => {
            "`uuid` cannot wrap `content_hash`, which is already stored in 33 bytes; remove `uuid`"
        }
        Key::Uuid(_) => "this key is already a UUID; remove the outer `uuid`",
        Key::Header(_)
        | Key::HttpHeader(_)
        | Key::Json(_)
        | Key::MessageKey
        | Key::MessageKeyJson(_)
        | Key::MessageId
        | Key::Unquoted(_)
        | Key::With(_)
        | Key::FromRecipe(..) => return Ok(Key::Uuid(Box::new(inner))),
    };
    Err(Error::new_spanned(start.parse::<TokenStream>()?, reason))
}

fn unquoted(input: ParseStream) -> Result<Key> {
    let start = input.fork();
    let inner: Key = input.parse()?;
    let reason = match inner.definition() {
        Key::Header(_) | Key::HttpHeader(_) | Key::MessageKey => return Ok(Key::Unquoted(Box::new(inner))),
        Key::Uuid(inner) => format!("`unquoted` must be inside `uuid`; write `uuid(unquoted({inner}))`"),
        Key::Composite(_) => "`unquoted` cannot wrap a composite key; wrap the individual parts".to_owned(),
        Key::MessageKeyJson(_) => "a pointer already removes JSON quotes; remove `unquoted`".to_owned(),
        _ => "`unquoted` applies only to a header or `message_key`; remove it".to_owned(),
    };
    Err(Error::new_spanned(start.parse::<TokenStream>()?, reason))
}

fn with(input: ParseStream) -> Result<Key> {
    input.call(Path::parse_mod_style).map(Key::With).map_err(|error| {
        let message = "expected the path of a `fn(&Message) -> Result<Key, KeyError>`, without arguments";
        Error::new(error.span(), message)
    })
}

fn tuple(input: ParseStream) -> Result<Key> {
    let content;
    let parentheses = parenthesized!(content in input);
    let parts = Punctuated::<Key, Token![,]>::parse_terminated(&content)?;
    if parts.len() < 2 {
        let message = "a composite key requires at least two parts; write a single key without parentheses";
        return Err(Error::new(parentheses.span.join(), message));
    }
    Ok(composite(parts))
}

/// Combines parts into one key, flattening nested composites because nesting has no meaning.
fn composite(parts: impl IntoIterator<Item = Key>) -> Key {
    let mut parts: Vec<Key> = parts
        .into_iter()
        .flat_map(|part| match part {
            Key::Composite(parts) => parts,
            single => vec![single],
        })
        .collect();
    match parts.pop() {
        Some(only) if parts.is_empty() => only,
        last => {
            parts.extend(last);
            Key::Composite(parts)
        }
    }
}

impl Key {
    /// Returns whether it is the header that identifies a job.
    pub fn is_event_id(&self) -> bool {
        match self {
            Self::Header(name) => name.value() == "event_id",
            Self::Uuid(inner) | Self::Unquoted(inner) | Self::FromRecipe(_, inner) => inner.is_event_id(),
            _ => false,
        }
    }

    /// Generates the `KeySource` expression. `root` is the runtime crate's path.
    pub fn expand(&self, root: &Path) -> TokenStream {
        let expand_inner = |inner: &Self| inner.expand(root);
        let source = match self {
            Self::Header(name) => quote!(Header(#name)),
            Self::HttpHeader(name) => quote!(HttpHeader(#name)),
            Self::Json(pointer) => quote!(Json(#pointer)),
            Self::MessageKey => quote!(MessageKey),
            Self::MessageKeyJson(pointer) => quote!(MessageKeyJson(#pointer)),
            Self::MessageId => quote!(MessageId),
            Self::CloudEvents => quote!(CloudEvents),
            Self::Debezium => quote!(Debezium),
            Self::ContentHash(ignored) => quote!(ContentHash(&[#(#ignored),*])),
            Self::Position => quote!(Position),
            Self::Uuid(inner) => {
                let inner = expand_inner(inner);
                quote!(Uuid(&#inner))
            }
            Self::Unquoted(inner) => {
                let inner = expand_inner(inner);
                quote!(Unquoted(&#inner))
            }
            Self::Composite(parts) => {
                let parts = parts.iter().map(expand_inner);
                quote!(Composite(&[#(#parts),*]))
            }
            Self::FromRecipe(_, part) => return part.expand(root),
            Self::With(read) => {
                let (path, read) = (to_source(read), message_closure(root, read, "key"));
                quote!(With(#root::__private::KeyFunction { path: #path, read: #read }))
            }
        };
        quote!(#root::__private::KeySource::#source)
    }

    /// Returns the key itself, or the expression that its recipe stands for.
    fn definition(&self) -> &Self {
        match self {
            Self::FromRecipe(_, part) => part,
            key => key,
        }
    }

    /// Returns whether the key, or any key inside it, satisfies `predicate`.
    fn contains(&self, predicate: fn(&Self) -> bool) -> bool {
        predicate(self)
            || match self {
                Self::Uuid(inner) | Self::Unquoted(inner) | Self::FromRecipe(_, inner) => {
                    inner.contains(predicate)
                }
                Self::Composite(parts) => parts.iter().any(|part| part.contains(predicate)),
                _ => false,
            }
    }

    pub fn is_uuid(&self) -> bool {
        matches!(self.definition(), Self::Uuid(_))
    }

    /// Returns whether the key is one header or one JSON field.
    pub fn is_single_field(&self) -> bool {
        matches!(self.definition(), Self::Header(_) | Self::HttpHeader(_) | Self::Json(_))
    }

    /// Returns the name of the recipe that is the whole key.
    pub fn shorthand(&self) -> Option<&'static str> {
        let recipe =
            |key: &Self| if let Self::FromRecipe(recipe, _) = key { Some(recipe.name) } else { None };
        match self {
            Self::Composite(parts) => {
                recipe(parts.first()?).filter(|name| parts.iter().all(|part| recipe(part) == Some(name)))
            }
            key => recipe(key),
        }
    }

    pub fn is_request(&self) -> bool {
        self.contains(|key| matches!(key, Self::FromRecipe(recipe, _) if recipe.name == REQUEST))
    }

    pub fn is_job_id(&self) -> bool {
        self.contains(|key| matches!(key, Self::FromRecipe(recipe, _) if recipe.name == JOB))
    }

    pub fn has_debezium(&self) -> bool {
        self.contains(|key| matches!(key, Self::Debezium))
    }

    /// Returns whether the key can be one version 7 UUID, or belongs to an event that has a time.
    pub fn can_supply_time(&self) -> bool {
        !matches!(self, Self::Composite(_) | Self::Position | Self::ContentHash(_))
            || self.contains(|key| matches!(key, Self::CloudEvents | Self::Debezium))
    }

    pub fn reads_json(&self) -> bool {
        self.contains(|key| matches!(key, Self::Json(_) | Self::ContentHash(_) | Self::Debezium))
    }

    /// Returns whether the key includes a content hash or a position, which rules out collisions by definition.
    pub fn cannot_collide(&self) -> bool {
        self.contains(|key| matches!(key, Self::ContentHash(_) | Self::Position))
    }

    /// Returns whether the provider sends different payloads under one key.
    pub fn payload_varies(&self) -> bool {
        self.contains(|key| matches!(key, Self::FromRecipe(recipe, _) if recipe.payload_varies))
    }
}

/// Formats the key in attribute syntax.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "header({:?})", name.value()),
            Self::HttpHeader(name) => write!(f, "http_header({:?})", name.value()),
            Self::Json(pointer) => write!(f, "json({:?})", pointer.value()),
            Self::MessageKey => f.write_str("message_key"),
            Self::MessageKeyJson(pointer) => write!(f, "message_key({:?})", pointer.value()),
            Self::MessageId => f.write_str("message_id"),
            Self::CloudEvents => f.write_str("cloudevents"),
            Self::Debezium => f.write_str("debezium"),
            Self::ContentHash(ignored) => f.write_str(&ignored::to_source(ignored)),
            Self::Position => f.write_str("position"),
            Self::Uuid(inner) => write!(f, "uuid({inner})"),
            Self::Unquoted(inner) => write!(f, "unquoted({inner})"),
            Self::FromRecipe(_, part) => write!(f, "{part}"),
            Self::With(path) => write!(f, "with({})", to_source(path)),
            Self::Composite(parts) => {
                let parts: Vec<String> = parts.iter().map(ToString::to_string).collect();
                write!(f, "({})", parts.join(", "))
            }
        }
    }
}

/// Formats a path in attribute syntax.
pub fn to_source(path: &Path) -> String {
    let segments: Vec<String> = path.segments.iter().map(|segment| segment.ident.to_string()).collect();
    format!("{}{}", path.leading_colon.map_or("", |_| "::"), segments.join("::"))
}

#[cfg(test)]
mod tests {
    use super::{Key, RECIPES};

    #[test]
    fn recipes_expand_to_their_key_expressions() {
        for recipe in &RECIPES {
            let key: Key = syn::parse_str(recipe.name).expect(recipe.name);
            assert_eq!(key.to_string(), recipe.key);
        }
    }
}
