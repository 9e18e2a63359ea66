use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, bail};
use handstamp::source::{Demand, Settle, SourceError};
use handstamp::{Message, NatsEndpoint, NatsStream, Source};
use handstamp_brokers::nats::{DURABLE, HOLD, NatsQueue, call, pinned, source};
use handstamp_brokers::{Queue, variable};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::calls::{
    WAIT, demand, eventually, from_latest, headers, numbered, numbers, opened, reaches, refuses, settle, take,
};

fn unordered() -> Demand {
    let mut demand = demand();
    demand.ordered = false;
    demand
}

/// Returns a stream for which the source has to create its consumer.
async fn bare_stream() -> Result<NatsQueue> {
    NatsQueue::with_settings(json!({}), None).await
}

fn url_with(credentials: &str) -> Result<String> {
    Ok(variable("NATS_URL")?.replace("//", &format!("//{credentials}@")))
}

#[tokio::test]
async fn the_key_is_its_header_or_the_subject() -> Result<()> {
    let queue = NatsQueue::ordered().await?;
    let keyed = Message::builder().key("7").build();
    queue.publish(&[keyed, Message::builder().build()]).await?;
    let (received, subject) = (take(&opened(&queue).await?, 2).await?, queue.subject("events"));
    assert_eq!(headers(&received[0].message), format!("key=7 Nats-Subject={subject}"));
    assert_eq!(received[0].message.key(), Some(&b"7"[..]));
    assert_eq!(received[1].message.key(), Some(subject.as_bytes()));
    queue.delete().await
}

