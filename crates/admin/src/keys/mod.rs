pub(crate) mod absence;
pub(crate) mod definition;
mod erase_results;
mod forget;
pub(super) mod search;
mod seen;
mod set_version;

use clap::{Args, ValueEnum};
use sqlx::Pool;
use uuid::Uuid;

pub(super) use self::erase_results::EraseResults;
pub(super) use self::forget::Forget;
pub(super) use self::seen::Seen;
pub(super) use self::set_version::SetVersionArgs;
use super::error::CliError;
use super::printable::printable;
use handstamp_core::key::{Key, KeyError, KeyShape, Kind};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::db::Consumer;
use handstamp_inbox::keys::layout;
use handstamp_inbox::retention::lookup::NamedKey;

/// Selects the key that a command acts on.
#[derive(Debug, Args)]
struct KeyArgs {
    /// Consumer name
    consumer: String,
    /// Event key: text, a UUID or h1:HASH. Join composite parts with /, writing ~ as ~0 and / as ~1
    key: String,
    /// Key type, overriding the consumer's key definition. Without it, each type is tried for a function's key
    #[arg(long = "as", value_enum, value_name = "KIND")]
    kind: Option<KeyEncoding>,
}

/// A key type that overrides the consumer's key definition.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum KeyEncoding {
    /// Text, byte for byte
    Text,
    /// A UUID
    Uuid,
    /// Bytes in hexadecimal
    Bytes,
    /// The encoded form in hexadecimal, as `dlq show` prints keys that are not text or UUIDs
    Stored,
}

/// A consumer and a key to look up in its inbox.
struct ResolvedKey {
    consumer: Consumer,
    stored: Vec<u8>,
    /// The key as the operator entered it, escaped for display.
    name: String,
    hex: String,
}

impl ResolvedKey {
    fn key(&self) -> NamedKey<'_> {
        NamedKey { stored: &self.stored, name: &self.name, hex: &self.hex }
    }
}

impl KeyArgs {
    /// Finds the stored key. An import stores several forms of one id for a key function, so only a command that changes a key
    /// `needs_unique`.
    async fn resolve<DB: Store>(self, pool: &Pool<DB>, needs_unique: bool) -> Result<ResolvedKey, CliError> {
        let Self { consumer, key, kind } = self;
        let consumer = consumers::get(pool, &consumer).await?;
        let name = printable(key.as_bytes());
        let mut candidates =
            search::candidates(&consumer, &key, kind).map_err(|error| invalid(&consumer, &key, &error))?;
        let found = search::find(pool, consumer.id, &candidates).await?;
        if needs_unique && found.len() > 1 {
            let forms: Vec<_> = found.iter().map(|(stored, _)| hex::encode(stored)).collect();
            return Err(CliError::usage(format!(
                "`{name}` matches {} keys of consumer `{}`; repeat the command with --as stored and one of {}",
                forms.len(),
                consumer.name,
                forms.join(", ")
            )));
        }
        let stored = found.into_iter().next().map_or_else(|| candidates.swap_remove(0), |(stored, _)| stored);
        let hex = hex::encode(&stored);
        Ok(ResolvedKey { consumer, stored, name, hex })
    }
}

/// Converts an argument to the stored form of one of a consumer's keys.
pub(super) fn parse(consumer: &Consumer, key: &str, kind: Option<KeyEncoding>) -> Result<Vec<u8>, CliError> {
    let (definition, _) = layout::split(&consumer.key_definition);
    stored(definition, key, kind).map_err(|error| invalid(consumer, key, &error))
}

fn invalid(consumer: &Consumer, key: &str, error: &KeyError) -> CliError {
    CliError::usage(format!(
        "`{}` is not a valid key for consumer `{}` (key = {}): {error}; use --as to set the key type",
        printable(key.as_bytes()),
        consumer.name,
        consumer.key_definition
    ))
}

fn shape(definition: &str) -> Result<KeyShape, KeyError> {
    KeyShape::of(definition).ok_or_else(|| KeyError::new("unrecognized key definition"))
}

/// Converts a key that an operator entered to its stored form.
fn stored(definition: &str, input: &str, kind: Option<KeyEncoding>) -> Result<Vec<u8>, KeyError> {
    let bytes =
        || hex::decode(input).map_err(|_| KeyError::new("expected an even number of hexadecimal digits"));
    let key = match kind {
        None => shape(definition)?.key(input),
        Some(KeyEncoding::Text) => Key::text(input),
        Some(KeyEncoding::Uuid) => {
            Key::uuid(Uuid::try_parse(input).map_err(|_| KeyError::new("not a UUID"))?)
        }
        Some(KeyEncoding::Bytes) => Key::bytes(&bytes()?),
        Some(KeyEncoding::Stored) => {
            let stored = bytes()?;
            return if Kind::is_prefix_of(&stored) {
                Ok(stored)
            } else {
                Err(KeyError::new("a stored key begins with its kind, 01 to 06"))
            };
        }
    };
    key.map(|key| key.stored())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0199aaaa-0000-7000-8000-0000000000ff";

    #[test]
    fn a_key_follows_its_definition_unless_overridden() {
        let text = Key::text(ID).unwrap().stored();
        let uuid = Key::uuid(Uuid::try_parse(ID).unwrap()).unwrap().stored();
        let (header, as_uuid) = (r#"header("id")"#, r#"uuid(header("id"))"#);
        assert_eq!(
            (stored(header, ID, None), stored(as_uuid, ID, None)),
            (Ok(text.clone()), Ok(uuid.clone()))
        );
        assert_eq!(stored(as_uuid, ID, Some(KeyEncoding::Text)), Ok(text));
        assert_eq!(stored(header, ID, Some(KeyEncoding::Uuid)), Ok(uuid));
    }

    #[test]
    fn a_functions_key_can_be_given_in_hexadecimal() {
        let with = "with(my::path)";
        assert!(stored(with, "00ff", None).unwrap_err().to_string().contains("a function"));
        let bytes = Key::bytes(&[0, 255]).unwrap().stored();
        assert_eq!(stored(with, "00ff", Some(KeyEncoding::Bytes)), Ok(bytes.clone()));
        assert_eq!(stored(with, &hex::encode(&bytes), Some(KeyEncoding::Stored)), Ok(bytes));
        for wrong in ["", "0", "zz", "07ff", "03"] {
            stored(with, wrong, Some(KeyEncoding::Stored)).unwrap_err();
        }
    }
}
