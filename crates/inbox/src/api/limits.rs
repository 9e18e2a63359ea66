//! Overrides a handler's limits from the application's configuration.

use serde::Deserialize;

use super::handler::Options;
use handstamp_schedule::rate;

/// The limits of one handler, for `WorkerBuilder::limits_for`. Each one that is set replaces the attribute's.
///
/// ```
/// use handstamp::Limits;
///
/// let from_code = Limits::default().workers(100).tenant_running(3).tenant_rate_limit("5 per second");
/// let from_file = r#"{"workers": 100, "per_tenant": {"running": 3, "rate_limit": "5 per second"}}"#;
/// assert_eq!(serde_json::from_str::<Limits>(from_file)?, from_code);
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[must_use]
pub struct Limits {
    workers: Option<u16>,
    rate_limit: Option<String>,
    per_tenant: PerTenant,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PerTenant {
    running: Option<u32>,
    rate_limit: Option<String>,
}

impl Limits {
    /// Sets `workers`, from 1 to 1,000.
    pub fn workers(mut self, workers: u16) -> Self {
        self.workers = Some(workers);
        self
    }

    /// Sets `rate_limit`, such as `"5 per second"`.
    pub fn rate_limit(mut self, rate: impl Into<String>) -> Self {
        self.rate_limit = Some(rate.into());
        self
    }

    /// Sets `running` of `per_tenant`.
    pub fn tenant_running(mut self, jobs: u32) -> Self {
        self.per_tenant.running = Some(jobs);
        self
    }

    /// Sets `rate_limit` of `per_tenant`.
    pub fn tenant_rate_limit(mut self, rate: impl Into<String>) -> Self {
        self.per_tenant.rate_limit = Some(rate.into());
        self
    }

    /// Returns the options with these limits, or the reason why the attribute would refuse them.
    pub(crate) fn apply(&self, mut options: Options) -> Result<Options, String> {
        let Self { workers, rate_limit, per_tenant } = self;
        if options.tenant.is_none() && *per_tenant != PerTenant::default() {
            return Err(
                "`per_tenant` needs a tenant; add `tenant = header(\"tenant\")` to the attribute".to_owned()
            );
        }
        if options.lease.is_none() && (rate_limit.is_some() || per_tenant.rate_limit.is_some()) {
            return Err(
                "`rate_limit` applies only to external calls; remove it, or add `effect` to the attribute"
                    .to_owned(),
            );
        }
        options = match *workers {
            None => options,
            Some(0 | 1_001..) => return Err("`workers` must be from 1 to 1,000".to_owned()),
            Some(workers) if options.workers.is_some() => options.stored(workers),
            Some(workers) => options.job_workers(workers),
        };
        options = match per_tenant.running {
            None => options,
            Some(0) => return Err("`running` must be at least 1".to_owned()),
            Some(jobs) => options.tenant_running(jobs),
        };
        let parse = |text: &String| rate::parse(text).map_err(|error| format!("{error}, but it is {text:?}"));
        if let Some((calls, period_ms)) = rate_limit.as_ref().map(parse).transpose()? {
            options = options.rate_limit(calls, period_ms);
        }
        if let Some((calls, period_ms)) = per_tenant.rate_limit.as_ref().map(parse).transpose()? {
            options = options.tenant_rate_limit(calls, period_ms);
        }
        Ok(options)
    }
}
