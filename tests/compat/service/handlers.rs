//! Handlers and commands that both databases share. They are macros because a handler cannot be generic.

/// Declares handlers that only record their effect, and `apply_recording` to call one by consumer name.
macro_rules! recording_handlers {
    ($db:ty; $($name:ident($consumer:tt, $($options:tt)*);)*) => {
        $(
            #[idempotent(consumer = $consumer, $($options)*)]
            async fn $name(inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
                record(inbox).await
            }
        )*

        async fn apply_recording(pool: &Pool<$db>, consumer: &str, message: &Message) -> Result<Disposition, BoxError> {
            match consumer {
                $($consumer => Ok(Box::pin(apply::<$name>(pool, message)).await?),)*
                _ => Err(format!("unknown consumer `{consumer}`").into()),
            }
        }
    };
}

/// Declares the shared handlers and `run`. The calling module provides `subscribe` and `apply_other`.
macro_rules! shared_handlers {
    ($db:ty) => {
        use handstamp::{BoxError, Disposition, Inbox, Json, Kafka, Message, Worker, WorkerBuilder};
        use handstamp::{apply, idempotent};
        use sqlx::Pool;

        use crate::event::{Event, custom_key, parse_message};

        pub const RECORD: &str = "INSERT INTO applied (idempotency_key, build) VALUES ($1, $2)";

        async fn record(inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            let key = inbox.idempotency_key();
            sqlx::query(RECORD).bind(key).bind(crate::build_label()).execute(&mut **inbox).await?;
            Ok(())
        }

        crate::handlers::recording_handlers! {
            $db;
            by_header("key-header", key = header("event_id"));
            by_http_header("key-http-header", key = http_header("X-Request-Id"));
            by_json("key-json", key = json("/id"));
            by_json_fields("key-json-fields", key = json("/id", "/line"));
            by_message_key("key-message-key", key = message_key);
            by_cloudevents("key-cloudevents", key = cloudevents);
            by_content("key-content", key = content_hash);
            by_partial_content("key-partial-content", key = content_hash(ignore = ["/trace_id"]));
            by_position("key-position", key = position);
            by_uuid("key-uuid", key = uuid(header("event_id")));
            by_unquoted("key-unquoted", key = unquoted(header("event_id")));
            by_tuple("key-tuple", key = (header("tenant"), json("/id")));
            by_function("key-function", key = with(custom_key));
            by_stripe("key-stripe", key = stripe);
            by_stripe_object("key-stripe-object", key = stripe_object);
            by_shopify("key-shopify", key = shopify);
            by_github("key-github", key = github);
            profiles("profiles", key = header("event_id"), newer(json("/version"), per = json("/entity"), equal = skip));
            ledger("ledger", key = header("event_id"), when = header("to") == "ledger",
                sequence(json("/version"), per = json("/entity"), filtered = unnumbered));
            by_message_id("key-message-id", key = message_id);
            in_envelope("key-connect", key = json("/id"), format = connect(json_string));
            by_enveloped_content("key-connect-content", key = content_hash, format = connect);
            in_frame("key-protobuf", key = header("event_id"), format = protobuf);
            by_change("key-debezium", key = debezium);
            by_message_key_fields("key-message-key-fields", key = message_key("/shop", "/id"));
            with_volatile("key-volatile", key = header("event_id"), volatile = ["/sent_at"]);
            revisions("revisions", key = header("event_id"), when = header("to") == "revisions",
                newer(json("/version"), per = json("/entity"), equal = skip));
            mirror("mirror", key = header("event_id"), when = header("to") == "mirror", mode = upsert("a test"));
            archives("archives", key = header("event_id"), retention = "1 day", event_time = json("/at"));
            billing("billing", key = header("event_id"));
            usage("usage", key = header("event_id"));
            imported("imported", key = header("event_id"));
            forgetful("forgetful", key = header("event_id"));
            rekeyed("rekeyed", key = header("event_id"));
            misnamed("misnamed", key = header("event_id"));
        }

        crate::queues::queue_handlers!($db);
        crate::held::held_handlers!($db);
        crate::jobs::job_handlers!($db);
        crate::requests::request_handlers!($db);
        crate::schedules::schedule_handlers!($db);
        crate::payouts::payout_handlers!($db);
        crate::faults::fault_handlers!($db);
        crate::switches::switch_handlers!($db);
        crate::holds::hold_handlers!($db);
        crate::tenants::tenant_handlers!($db);

        #[idempotent(consumer = "orders", key = header("event_id"), when = header("to") == "orders",
            order = key, attempts = 1, retry_for = off, breaker = off, retention = "30 days", on_late = apply)]
        async fn orders(Json(event): Json<Event>, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            if event.fails() {
                return Err("simulated outage".into());
            }
            if let Some(invoice) = event.invoice {
                inbox.store_result(&invoice).await?;
                let outgoing = handstamp::Record::to("invoices").key("customer").header("kind", "invoice");
                inbox.publish(outgoing.payload(invoice)).await?;
                inbox.submit(Job::untyped("reports", &serde_json::json!({ "to": "reports" }))).await?;
            }
            record(inbox).await
        }

        #[idempotent(consumer = "reports", key = header("event_id"), when = json("/to") == "reports",
            mode = stored, workers = 2)]
        async fn reports(Json(event): Json<Event>, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            record_unless_postponed(&event, inbox).await
        }

        async fn record_unless_postponed(event: &Event, inbox: &mut Inbox<$db>) -> Result<(), BoxError> {
            if event.fails() {
                let delay = std::time::Duration::from_mins(5);
                return Err(handstamp::retry_after(delay, "simulated outage").into());
            }
            record(inbox).await
        }

        pub async fn run(pool: &Pool<$db>, arguments: &[&str]) -> Result<(), BoxError> {
            let signature = handstamp::Signature::github("test-secret").expect("a usable secret");
            let webhook = || {
                let webhook = handstamp::webhook::<by_github>(pool, signature);
                axum::Router::new().route("/webhook", axum::routing::post(webhook))
            };
            match *arguments {
                ["migrate"] => handstamp::migrate(pool).await?,
                ["apply", consumer, message] => {
                    let message = parse_message(message)?;
                    let disposition = match consumer {
                        "orders" => Box::pin(apply::<orders>(pool, &message)).await?,
                        "plans" => Box::pin(apply::<plans>(pool, &message)).await?,
                        "accounts" => Box::pin(apply::<accounts>(pool, &message)).await?,
                        "cards" => Box::pin(apply::<cards>(pool, &message)).await?,
                        "copies" => Box::pin(apply::<copies>(pool, &message)).await?,
                        "sales" => Box::pin(apply::<sales>(pool, &message)).await?,
                        _ => apply_other(pool, consumer, &message).await?,
                    };
                    println!("{}", disposition.as_str());
                }
                ["result", message] => {
                    let result = handstamp::stored_result::<orders, String>(pool, &parse_message(message)?).await?;
                    println!("{}", result.ok_or("no stored result")?);
                }
                ["confirm", key] => println!("{}", handstamp::confirm_call(&mut *pool.acquire().await?, key).await?),
                ["worker", topic] => {
                    let worker = Worker::builder(pool.clone()).kafka(Kafka::from_env()?)
                        .group_for::<orders>(topic)
                        .group_for::<reports>(format!("{topic}-reports"))
                        .group_for::<ledger>(format!("{topic}-ledger"));
                    Box::pin(crate::serve(pool, subscribe(worker.copy_dead_letters(), topic), webhook)).await?;
                }
                ["queue-worker", broker] => Box::pin(crate::serve(pool, queue_worker(pool, broker)?, webhook)).await?,
                ["held-worker", topic, broker] => {
                    Box::pin(crate::serve(pool, held_worker(pool, topic, broker)?, webhook)).await?;
                }
                ["announce"] => announce(pool).await?,
                ["job-worker", broker, group] => {
                    let routes = || webhook().merge(request_routes(pool));
                    Box::pin(crate::serve(pool, job_worker(pool, broker, group)?, routes)).await?;
                }
                ["remind", command] => remind(pool, command).await?,
                ["schedule-worker"] => Box::pin(crate::serve(pool, schedule_worker(pool), webhook)).await?,
                ["submit", ids] => submit_statements(pool, ids).await?,
                ["repeat"] => repeat_renewal(pool).await?,
                ["payout-worker"] => Box::pin(crate::serve(pool, payout_worker(pool), webhook)).await?,
                ["payout", command, id] => payout(pool, command, id).await?,
                ["claim-worker", topic] => Box::pin(crate::serve(pool, claim_worker(pool, topic)?, webhook)).await?,
                ["appeal-worker", broker] => Box::pin(crate::serve(pool, appeal_worker(pool, broker), webhook)).await?,
                ["label-worker"] => {
                    let worker = Worker::builder(pool.clone()).consume_enqueued::<labels>();
                    Box::pin(crate::serve(pool, worker, webhook)).await?;
                }
                ["label", command, id] => label(pool, command, id).await?,
                ["switch-worker", topic] => Box::pin(crate::serve(pool, switch_worker(pool, topic)?, webhook)).await?,
                ["hold-worker", topic] => Box::pin(crate::serve(pool, hold_worker(pool, topic)?, webhook)).await?,
                ["errand-worker"] => Box::pin(crate::serve(pool, errand_worker(pool), webhook)).await?,
                ["errand", ref arguments @ ..] => errand(pool, arguments).await?,
                ["sale-worker", topic] => Box::pin(crate::serve(pool, sale_worker(pool, topic)?, webhook)).await?,
                ["stocktake-worker"] => Box::pin(crate::serve(pool, stocktake_worker(pool), webhook)).await?,
                ["stocktakes", ids] => submit_stocktakes(pool, ids).await?,
                _ => return Err(format!("unknown command {arguments:?}").into()),
            }
            Ok(())
        }
    };
}

pub(crate) use {recording_handlers, shared_handlers};
