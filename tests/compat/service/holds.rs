//! Handlers whose dead letters hold their keys, and jobs that wait behind others, for both databases.

/// Declares the handlers, their workers and the application's commands, next to the items of `fault_handlers!`.
macro_rules! hold_handlers {
    ($db:ty) => {
        crate::holds::hold_handlers! { $db; accounts("accounts",); cards("cards", order = key); }

        #[idempotent(consumer = "tolls", key = job_id, park_limit = 2)]
        async fn tolls(id: handstamp::EventId, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            misbehave(&id.0, inbox).await
        }

        #[idempotent(consumer = "errands", key = job_id, on_dead = apologies)]
        async fn errands(_: Json<String>, id: handstamp::EventId, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            misbehave(&id.0, inbox).await
        }

        #[idempotent(consumer = "apologies", key = job_id)]
        async fn apologies(_: Json<String>, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            record(inbox).await
        }

        #[idempotent(consumer = "backups", key = job_id, schedule = every("2 days"))]
        async fn backups(period: Period, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            if crate::event::is_outage() {
                return Err("simulated outage".into());
            }
            record_period("backups", period, inbox).await
        }

        /// No worker has declared its options in a fixture, so a reused id is not refused.
        #[idempotent(consumer = "copies", key = job_id)]
        async fn copies(Json(text): Json<String>, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            let effect = format!("{} {text}", inbox.idempotency_key().ok_or("no key")?);
            sqlx::query(RECORD).bind(effect).bind(crate::build_label()).execute(&mut **inbox).await?;
            Ok(())
        }

        fn hold_worker(pool: &Pool<$db>, topic: &str) -> Result<WorkerBuilder<$db, ()>, BoxError> {
            // The recorder restarts it after each crash.
            let kafka = Kafka::from_env()?.property("session.timeout.ms", "3000").property("heartbeat.interval.ms", "500");
            Ok(Worker::builder(pool.clone()).kafka(kafka)
                .group_for::<accounts>(topic)
                .group_for::<cards>(format!("{topic}-cards"))
                .consumers(handstamp::consumers![accounts => topic, cards => topic]))
        }

        /// In an outage, the failure jobs and the copies have no worker.
        fn errand_worker(pool: &Pool<$db>) -> WorkerBuilder<$db, ()> {
            let worker = Worker::builder(pool.clone())
                .consume_enqueued::<tolls>()
                .consume_enqueued::<errands>()
                .consume_enqueued::<backups>();
            if crate::event::is_outage() {
                worker
            } else {
                worker.consume_enqueued::<apologies>().consume_enqueued::<copies>()
            }
        }

        async fn errand(pool: &Pool<$db>, arguments: &[&str]) -> Result<(), BoxError> {
            let [command, consumer, id, payload, key @ ..] = arguments else { return Err("too few arguments".into()) };
            let job = key.iter().copied().fold(Job::untyped(*consumer, payload).id(*id), Job::key);
            let (outbox, mut transaction) = (handstamp::Outbox::without_relay(), pool.begin().await?);
            match *command {
                "submit" => outbox.submit(&mut transaction, job).await?,
                "delay" => outbox.schedule(&mut transaction, Timer::after(DAY, job)).await?,
                _ => return Err(format!("unknown command `{command}`").into()),
            };
            Ok(transaction.commit().await?)
        }
    };
    ($db:ty; $($name:ident($consumer:tt, $($options:tt)*);)*) => {$(
        #[idempotent(consumer = $consumer, key = header("event_id"), when = header("kind") == "entry", on_stuck = park,
            newer(header("version"), per = header("entity"), equal = apply),
            retention = "8 days", event_time = header("at"), $($options)*)]
        async fn $name(_: Json<Event>, id: handstamp::EventId, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            misbehave(&id.0, inbox).await
        }
    )*};
}

pub(crate) use hold_handlers;
