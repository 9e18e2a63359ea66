//! Parses `tenant = header("tenant")` and `per_tenant(running = 3, rate_limit = "5 per second")`.

use std::fmt;

use proc_macro2::TokenStream;
use quote::quote;
use syn::parse::{ParseStream, Parser as _};
use syn::{Error, Ident, LitStr, Path, Result, Token};

use crate::args::expression;
use crate::key::Key;
use crate::options::integer;
use crate::rate_limit::RateLimit;

/// The header that carries a job's tenant.
pub const HEADER: &str = "tenant";

#[derive(Clone)]
pub enum TenantSource {
    Header(LitStr),
    Json(LitStr),
}

impl TenantSource {
    pub fn parse(input: ParseStream) -> Result<Self> {
        let tokens: TokenStream = input.fork().parse()?;
        let message = match input.parse() {
            Ok(Key::Header(name)) => return Ok(Self::Header(name)),
            Ok(Key::Json(pointer)) => return Ok(Self::Json(pointer)),
            Ok(Key::HttpHeader(_)) => {
                "a signature does not cover an HTTP header, so any sender could name any tenant; read it from the body, \
                 as in `tenant = json(\"/account\")`"
            }
            Err(error) if tokens.to_string().starts_with("json") => return Err(error),
            _ => {
                "`tenant` must be one header or one JSON pointer, such as `header(\"tenant\")` or `json(\"/tenant_id\")`"
            }
        };
        Err(Error::new_spanned(tokens, message))
    }

    pub fn is_job_header(&self) -> bool {
        matches!(self, Self::Header(name) if name.value() == HEADER)
    }

    pub fn expand(&self, root: &Path) -> TokenStream {
        match self {
            Self::Header(name) => quote!(.tenant(#root::__private::TenantSource::Header(#name))),
            Self::Json(pointer) => quote!(.tenant(#root::__private::TenantSource::Json(#pointer))),
        }
    }
}

impl fmt::Display for TenantSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "header({:?})", name.value()),
            Self::Json(pointer) => write!(f, "json({:?})", pointer.value()),
        }
    }
}

#[derive(Clone, Copy, Default)]
pub struct PerTenant {
    running: Option<u32>,
    pub rate_limit: Option<RateLimit>,
}

impl PerTenant {
    pub fn parse(input: ParseStream) -> Result<Self> {
        let expected = "`per_tenant` takes `running` and `rate_limit`, each once, as in `per_tenant(running = 3, \
                        rate_limit = \"5 per second\")`";
        let mut limits = Self::default();
        while !input.is_empty() {
            let name: Ident = input.parse().map_err(|error| Error::new(error.span(), expected))?;
            input.parse::<Token![=]>().map_err(|_| Error::new(name.span(), expected))?;
            if name == "running" && limits.running.is_none() {
                let running =
                    |input: ParseStream| integer(input, 1.., "`running` must be a positive integer");
                limits.running = Some(running.parse2(expression(input)?)?);
            } else if name == "rate_limit" && limits.rate_limit.is_none() {
                limits.rate_limit = Some(RateLimit::parse(input)?);
            } else {
                return Err(Error::new(name.span(), expected));
            }
            input.parse::<Option<Token![,]>>()?;
        }
        Ok(limits)
    }

    pub fn expand(&self) -> TokenStream {
        let running = self.running.map(|jobs| quote!(.tenant_running(#jobs)));
        let rate = self
            .rate_limit
            .map(|RateLimit { calls, period_ms }| quote!(.tenant_rate_limit(#calls, #period_ms)));
        quote!(#running #rate)
    }
}

impl fmt::Display for PerTenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let running = self.running.map(|jobs| format!("running = {jobs}"));
        let rate = self.rate_limit.map(|limit| format!("rate_limit = {limit}"));
        write!(f, "per_tenant({})", running.into_iter().chain(rate).collect::<Vec<_>>().join(", "))
    }
}
