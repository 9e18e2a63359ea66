//! Handlers of keyed jobs and schedules, for both databases.

/// Declares the handlers, `schedule_worker` and the application's commands, next to the items of `job_handlers!`.
macro_rules! schedule_handlers {
    ($db:ty) => {
        use handstamp::{Period, Schedule};

        #[idempotent(consumer = "statements", key = header("event_id"), workers = 2)]
        async fn statements(Json(event): Json<Event>, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            record_unless_postponed(&event, inbox).await
        }

        #[idempotent(consumer = "digests", key = header("event_id"), schedule = every("1 day"))]
        async fn digests(period: Period, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            record_period("digests", period, inbox).await
        }

        #[idempotent(consumer = "renewals", key = header("event_id"))]
        async fn renewals(
            Json(account): Json<String>,
            period: Period,
            inbox: &mut Inbox<$db>,
        ) -> Result<(), BoxError> {
            record_period(&format!("renewals:{account}"), period, inbox).await
        }

        async fn record_period(label: &str, period: Period, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            let due = period.due.duration_since(std::time::UNIX_EPOCH)?.as_millis();
            let effect = format!("{label} due={due}");
            sqlx::query(RECORD).bind(effect).bind(crate::build_label()).execute(&mut **inbox).await?;
            Ok(())
        }

        fn schedule_worker(pool: &Pool<$db>) -> WorkerBuilder<$db, ()> {
            Worker::builder(pool.clone())
                .consume_enqueued::<statements>()
                .consume_enqueued::<digests>()
                .consume_enqueued::<renewals>()
        }

        /// Submits jobs that fail in an outage.
        async fn submit_statements(pool: &Pool<$db>, ids: &str) -> Result<(), BoxError> {
            let (outbox, mut transaction) = (handstamp::Outbox::without_relay(), pool.begin().await?);
            for id in ids.split_whitespace() {
                let (key, _) = id.split_once('-').ok_or("an id must start with its key and `-`")?;
                let job = Job::untyped("statements", &serde_json::json!({ "fragile": true }));
                outbox.submit(&mut transaction, job.id(id).key(key)).await?;
            }
            Ok(transaction.commit().await?)
        }

        async fn repeat_renewal(pool: &Pool<$db>) -> Result<(), BoxError> {
            let (outbox, mut transaction) = (handstamp::Outbox::without_relay(), pool.begin().await?);
            let job = Job::new::<renewals>(&"north".to_owned()).key("north");
            outbox.schedule(&mut transaction, Timer::repeating("account 1", Schedule::every(DAY), job)).await?;
            Ok(transaction.commit().await?)
        }
    };
}

pub(crate) use schedule_handlers;
