use std::str::FromStr;

use super::incoming::PARAM_PREFIX;
use super::{CALLER, RequestProblem};
use crate::failure::Rejection;
use crate::retention::results::CallerHash;
use handstamp_core::error::BoxError;
use handstamp_core::key::Key;
use handstamp_core::message::{FromMessage, Headers, Message};

/// Extracts the id in a request's [`Scope`](crate::api::request::Scope).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller(pub String);

impl FromMessage for Caller {
    const NEEDS_REQUEST: bool = true;

    fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
        Ok(Self(text(&message.headers(), CALLER).ok_or("only a request has a `Caller`")?.to_owned()))
    }
}

impl CallerHash {
    pub(crate) fn of(request: &Message) -> Option<Self> {
        text(&request.headers(), CALLER).map(Self::new)
    }
}

/// Extracts a request's path parameters and query.
#[derive(Clone, Debug)]
pub struct PathParams(Headers);

impl PathParams {
    /// Returns a parameter's decoded value.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        text(&self.0, &format!("{PARAM_PREFIX}{name}"))
    }

    /// Parses a parameter.
    ///
    /// # Errors
    /// Returns a rejection with status 400 if it is missing or invalid.
    pub fn parse<T: FromStr>(&self, name: &str) -> Result<T, Rejection> {
        self.get(name).and_then(|value| value.parse().ok()).ok_or_else(|| {
            RequestProblem::InvalidPath.reply(&format!("the path has no valid `{name}`")).reject()
        })
    }

    /// Returns the text after the `?`, without decoding it.
    #[must_use]
    pub fn query(&self) -> Option<&str> {
        Some(text(&self.0, ":path")?.split_once('?')?.1)
    }
}

impl FromMessage for PathParams {
    fn from_message(message: &Message, _: &Key) -> Result<Self, BoxError> {
        Ok(Self(message.headers()))
    }
}

fn text<'a>(headers: &'a Headers, name: &str) -> Option<&'a str> {
    str::from_utf8(headers.iter().find(|(found, _)| *found == name.as_bytes())?.1?).ok()
}