/// The server stores all of these, and `async-nats` can neither publish nor parse them.
#[tokio::test]
async fn headers_and_subjects_need_not_be_text() -> Result<()> {
    let cases: [(&[u8], &[u8], &str); 8] = [
        (b"a", b"NATS/1.0\r\nname: Jos\xe9\r\nb:2\r\nb: 1 \r\n\r\n", r"name=Jos\xe9 b=2 b=1"),
        (b"a", b"NATS/1.0\r\nn\xc3\xa4 me: 1\r\n\r\n", r"n\xc3\xa4 me=1"),
        (b"\xff", b"NATS/1.0\r\nb: 1\r\n\r\n", "b=1"),
        ("a\u{a0}b".as_bytes(), b"NATS/1.0\r\nb: 1\r\n\r\n", "b=1"),
        (b"a", b"NATS/1.0 no status\r\nb: 1\r\n\r\n", "b=1"),
        (b"a", b"NATS/1.0\r\nNats-Pin-Id: forwarded\r\nb: 1\r\n\r\n", "b=1"),
        (b"a", b"NATS/1.0\r\nno colon\r\n\r\n", r"Nats-Raw-Headers=NATS/1.0\r\nno colon\r\n"),
        (b"a", b"HTTP/1.1\r\nb: 1\r\n\r\n", r"Nats-Raw-Headers=HTTP/1.1\r\nb: 1\r\n"),
    ];
    for queue in [NatsQueue::ordered().await?, NatsQueue::unordered().await?] {
        let subject = |token: &[u8]| [queue.subject("").as_bytes(), token].concat();
        let mut producer = TcpStream::connect(variable("NATS_URL")?.replace("nats://", "")).await?;
        producer.write_all(b"CONNECT {\"headers\":true,\"verbose\":false}\r\n").await?;
        for (token, head, _) in cases {
            let sizes = format!(" {} {}\r\n", head.len(), head.len() + 1);
            producer
                .write_all(&[b"HPUB ", &*subject(token), sizes.as_bytes(), head, b"7\r\n"].concat())
                .await?;
        }
        eventually(async || Ok(queue.backlog().await? == 8)).await?;
        let source = opened(&queue).await?;
        let received = take(&source, cases.len()).await?;
        assert_eq!(numbers(&received), [7; 8]);
        for (delivery, (token, _, expected)) in received.iter().zip(cases) {
            let (shown, subject) = (headers(&delivery.message), subject(token));
            assert!(shown.starts_with(expected), "{shown}");
            assert!(shown.ends_with(&format!(" Nats-Subject={}", subject.escape_ascii())), "{shown}");
            assert_eq!(delivery.malformed.is_some(), expected.starts_with("Nats-Raw-Headers"), "{shown}");
        }
        assert_eq!(settle(&source, &received, Settle::Ack).await, "Done");
        assert_eq!(queue.backlog().await?, 0);
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn filters_select_subjects() -> Result<()> {
    let queue = bare_stream().await?;
    for (number, token) in (0..).zip(["a", "b", "c"]) {
        queue.publish_to(token, &numbered(number..number + 1)).await?;
    }
    let filtered = queue.source()?.subject(queue.subject("a")).subject(queue.subject("c"));
    filtered.open(&demand()).await?;
    assert_eq!(numbers(&take(&filtered, 2).await?), [0, 2]);
    refuses(queue.source()?.subject(queue.subject("b")), &demand(), "filters other subjects").await?;
    queue.delete().await
}

#[tokio::test]
async fn a_standby_takes_over_pending_messages_before_new_ones() -> Result<()> {
    let queue = bare_stream().await?;
    queue.publish(&numbered(0..200)).await?;
    let (active, standby) = (opened(&queue).await?, opened(&queue).await?);
    let (held, started) = (take(&active, 100).await?, Instant::now());
    // The active worker has no room, so only its extensions keep the pin.
    while started.elapsed() < 2 * HOLD {
        assert_eq!(settle(&active, &held, Settle::Extend(HOLD)).await, "Done");
        assert!(standby.receive(1, WAIT).await?.is_empty());
    }
    let taken = take(&standby, 150).await?;
    assert_eq!(numbers(&taken), (0..150).collect::<Vec<_>>());
    assert!(taken[99].redelivered && !taken[149].redelivered);
    assert_eq!(
        (taken[0].message.id(), headers(&taken[0].message)),
        (held[0].message.id(), headers(&held[0].message))
    );
    assert_eq!(settle(&active, &held, Settle::Extend(HOLD)).await, "Expired");
    queue.delete().await
}

#[tokio::test]
async fn closing_hands_over_without_waiting_for_the_hold() -> Result<()> {
    let queue = bare_stream().await?;
    queue.publish(&numbered(0..10)).await?;
    let first = queue.source()?.hold(Duration::from_hours(1));
    first.open(&demand()).await?;
    let held = take(&first, 10).await?;
    assert_eq!(settle(&first, &held[..4], Settle::Ack).await, "Done");
    settle(&first, &held[4..], Settle::Release).await;
    first.close().await;
    assert_eq!(numbers(&take(&opened(&queue).await?, 6).await?), [4, 5, 6, 7, 8, 9]);
    queue.delete().await
}

#[tokio::test]
async fn unordered_workers_share_the_stream() -> Result<()> {
    let queue = bare_stream().await?;
    queue.publish(&numbered(0..2)).await?;
    let sources = [queue.source()?, queue.source()?];
    for (number, source) in (0..).zip(&sources) {
        source.open(&unordered()).await?;
        assert_eq!(numbers(&take(source, 1).await?), [number]);
    }
    assert!(queue.source()?.open(&demand()).await?.unordered.is_some());
    queue.delete().await
}

#[tokio::test]
async fn a_receipt_from_a_deleted_stream_settles_nothing_in_its_successor() -> Result<()> {
    let queue = NatsQueue::unordered().await?;
    queue.publish(&numbered(0..1)).await?;
    let stale = opened(&queue).await?;
    let old = take(&stale, 1).await?;
    queue.delete().await?;
    queue.declare().await?;
    queue.publish(&numbered(0..1)).await?;
    let new = take(&opened(&queue).await?, 1).await?;
    assert_ne!(old[0].message.id(), new[0].message.id());
    assert_eq!(settle(&stale, &old, Settle::Ack).await, "Expired");
    assert_eq!(queue.backlog().await?, 1);
    assert!(stale.receive(1, WAIT).await.is_err());
    queue.delete().await
}

#[tokio::test]
async fn a_deleted_consumer_resumes_at_the_bookmark_of_the_same_stream_only() -> Result<()> {
    let queue = bare_stream().await?;
    queue.publish(&numbered(0..4)).await?;
    let (source, mut resumed) = (opened(&queue).await?, demand());
    settle(&source, &take(&source, 2).await?, Settle::Ack).await;
    resumed.bookmark = source.backlog().await?.bookmark;
    source.close().await;
    queue.call_consumer("DELETE", None).await?;
    source.open(&resumed).await?;
    assert_eq!(numbers(&take(&source, 2).await?), [2, 3]);
    source.close().await;
    queue.delete().await?;
    queue.declare().await?;
    queue.publish(&numbered(10..14)).await?;
    source.open(&resumed).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [10]);
    queue.delete().await
}

#[tokio::test]
async fn a_new_consumer_can_start_at_the_end() -> Result<()> {
    let queue = bare_stream().await?;
    queue.publish(&numbered(0..3)).await?;
    let source = queue.source()?;
    source.open(&from_latest()).await?;
    queue.publish(&numbered(3..4)).await?;
    assert_eq!(numbers(&take(&source, 1).await?), [3]);
    drop(source);
    // The takeover resets a consumer that has acknowledged nothing.
    assert_eq!(numbers(&take(&opened(&queue).await?, 1).await?), [3]);
    queue.delete().await
}

#[tokio::test]
async fn messages_that_a_limit_removed_are_reported_once() -> Result<()> {
    let queue = NatsQueue::with_settings(json!({ "max_msgs": 3 }), None).await?;
    queue.publish(&numbered(0..1)).await?;
    let source = opened(&queue).await?;
    settle(&source, &take(&source, 1).await?, Settle::Ack).await;
    queue.publish(&numbered(1..9)).await?;
    let result = source.receive(9, HOLD).await;
    let Err(SourceError::Lost { messages: 5, .. }) = result else { bail!("expected a loss, got {result:?}") };
    assert_eq!(numbers(&take(&source, 3).await?), [6, 7, 8]);
    queue.delete().await
}

#[tokio::test]
async fn the_gaps_of_a_filtered_mirror_are_no_loss() -> Result<()> {
    let origin = bare_stream().await?;
    for (number, token) in (0..).zip(["a", "b", "a"]) {
        origin.publish_to(token, &numbered(number..number + 1)).await?;
    }
    let mirror =
        json!({ "subjects": [], "mirror": { "name": origin.name(), "filter_subject": origin.subject("a") } });
    let mirror = NatsQueue::with_settings(mirror, None).await?;
    assert_eq!(numbers(&take(&opened(&mirror).await?, 2).await?), [0, 2]);
    mirror.delete().await.and(origin.delete().await)
}

/// Processes one message, and returns the demand of a later worker.
async fn bookmarked(queue: &NatsQueue) -> Result<Demand> {
    queue.publish(&numbered(0..1)).await?;
    let (source, mut resumed) = (opened(queue).await?, demand());
    settle(&source, &take(&source, 1).await?, Settle::Ack).await;
    (resumed.bookmark, resumed.group) = (source.backlog().await?.bookmark, Some(DURABLE.into()));
    source.close().await;
    Ok(resumed)
}

#[tokio::test]
async fn messages_removed_while_the_consumer_was_deleted_are_reported() -> Result<()> {
    let queue = NatsQueue::with_settings(json!({ "max_msgs": 3 }), None).await?;
    let (resumed, source) = (bookmarked(&queue).await?, queue.source()?);
    queue.call_consumer("DELETE", None).await?;
    queue.publish(&numbered(1..9)).await?;
    source.open(&resumed).await?;
    let result = source.receive(9, HOLD).await;
    let Err(SourceError::Lost { messages: 5, .. }) = result else { bail!("expected a loss, got {result:?}") };
    queue.delete().await
}

#[tokio::test]
async fn a_new_durable_consumer_keeps_the_backlog_of_an_interest_stream() -> Result<()> {
    let queue = NatsQueue::with_settings(json!({ "retention": "interest" }), Some(pinned())).await?;
    let (resumed, successor) = (bookmarked(&queue).await?, queue.source()?.durable("successor"));
    queue.publish(&numbered(1..3)).await?;
    assert_eq!(successor.open(&resumed).await?.warnings, [""; 0]);
    queue.call_consumer("DELETE", None).await?;
    assert_eq!(numbers(&take(&successor, 2).await?), [1, 2]);
    let warnings = queue.source()?.open(&resumed).await?.warnings;
    assert!(warnings.concat().contains("resend"), "{warnings:?}");
    queue.delete().await
}

#[tokio::test]
async fn a_restored_stream_is_not_read_from_its_start() -> Result<()> {
    // Like a restored stream, this one has another creation time, and a message that is older than the bookmark.
    let (restored, original) = (bare_stream().await?, bare_stream().await?);
    restored.publish(&numbered(0..1)).await?;
    refuses(restored.source()?, &bookmarked(&original).await?, "the first unprocessed sequence").await?;
    restored.delete().await.and(original.delete().await)
}

#[tokio::test]
async fn new_messages_under_processed_sequences_are_read() -> Result<()> {
    for floor in [2, 9] {
        let queue = NatsQueue::ordered().await?;
        let (mut resumed, source) = (bookmarked(&queue).await?, queue.source()?);
        // As after a restore from a backup that had only the first message.
        resumed.bookmark = resumed.bookmark.map(|bookmark| bookmark.replacen('1', &floor.to_string(), 1));
        queue.call_consumer("DELETE", None).await?;
        queue.publish(&numbered(1..4)).await?;
        source.open(&resumed).await?;
        assert_eq!(numbers(&take(&source, 1).await?), [1]);
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_edit_of_the_consumer_reopens_the_source() -> Result<()> {
    let queue = NatsQueue::unordered().await?;
    let source = opened(&queue).await?;
    let mut config = queue.call_consumer("INFO", None).await?["config"].take();
    config["max_deliver"] = json!(5);
    queue.call_consumer("CREATE", Some(json!({ "stream_name": queue.name(), "config": config }))).await?;
    source.backlog().await?;
    assert!(source.receive(1, WAIT).await.is_err());
    refuses(source, &demand(), "set it to -1").await?;
    queue.delete().await
}

#[tokio::test]
async fn done_until_waits_for_the_origin_of_a_stream() -> Result<()> {
    let origin = bare_stream().await?;
    let sources = |name: &str| json!({ "sources": [{ "name": name }] });
    let cut_off = NatsQueue::with_settings(sources("missing"), None).await?;
    assert_eq!(opened(&cut_off).await?.done_until().await?, None);
    let connected = NatsQueue::with_settings(sources(origin.name()), None).await?;
    let source = opened(&connected).await?;
    eventually(async || Ok(source.done_until().await?.is_some())).await?;
    cut_off.delete().await.and(connected.delete().await).and(origin.delete().await)
}

#[tokio::test]
async fn done_until_advances_under_a_steady_backlog() -> Result<()> {
    let queue = NatsQueue::ordered().await?;
    queue.publish(&numbered(0..2)).await?;
    let (source, started) = (opened(&queue).await?, SystemTime::now());
    assert_eq!(source.done_until().await?, None);
    assert_eq!(source.backlog().await?.messages, Some(2));
    let published = SystemTime::now();
    queue.publish(&numbered(2..3)).await?;
    settle(&source, &take(&source, 2).await?, Settle::Ack).await;
    assert!(source.done_until().await?.is_some_and(|time| (started..=published).contains(&time)));
    queue.delete().await
}

#[tokio::test]
async fn a_receive_stops_at_the_byte_limit() -> Result<()> {
    let queue = NatsQueue::unordered().await?;
    queue.publish(&vec![Message::builder().payload(vec![0; 600_000]).build(); 5]).await?;
    let (source, mut small) = (queue.source()?, unordered());
    small.max_bytes = 1000;
    source.open(&small).await?;
    let mut received = 0;
    reaches(5, async || {
        let deliveries = source.receive(5, WAIT).await?;
        assert!(deliveries.len() <= 1);
        settle(&source, &deliveries, Settle::Ack).await;
        received += deliveries.len();
        Ok(received)
    })
    .await?;
    queue.delete().await
}

#[tokio::test]
async fn consumers_that_lose_messages_are_refused() -> Result<()> {
    for (settings, remedy) in [
        (json!({ "max_deliver": 20 }), "set it to -1"),
        (json!({ "ack_policy": "all" }), "ack_policy: explicit"),
        (
            json!({ "deliver_policy": "new", "priority_policy": "pinned_client", "priority_groups": ["a"] }),
            "`by_start_sequence`",
        ),
        (json!({ "headers_only": true }), "unset `headers_only`"),
        (json!({ "deliver_subject": "pushed" }), "name a pull consumer"),
    ] {
        let queue = NatsQueue::with_settings(json!({}), Some(settings)).await?;
        refuses(queue.source()?, &demand(), remedy).await?;
        queue.delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn risky_settings_are_warnings() -> Result<()> {
    let stream = json!({ "storage": "memory", "max_msgs": 9, "max_age": Duration::from_hours(1).as_nanos() });
    let queue =
        NatsQueue::with_settings(stream, Some(json!({ "inactive_threshold": 60_000_000_000_u64 }))).await?;
    let terms = queue.source()?.open(&unordered()).await?;
    assert_eq!((terms.hold, terms.window), (Some(HOLD), Some(Duration::from_hours(1))));
    for remedy in ["storage: file", "discard: new", "inactive_threshold"] {
        assert!(terms.warnings.iter().any(|warning| warning.contains(remedy)), "{terms:?}");
    }
    let sound = NatsQueue::ordered().await?;
    assert_eq!(sound.source()?.open(&demand()).await?.warnings, [""; 0]);
    sound.delete().await.and(queue.delete().await)
}

#[tokio::test]
async fn mistakes_are_named_without_secrets() -> Result<()> {
    let queue = bare_stream().await?;
    let at = |endpoint: NatsEndpoint| NatsStream::new(endpoint, queue.name());
    let missing_file =
        NatsEndpoint::new(variable("NATS_URL")?).credentials_file(variable("BROKER_TLS_DIR")? + "/none");
    for (source, remedy) in [
        (at(url_with("app:canary")?.into()), "check the user's credentials"),
        (at(url_with("nobody:nobody")?.into()), "grant the user"),
        (at("nats://app:canary@127.0.0.1:port".into()), "invalid NATS URL"),
        (at(missing_file), "`.creds` file"),
        (source("missing")?, "create the stream"),
        (source("a.b")?, "invalid JetStream name"),
    ] {
        refuses(source, &demand(), remedy).await?;
    }
    queue.delete().await
}

#[tokio::test]
async fn the_documented_permissions_suffice_over_mutual_tls() -> Result<()> {
    let (queue, folder) = (bare_stream().await?, variable("BROKER_TLS_DIR")?);
    queue.publish(&numbered(0..3)).await?;
    let endpoint = NatsEndpoint::new(url_with("app:p%40ss")?.replace("nats:", "tls:"))
        .client_certificate_files(format!("{folder}/app.pem"), format!("{folder}/app.key"));
    let untrusted = endpoint.clone().ca_certificate_file(format!("{folder}/other-ca.pem"));
    assert!(NatsStream::new(untrusted, queue.name()).open(&demand()).await.is_err());
    let endpoint = endpoint.ca_certificate_file(format!("{folder}/ca.pem"));
    let source = NatsStream::new(endpoint, queue.name()).hold(Duration::from_hours(1));
    // The second round needs the first one's unpin, and a reset.
    for how in [Settle::Release, Settle::Ack] {
        source.open(&demand()).await?;
        let held = take(&source, 3).await?;
        assert_eq!(settle(&source, &held, Settle::Extend(HOLD)).await, "Done");
        assert_eq!(settle(&source, &held, how).await, "Done");
        source.close().await;
    }
    assert_eq!(queue.backlog().await?, 0);
    queue.delete().await
}

#[tokio::test]
async fn a_work_queue_is_emptied_after_a_takeover() -> Result<()> {
    let queue = NatsQueue::with_settings(json!({ "retention": "workqueue" }), None).await?;
    queue.publish(&numbered(0..4)).await?;
    let first = opened(&queue).await?;
    settle(&first, &take(&first, 4).await?[1..2], Settle::Ack).await;
    drop(first);
    let second = opened(&queue).await?;
    let taken = take(&second, 3).await?;
    assert_eq!(numbers(&taken), [0, 2, 3]);
    settle(&second, &taken, Settle::Ack).await;
    let info = format!("STREAM.INFO.{}", queue.name());
    eventually(async || Ok(call(&queue.client, &info, None).await?["state"]["messages"] == 0)).await?;
    queue.delete().await
}
