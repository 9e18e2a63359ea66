//! Handlers with tenants, for both databases.

/// Declares the handlers, their workers and the application's command, next to the items of `fault_handlers!`.
macro_rules! tenant_handlers {
    ($db:ty) => {
        #[idempotent(consumer = "sales", key = header("event_id"), tenant = header("tenant"))]
        async fn sales(_: Json<Event>, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            record(inbox).await
        }

        #[idempotent(consumer = "stocktakes", key = job_id, tenant = header("tenant"), per_tenant(running = 1))]
        async fn stocktakes(inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            record(inbox).await
        }

        fn sale_worker(pool: &Pool<$db>, topic: &str) -> Result<WorkerBuilder<$db, ()>, BoxError> {
            Ok(Worker::builder(pool.clone()).kafka(Kafka::from_env()?).group_for::<sales>(topic).consume::<sales>(topic))
        }

        fn stocktake_worker(pool: &Pool<$db>) -> WorkerBuilder<$db, ()> {
            Worker::builder(pool.clone()).consume_enqueued::<stocktakes>()
        }

        async fn submit_stocktakes(pool: &Pool<$db>, ids: &str) -> Result<(), BoxError> {
            let (outbox, mut transaction) = (handstamp::Outbox::without_relay(), pool.begin().await?);
            for id in ids.split_whitespace() {
                let (tenant, _) = id.split_once('-').ok_or("an id must start with its tenant and `-`")?;
                outbox.submit(&mut transaction, Job::untyped("stocktakes", &()).id(id).tenant(tenant)).await?;
            }
            Ok(transaction.commit().await?)
        }
    };
}

pub(crate) use tenant_handlers;
