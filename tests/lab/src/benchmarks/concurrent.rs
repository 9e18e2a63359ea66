use futures_util::future::join_all;

/// Runs mostly idle variants concurrently. Returns the results of those that succeeded and the errors of the others.
pub async fn run_concurrently<T>(
    variants: impl IntoIterator<Item = impl Future<Output = anyhow::Result<T>>>,
) -> (Vec<T>, Vec<String>) {
    let (mut summaries, mut failures) = (Vec::new(), Vec::new());
    for outcome in join_all(variants).await {
        match outcome {
            Ok(summary) => summaries.push(summary),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    (summaries, failures)
}
