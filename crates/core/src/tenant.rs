//! Reads a message's tenant.

use std::fmt;

use crate::key::{Field, JsonLookup, KeyError, resolve_pointer};
use crate::message::Message;

/// The header that carries the tenant of a job, and of everything that a handler causes.
pub const TENANT: &str = "tenant";

/// The value of the option `tenant`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TenantSource {
    Header(&'static str),
    Json(&'static str),
}

impl TenantSource {
    /// Returns `None` if the value is missing, null or empty. A job's [`TENANT`] header comes first, because its submitter
    /// does not know the handler's source.
    pub fn read(self, message: &Message, is_job: bool) -> Result<Option<Vec<u8>>, KeyError> {
        if is_job && let tenant @ Some(_) = Self::Header(TENANT).read(message, false)? {
            return Ok(tenant);
        }
        let tenant = match self {
            Self::Header(_) => self.field().with_header(message, <[u8]>::to_vec)?,
            Self::Json(_) if message.payload().is_none() => None,
            Self::Json(pointer) => match resolve_pointer(pointer, message) {
                Ok(JsonLookup::Missing(_) | JsonLookup::Value("null" | "\"\"")) => None,
                _ => Some(self.field().read(message)?.to_string().into_bytes()),
            },
        };
        Ok(tenant.filter(|tenant| !tenant.is_empty()))
    }

    fn field(self) -> Field<'static> {
        match self {
            Self::Header(name) => Field::Header(name),
            Self::Json(pointer) => Field::Json(pointer),
        }
    }
}

/// Formats the source in attribute syntax.
impl fmt::Display for TenantSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.field().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_tenant_is_none_and_an_ambiguous_one_an_error() {
        let read = |payload: &str| {
            let tenant = TenantSource::Json("/t").read(&Message::builder().payload(payload).build(), false);
            tenant.map(|tenant| tenant.map(|name| String::from_utf8(name).unwrap())).map_err(drop)
        };
        for (payload, expected) in [
            (r#"{"t":"a/b"}"#, Ok(Some("a/b"))),
            (r#"{"t": 7 }"#, Ok(Some("7"))),
            (r#"{"t": null }"#, Ok(None)),
            (r#"{"t":""}"#, Ok(None)),
            ("{}", Ok(None)),
            (r#"{"t":["a"]}"#, Err(())),
            (r#"{"t":"a","t":"b"}"#, Err(())),
        ] {
            assert_eq!(read(payload), expected.map(|tenant| tenant.map(str::to_owned)), "{payload}");
        }
        let repeated = Message::builder().header(TENANT, "a").header(TENANT, "b").build();
        assert!(TenantSource::Header(TENANT).read(&repeated, false).is_err());
    }

    #[test]
    fn only_a_job_takes_its_tenant_from_a_header_that_the_handler_does_not_name() {
        let message = Message::builder().header(TENANT, "sent").payload("{}").build();
        let tenants = [false, true].map(|is_job| TenantSource::Json("/t").read(&message, is_job).unwrap());
        assert_eq!(tenants, [None, Some(b"sent".to_vec())]);
    }
}
