//! Feeds and checks the README's program. `tests/scripts/release` builds it in the same project as that program.

use std::time::{Duration, Instant};

use handstamp::{BoxError, Kafka, Publisher, Record};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use sqlx::PgPool;

const TOPIC: &str = "wallet.deposits";

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    match std::env::args().nth(1).as_deref() {
        Some("publish") => publish().await,
        Some("verify") => verify().await,
        _ => Err("expected `publish` or `verify`".into()),
    }
}

async fn publish() -> Result<(), BoxError> {
    // This fails unless the project's own `rdkafka/ssl` feature reaches handstamp's clients.
    Publisher::new(&Kafka::new("").property("security.protocol", "ssl"))?;

    let brokers = std::env::var("KAFKA_BROKERS")?;
    let admin: AdminClient<_> = ClientConfig::new().set("bootstrap.servers", &brokers).create()?;
    admin.create_topics([&NewTopic::new(TOPIC, 1, TopicReplication::Fixed(1))], &AdminOptions::new()).await?;
    let publisher = Publisher::new(&Kafka::new(brokers))?;
    for (id, amount) in [("a", 5), ("a", 5), ("b", 100)] {
        let payload = format!(r#"{{"account_id": 7, "amount": {amount}}}"#);
        publisher.publish(Record::to(TOPIC).event_id(id).payload(payload)).await?;
    }
    Ok(())
}

async fn verify() -> Result<(), BoxError> {
    let pool = PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let deadline = Instant::now() + Duration::from_mins(1);
    loop {
        match sqlx::query_scalar::<_, i64>("SELECT balance FROM accounts").fetch_one(&pool).await {
            Ok(105) => return Ok(()),
            found if Instant::now() > deadline => {
                return Err(format!("expected a balance of 105, found {found:?}").into());
            }
            _ => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}
