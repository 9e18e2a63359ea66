use handstamp::{CloudEvent, idempotent, webhook};
use sqlx::SqliteConnection;

use crate::fixture::{Delivery, Event, NOTE, database, effects, unsigned, write};

/// Binary mode percent-encodes this id.
const ID: &str = r#"é "1" %41"#;

#[idempotent(consumer = "cloud", key = cloudevents)]
async fn cloud(event: CloudEvent<Event>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    write(&format!("{} {} {}", event.id, event.ty, event.data.note), conn).await
}

#[tokio::test]
async fn binary_and_structured_mode_are_the_same_event() {
    for [first, second] in
        [["cloudevent-binary", "cloudevent-structured"], ["cloudevent-structured", "cloudevent-binary"]]
    {
        let pool = database().await;
        let endpoint = webhook::<cloud>(&pool, unsigned());
        assert_eq!(Delivery::recorded(first).to(&endpoint).await, "200 applied");
        assert_eq!(Delivery::recorded(second).to(&endpoint).await, "200 duplicate");
        assert_eq!(effects(&pool).await, [format!("{ID} paid {NOTE}")]);
    }
}

#[tokio::test]
async fn a_batch_is_split_and_base64_data_is_decoded() {
    let pool = database().await;
    let endpoint = webhook::<cloud>(&pool, unsigned());
    let [json, base64] = ["cloudevent-structured", "cloudevent-base64"].map(Delivery::recorded);
    let batch = Delivery::new(&format!("[{},{}]", json.body, base64.body))
        .header("Content-Type", "application/CloudEvents-batch+json; charset=utf-8");
    assert_eq!(batch.to(&endpoint).await, "200 2 applied");
    assert_eq!(base64.to(&endpoint).await, "200 duplicate");
    assert_eq!(batch.body("[]").to(&endpoint).await, "200 ");
    assert_eq!(effects(&pool).await, [format!("{ID} paid {NOTE}"), format!("2 paid {NOTE}")]);
}
