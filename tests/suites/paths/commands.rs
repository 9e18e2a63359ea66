//! Every operator's command on every path: it takes effect, or says that it does not.

use anyhow::ensure;
use handstamp_tests::{binary, eventually};
use tokio::time::sleep;

use crate::fixture::{SOON, WATCH};
use crate::script::Behaviour::{Reject, Succeed};
use crate::service::{Entry, Letter, Service};
use crate::variant::{endpoint, variant};

/// Commands that only read, or that act on the schema, the outbox, a new name, a predecessor, a whole consumer, a topic, one dead letter or one timer, whichever path wrote an event.
const INDEPENDENT: [&str; 33] = [
    "completions",
    "console",
    "consumers admit",
    "consumers end-switch",
    "consumers import",
    "consumers start-over",
    "consumers list",
    "consumers merge",
    "dlq correct",
    "dlq held",
    "dlq list",
    "dlq show",
    "doctor",
    "find",
    "jobs list",
    "jobs show",
    "migrate",
    "outbox drop",
    "outbox list",
    "outbox reroute",
    "outbox retry",
    "outbox show",
    "progress list",
    "publish",
    "reapply",
    "relay",
    "seen",
    "stats",
    "tenants",
    "timers list",
    "timers run",
    "timers show",
    "window",
];

/// Commands whose effect shows in what the handler does next.
const PROBED: [&str; 4] = ["consumers pause", "consumers resume", "forget", "consumers rename"];

/// A command, its arguments, the rows that it must leave none of, and what it says if it succeeds and does less.
/// They run in this order, on a stopped service.
const STORED: [(&str, &str, &str, Option<&str>); 17] = [
    (
        "jobs cancel",
        "--consumer accounts --yes",
        "dead_letters WHERE reason = 'stored' AND closed_at IS NULL",
        Some("no jobs"),
    ),
    ("timers cancel", "--consumer accounts --yes", "timers", Some("no timers")),
    (
        "dlq replay",
        "accounts --no-wait",
        "dead_letters WHERE closed_at IS NULL AND replay_at IS NULL",
        Some(NO_LETTERS),
    ),
    (
        "dlq cancel",
        "accounts",
        "dead_letters WHERE closed_at IS NULL AND replay_at IS NOT NULL",
        Some(NO_LETTERS),
    ),
    ("dlq drop", "accounts --yes", "dead_letters WHERE closed_at IS NULL", Some(NO_LETTERS)),
    ("dlq erase", "accounts --yes", "dead_letters WHERE payload IS NOT NULL", Some(NO_LETTERS)),
    ("dlq expire", "accounts --after 7d --yes", "consumers WHERE erase_after IS NULL", None),
    ("erase-results", "accounts --older-than 1d --yes", "results", Some("erased 0")),
    (
        "set-version",
        r#"accounts deposit --per 'json("/type")' --to 9 --reason test --yes"#,
        "versions WHERE version < 9",
        Some("no effect unless"),
    ),
    ("progress apply-filtered", "accounts --topic TOPIC --yes", "progress WHERE next > 0", None),
    ("progress adopt", "accounts --topic TOPIC --yes", "progress WHERE next < END - 1", None),
    ("progress reset", "accounts --topic TOPIC --to-end --yes", "progress WHERE next < END", None),
    ("progress drop", "accounts --topic TOPIC --yes", "progress", None),
    ("prune", "accounts", "inbox", Some("not known to have caught up")),
    ("consumers move", "accounts --by-day", "consumers WHERE key_definition NOT LIKE '%by_day%'", None),
    (
        "consumers accept-key",
        "accounts message_key",
        "consumers WHERE key_definition NOT LIKE 'message_key%'",
        None,
    ),
    ("consumers release", "accounts", "consumers WHERE handler <> ''", None),
];
const NO_LETTERS: &str = "no ";

crate::own_process::tests! {
    kafka: run_all(Entry::Kafka);
    queue: run_all(Entry::Queue);
    job: run_all(Entry::Job);
    timer: run_all(Entry::Timer);
    webhook: run_all(Entry::Webhook);
    apply: run_all(Entry::Apply);
    apply_in: run_all(Entry::ApplyIn);
    request: run_all(Entry::Request);
}

#[test]
fn every_command_has_a_row() {
    fn leaves(path: &str) -> Vec<String> {
        let help =
            std::process::Command::new(binary("handstamp")).args(path.split_whitespace()).arg("-h").output();
        let help = String::from_utf8(help.unwrap().stdout).unwrap();
        let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        let names: Vec<_> = listed.map_while(|line| line.split_whitespace().next()).collect();
        if names.is_empty() {
            return vec![path.trim().to_owned()];
        }
        names
            .iter()
            .filter(|name| **name != "help")
            .flat_map(|name| leaves(&format!("{path} {name}")))
            .collect()
    }
    let (mut commands, mut rows) =
        (leaves(""), [&INDEPENDENT[..], &PROBED, &STORED.map(|row| row.0)].concat());
    commands.sort_unstable();
    rows.sort_unstable();
    assert_eq!(commands, rows);
}

