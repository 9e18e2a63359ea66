//! Warns an operator who closes messages whose external calls may have taken effect.

use sqlx::Pool;

use handstamp_inbox::api::Store;
use handstamp_inbox::calls;
use handstamp_inbox::failure::Failure;

const VERDICT: &str =
    "\nsuch a job with `on_dead` stays a dead letter until `handstamp dlq drop` says --acted or --not-acted";

/// Returns those of `ids` that have such a call, or `None` if the role cannot tell.
pub(crate) async fn ids_in_doubt<DB: Store>(
    pool: &Pool<DB>,
    ids: &[i64],
) -> Result<Option<Vec<i64>>, Failure> {
    Ok(calls::rows_in_doubt(pool, ids).await?.map(|rows| rows.into_keys().collect()))
}

/// Returns a line to append to a command's output, or an empty string.
pub(crate) fn doubt_warning<T: std::fmt::Debug>(nouns: &str, ids: Option<&[T]>) -> String {
    match ids {
        Some([]) => String::new(),
        Some(ids) => format!(
            "\nthe external calls of these {nouns} may have taken effect; check with the provider: {ids:?}{VERDICT}"
        ),
        None => "\nthis role cannot read `leases`, so external calls were not checked".to_owned(),
    }
}
