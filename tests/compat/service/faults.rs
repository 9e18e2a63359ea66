//! Handlers that leave a dead letter of each reason, and jobs in each state, for both databases.

/// Declares the handlers and their workers, next to the items of `schedule_handlers!`.
macro_rules! fault_handlers {
    ($db:ty) => {
        /// In an outage, fails in the way that the first word of the event's id names.
        async fn misbehave(id: &str, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            match id.split('-').next().filter(|_| crate::event::is_outage()).unwrap_or_default() {
                "postponed" => Err(handstamp::postpone(DAY).into()),
                "refused" => Err(handstamp::reject("the claim is invalid").into()),
                "retrying" | "stopped" | "recovered" => Err("simulated outage".into()),
                "stuck" => Err(sqlx::Error::PoolTimedOut.into()),
                "committed" => Ok(sqlx::raw_sql("COMMIT").execute(&mut **inbox).await.map(drop)?),
                "crashed" | "running" => std::process::exit(0),
                _ => record(inbox).await,
            }
        }

        #[idempotent(consumer = "claims", key = header("event_id"), when = header("to") == "claims",
            on_tombstone = park, on_stuck = park)]
        async fn claims(_: Json<Event>, id: handstamp::EventId, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            misbehave(&id.0, inbox).await
        }

        #[idempotent(consumer = "appeals", key = header("event_id"))]
        async fn appeals(id: handstamp::EventId, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            misbehave(&id.0, inbox).await
        }

        #[idempotent(consumer = "labels", key = job_id)]
        async fn labels(id: handstamp::EventId, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            misbehave(&id.0, inbox).await
        }

        fn claim_worker(pool: &Pool<$db>, topic: &str) -> Result<WorkerBuilder<$db, ()>, BoxError> {
            let worker = Worker::builder(pool.clone()).kafka(Kafka::from_env()?)
                .group_for::<claims>(topic)
                .group_for::<revisions>(format!("{topic}-revisions"))
                .group_for::<mirror>(format!("{topic}-mirror"));
            Ok(worker.consumers(handstamp::consumers![claims => topic, revisions => topic, mirror => topic]))
        }

        fn appeal_worker(pool: &Pool<$db>, broker: &str) -> WorkerBuilder<$db, ()> {
            Worker::builder(pool.clone()).consume_from::<appeals>(crate::broker::FolderQueue::new(broker, "appeals"))
        }

        async fn label(pool: &Pool<$db>, command: &str, id: &str) -> Result<(), BoxError> {
            let (outbox, mut transaction) = (handstamp::Outbox::without_relay(), pool.begin().await?);
            let job = Job::untyped("labels", &()).key(id);
            match command {
                "submit" => outbox.submit(&mut transaction, job.id(id)).await?,
                "repeat" => {
                    let schedule = match id {
                        "cron" => Schedule::cron("0 0 29 2 *", "Europe/Berlin")?,
                        _ => Schedule::every(7 * DAY),
                    };
                    outbox.schedule(&mut transaction, Timer::repeating(id, schedule, job)).await?
                }
                _ => return Err(format!("unknown command `{command}`").into()),
            };
            Ok(transaction.commit().await?)
        }
    };
}

pub(crate) use fault_handlers;