async fn run_all(entry: Entry) {
    let mut service = Service::new(entry).await;
    let endpoint = endpoint!(answer(retention = "30 days"));
    let handler = variant!(credit(
        retention = "30 days",
        on_late = apply,
        sequence(json("/version"), per = json("/type"), first = 1)
    ));
    let variant = if entry == Entry::Request { endpoint } else { handler };
    service.deploy(variant).await.expect("the service starts");
    let first = service.apply_next().await;
    forget(&mut service, &first).await;
    pause_and_resume(&mut service).await;
    rename(&mut service).await;
    change_stored_rows(&mut service).await;
}

async fn succeed(service: &Service, arguments: &str) -> String {
    let output = service.run(&format!("handstamp {arguments}")).await;
    assert!(output.is_success, "{arguments}: {output:?}");
    output.text
}

/// Creates an event that is newer than all before it.
fn next(service: &mut Service, behaviour: crate::script::Behaviour) -> Letter {
    let letter = service.letter(None, behaviour);
    let version = letter.event.number + 2;
    letter.with("version", version)
}

async fn forget(service: &mut Service, letter: &Letter) {
    let key = if service.entry == Entry::Request {
        "client/0"
    } else {
        letter.payload["id"].as_str().expect("an id")
    };
    succeed(service, &format!("forget accounts {key} --reason reversed --yes")).await;
    service.send(&letter.clone().with("version", 2)).await;
    eventually(SOON, async || handstamp_tests::reached(service.effects(letter).await, 2)).await;
}

async fn pause_and_resume(service: &mut Service) {
    let said = succeed(service, "consumers pause accounts").await;
    eventually(SOON, async || {
        ensure!(
            !service.entry.has_worker() || service.log().contains("paused until"),
            "the worker has not noticed"
        );
        Ok(())
    })
    .await;
    let letter = next(service, Succeed);
    service.send(&letter).await;
    sleep(WATCH).await;
    let is_said_to_continue = match service.entry {
        Entry::Apply | Entry::ApplyIn => said.contains("`apply` calls continue"),
        _ => false,
    };
    assert_eq!(service.effects(&letter).await, usize::from(is_said_to_continue), "{said}");
    succeed(service, "consumers resume accounts").await;
    service.until_applied(&letter).await;
}

/// A process with the old name must not start an empty inbox under it.
async fn rename(service: &mut Service) {
    let rejected = next(service, Reject);
    service.send(&rejected).await;
    service.fixture.until_waiting("reason = 'rejected'", usize::from(service.entry != Entry::Request)).await;
    service.stop().await;
    succeed(service, "consumers rename accounts credits").await;
    let letter = next(service, Succeed);
    let refused =
        if service.entry.has_worker() { service.restart().await } else { service.offer(&letter).await };
    assert!(refused.is_err());
    succeed(service, "consumers rename credits accounts").await;
    if service.entry.has_worker() {
        service.send(&letter).await;
    }
}

async fn change_stored_rows(service: &mut Service) {
    let fixture = &service.fixture;
    fixture
        .execute(
            "UPDATE handstamp.inbox SET at = at - 40 * 86400; \
             UPDATE handstamp.results SET at = at - 40 * 86400",
        )
        .await;
    let (topic, end) = match &fixture.broker {
        crate::fixture::Broker::Kafka(topic) => (topic.name(), topic.end_offset(0).await),
        _ => ("memory:events", 0),
    };
    fixture.execute("UPDATE handstamp.progress SET next = 1").await;
    let mut silent = Vec::new();
    for (command, arguments, rows, excuse) in STORED {
        let count = format!("SELECT count(*) FROM handstamp.{}", rows.replace("END", &end.to_string()));
        let before = fixture.count(&count).await;
        let arguments = arguments.replace("TOPIC", topic);
        let output = service.run(&format!("handstamp {command} {arguments}")).await;
        let has_acted = output.is_success && before > 0 && fixture.count(&count).await == 0;
        let is_refused = !output.is_success && output.text.starts_with("handstamp: ");
        if !(has_acted || is_refused || excuse.is_some_and(|excuse| output.text.contains(excuse))) {
            silent.push((command, output));
        }
    }
    assert!(silent.is_empty(), "{silent:#?}");
}
