//! A handler with a failure job, for both databases.

/// Declares the handlers, `payout_worker` and the application's commands, next to the items of `job_handlers!`.
macro_rules! payout_handlers {
    ($db:ty) => {
        #[idempotent(consumer = "payouts", key = job_id, on_dead = reversals)]
        async fn payouts(Json(id): Json<String>, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            if id.starts_with("rejected") && crate::event::is_outage() {
                return Err(handstamp::reject("the account is closed").into());
            }
            record(inbox).await
        }

        #[idempotent(consumer = "reversals", key = job_id)]
        async fn reversals(
            Json(id): Json<String>,
            failure: handstamp::JobFailure,
            inbox: &mut Inbox<$db>,
        ) -> Result<(), BoxError> {
            let effect = format!("reversals:{id} {}", failure.reason);
            sqlx::query(RECORD).bind(effect).bind(crate::build_label()).execute(&mut **inbox).await?;
            Ok(())
        }

        /// In an outage, the failure jobs have no worker.
        fn payout_worker(pool: &Pool<$db>) -> WorkerBuilder<$db, ()> {
            let worker = Worker::builder(pool.clone()).consume_enqueued::<payouts>();
            if crate::event::is_outage() { worker } else { worker.consume_enqueued::<reversals>() }
        }

        async fn payout(pool: &Pool<$db>, command: &str, id: &str) -> Result<(), BoxError> {
            let (outbox, mut transaction) = (handstamp::Outbox::without_relay(), pool.begin().await?);
            let job = Job::new::<payouts>(&id.to_owned()).id(id);
            let reference = handstamp::JobRef::new::<payouts>(id);
            match command {
                "submit" => {
                    let result = outbox.submit(&mut transaction, job).await;
                    println!("{}", if result.is_ok() { "accepted" } else { "refused" });
                }
                "delay" => drop(outbox.schedule(&mut transaction, Timer::after(DAY, job)).await?),
                "cancel" => println!("{:?}", outbox.cancel_job(&mut transaction, reference).await?),
                "status" => {
                    let status = outbox.job_status(&mut transaction, reference).await?;
                    println!("{}", serde_json::to_string(&status)?);
                }
                _ => return Err(format!("unknown command `{command}`").into()),
            }
            Ok(transaction.commit().await?)
        }
    };
}

pub(crate) use payout_handlers;
