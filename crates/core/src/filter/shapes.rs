//! Tests the search on the shapes of real events and envelopes. The members follow each producer's schema; the values are
//! made up.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use super::{Filter, JsonScalar};
use crate::message::Message;

const INVOICE: Filter = Filter::Json("/metadata/kind", JsonScalar::Text("invoice"));

fn binary(bytes: usize) -> String {
    BASE64_STANDARD
        .encode((0..=255_u8).map(|byte| byte.wrapping_mul(151)).cycle().take(bytes).collect::<Vec<_>>())
}

fn ambiguity(filter: Filter, payload: &Value) -> Option<String> {
    let message =
        Message::builder().header("eventType", "OBJECT_FINALIZE").payload(payload.to_string()).build();
    assert_eq!(filter.matches(&message), Ok(false), "{payload}");
    filter.ambiguity(&message)
}

fn debezium_delete(before: &Value) -> Value {
    json!({
        "before": before, "after": null, "op": "d", "ts_ms": 1_790_000_000_000_u64,
        "source": { "version": "3.3.0.Final", "connector": "postgresql", "name": "shop", "db": "shop",
                    "schema": "public", "table": "orders", "txId": 771, "lsn": 26_714_800 },
    })
}

fn sns(message: &str) -> Value {
    json!({
        "Type": "Notification", "MessageId": "0199c1f2-5a77-7c10-9d3e-6f1b2a4c8d90", "Message": message,
        "TopicArn": "arn:aws:sns:eu-west-1:111122223333:orders", "Timestamp": "2026-10-01T08:00:00.000Z",
        "SignatureVersion": "1", "Signature": binary(256),
    })
}

fn events() -> Vec<Value> {
    let s3 = json!({ "Records": [{
        "eventVersion": "2.1", "eventSource": "aws:s3", "awsRegion": "eu-west-1", "eventName": "ObjectCreated:Put",
        "responseElements": { "x-amz-request-id": "7Q2W9E4R1T6Y3U8I", "x-amz-id-2": binary(56) },
        "s3": { "bucket": { "name": "scans", "arn": "arn:aws:s3:::scans" },
                "object": { "key": "a.pdf", "size": 1024, "eTag": "9f".repeat(16), "sequencer": "0066FB1C2D3E4F5A6B" } },
    }]});
    let order = |name: &str, value: String| {
        json!({ "id": "0199c1f2-5a77-7c10-9d3e-6f1b2a4c8d90", "customer": "customer-1042", "cents": 1250,
                "currency": "EUR", "placed_at": "2026-10-01T08:00:00Z", "channel": "web", name: value })
    };
    vec![
        json!({
            "kind": "storage#object", "id": "scans/a.pdf/1790000000000001", "name": "a.pdf", "bucket": "scans",
            "generation": "1790000000000001", "contentType": "application/pdf", "storageClass": "STANDARD",
            "size": "1024", "md5Hash": binary(16), "crc32c": binary(4), "etag": binary(11),
        }),
        sns(&s3.to_string()),
        s3,
        json!({
            "version": "0", "id": "0199c1f2-5a77-7c10-9d3e-6f1b2a4c8d90", "detail-type": "AWS API Call via CloudTrail",
            "source": "aws.s3", "account": "111122223333", "time": "2026-10-01T08:00:00Z", "resources": [],
            "detail": { "eventName": "PutObject", "additionalEventData": { "x-amz-id-2": binary(80) },
                        "requestParameters": { "bucketName": "scans", "key": "a.pdf" } },
        }),
        debezium_delete(&json!({ "id": 7, "status": "paid", "total": "BOI=" })),
        json!({
            "id": "evt_1Qx7Kp2mQv9RtYb3Lw8ZcN5d", "object": "event", "type": "charge.succeeded", "livemode": false,
            "data": { "object": { "id": "ch_3Qx7Kp2mQv9RtYb30Hf1JsAq", "amount": 1250, "metadata": {},
                "receipt_url": "https://example.com/receipts/payment/CAcaFwoVYWNjdF8xUXg3S3AybVF2",
                "payment_method_details": { "card": { "fingerprint": "x7Kp2mQv9RtYb3Lw", "cryptogram": binary(21) } } } },
        }),
        json!({
            "ref": "refs/heads/main", "before": "9f".repeat(20), "after": "1c".repeat(20), "commits": [],
            "repository": { "id": 4242, "node_id": BASE64_STANDARD.encode("010:Repository4242"), "name": "shop" },
            "installation": { "id": 7, "node_id": BASE64_STANDARD.encode("023:IntegrationInstallation7") },
        }),
        order("row_version", binary(8)),
        order("signature", binary(71)),
        order("encrypted_iban", binary(50)),
        order("receipt", "<?xml version=\"1.0\"?><Receipt><Total>12.50</Total></Receipt>".to_owned()),
        order("thumbnail", BASE64_STANDARD.encode(b"\x1f\x8b\x08\0\0\0\0\0\0\x03")),
    ]
}

#[test]
fn an_ordinary_event_without_the_member_is_filtered() {
    const FINALIZED: Filter = Filter::Header("eventType", "OBJECT_FINALIZE");
    for event in events() {
        for filter in [INVOICE, Filter::All(&[FINALIZED, INVOICE])] {
            assert_eq!(ambiguity(filter, &event), None, "{event}");
        }
    }
}

#[test]
fn a_deleted_row_is_filtered_whatever_it_held() {
    let delete = debezium_delete(&json!({ "id": 7, "scan": binary(4_000) }));
    assert_eq!(ambiguity(Filter::Json("/after/status", JsonScalar::Text("paid")), &delete), None);
}

#[test]
fn an_unreadable_body_is_parked_in_each_envelope() {
    let headers = json!({
        "NServiceBus.MessageId": "0199c1f2-5a77-7c10-9d3e-6f1b2a4c8d90", "NServiceBus.MessageIntent": "Publish",
        "NServiceBus.EnclosedMessageTypes": "Shop.Messages.OrderPaid, Shop.Messages, Version=1.0.0.0",
        "NServiceBus.ContentType": "text/xml", "NServiceBus.OriginatingEndpoint": "Shop.Billing",
    });
    let gzip = BASE64_STANDARD.encode([&b"\x1f\x8b\x08"[..], &[0; 90]].concat());
    for (envelope, place) in [
        (
            json!({ "Headers": headers, "Body": BASE64_STANDARD.encode("<Paid/>"), "S3BodyKey": null }),
            "`/Body`",
        ),
        (sns(&binary(20)), "`/Message`"),
        (sns(&json!({ "data": gzip }).to_string()), "`/Message/data`"),
        (
            json!({ "specversion": "1.0", "id": "7", "source": "/shop/billing", "data_base64": binary(8) }),
            "`/data_base64`",
        ),
        (json!({ "awslogs": { "data": gzip } }), "`/awslogs/data`"),
    ] {
        let reason = ambiguity(INVOICE, &envelope).unwrap_or_default();
        assert!(reason.contains(place), "{envelope}: {reason}");
    }
}

#[test]
fn a_matching_value_is_parked_however_small_its_part() {
    let wanted = json!({ "metadata": { "kind": "invoice" } });
    for mut event in events() {
        event["forwarded"] = BASE64_STANDARD.encode(wanted.to_string()).into();
        let reason = ambiguity(INVOICE, &event).unwrap_or_default();
        assert!(reason.contains("the expected value in `/forwarded`"), "{event}: {reason}");
    }
}
