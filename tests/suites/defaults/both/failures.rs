//! One message's failure repeats no other's call, and stating a default turns nothing off.

use std::time::Duration;

use futures_util::future::join_all;

use super::shop::Source::{Jobs, Kafka, Queue};
use super::shop::{BAD, Consume, DEFAULT, FIVE_ATTEMPTS, KNOWN, STATED_LIMIT, STORED, Shop, Source};

#[tokio::test]
async fn a_bad_address_sends_no_other_mail_twice() {
    let paths: [(Source, Consume); 4] =
        [(Jobs, DEFAULT), (Kafka(1), DEFAULT), (Kafka(1), STORED), (Queue, DEFAULT)];
    join_all(paths.map(async |(source, handler)| {
        let mut shop = Shop::new(source).await;
        shop.send_keyless((0..200).map(|number| (number, if number % 50 == 37 { BAD } else { KNOWN }))).await;
        let worker = shop.start(handler);
        shop.until("moves", 196).await;
        worker.stop().await.unwrap();
        assert_eq!(shop.world().mails.len(), 196, "{source:?}");
    }))
    .await;
}

#[tokio::test]
async fn stating_a_default_keeps_the_breaker_through_an_outage() {
    let paths: [(Source, Consume); 4] =
        [(Kafka(1), FIVE_ATTEMPTS), (Queue, FIVE_ATTEMPTS), (Jobs, FIVE_ATTEMPTS), (Kafka(1), STATED_LIMIT)];
    join_all(paths.map(async |(source, handler)| {
        let mut shop = Shop::new(source).await;
        shop.send((0..100).map(|customer| (customer, KNOWN))).await;
        shop.world().is_down = true;
        let worker = shop.start(handler);
        tokio::time::sleep(Duration::from_secs(20)).await;
        shop.world().is_down = false;
        shop.assert_in_order(100).await;
        worker.stop().await.unwrap();
    }))
    .await;
}
