//! Lists the commands, flags, JSON keys, routes and metrics of the current build, one entry per line.

use std::collections::BTreeSet;

use anyhow::ensure;
use handstamp_tests::{TestTopic, eventually, kafka_brokers};
use serde_json::Value;

use crate::harness::broker::Broker;
use crate::harness::build::Build::Current;
use crate::harness::build::{Server, run};
use crate::harness::database::{Database, Dialect};
use crate::harness::events::Event;
use crate::harness::release::Release;
use crate::harness::requests::Request;
use crate::harness::{PREDECESSOR, TIMEOUT, wait_until_consumed};

pub type Surface = BTreeSet<String>;

/// GitHub's signature of the body `{}` with the service's secret.
const SIGNATURE: &str =
    "X-Hub-Signature-256: sha256=2f59040b63b7200598444239da2c9a4f3abc5c434259b23126d72514dab8cd09";

const JOBS: &str =
    "handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer WHERE name = 'reminders'";
const IDLE_SCHEDULES: &str = "handstamp.timers WHERE schedule IS NOT NULL AND name <> ''";
const KEYED_JOBS: &str =
    "handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer WHERE name = 'statements'";
const ROUTES: &str = "handstamp.relay_leases WHERE route IS NOT NULL";

/// Lists commands, flags, their accepted values and their environment variables, from the help output.
pub async fn commands() -> Surface {
    let mut surface = Surface::new();
    let mut pending = vec![String::new()];
    while let Some(path) = pending.pop() {
        surface.insert(format!("handstamp{path}"));
        let help = run(Current.cli(&format!("{path} -h"))).await;
        let (mut section, mut flag) = ("", "");
        for line in help.lines().filter(|line| !line.is_empty()) {
            let indent = line.len() - line.trim_start().len();
            let mut words = line.split_whitespace();
            match (indent, section) {
                (0, _) => section = line,
                (2, "Commands:") => pending.extend(words.next().map(|name| format!("{path} {name}"))),
                (2 | 6, _) => {
                    for word in words.take_while(|word| word.starts_with('-')) {
                        flag = word.trim_end_matches(',');
                        surface.insert(format!("handstamp{path} {flag}"));
                    }
                }
                _ => {}
            }
            for (marker, kind) in [("[possible values: ", "value"), ("[env: ", "env")] {
                let list = line.split_once(marker).and_then(|(_, rest)| rest.split([']', '=']).next());
                let values = list.into_iter().flat_map(|list| list.split(", "));
                surface.extend(values.map(|value| format!("handstamp{path} {flag} {kind} {value}")));
            }
        }
    }
    surface
}

/// Runs every command that has `--json` on the PostgreSQL fixture and lists the key paths of its output.
#[expect(clippy::too_many_lines, reason = "one line for each command")]
pub async fn json_keys() -> Surface {
    let database = Database::from_fixture(Release::LATEST, Dialect::Postgres).await;
    let (input, output) = (TestTopic::create(1).await, TestTopic::create(1).await);
    database.execute(&format!("UPDATE handstamp.outbox SET topic = '{}'", output.name())).await;
    let (topic, brokers) = (input.name(), format!("--brokers {} -X client.id=compat", kafka_brokers()));
    let failed = database.dead_letter("failed").await;
    let (blocked, binary) = (database.dead_letter("blocked").await, database.dead_letter("binary").await);

    let mut surface = Surface::new();
    let mut invoke = async |command: &str, arguments: &str| {
        let (arguments, query) = arguments.split_once(" --query ").unwrap_or((arguments, ""));
        let mut cli = Current.cli_on(&database, &format!("{command} {arguments} --json"));
        if !query.is_empty() {
            cli.args(["--query", query]);
        }
        let stdout = if command == "doctor" {
            // Its exit status depends on the settings of the test servers.
            cli.output().await.expect("start the CLI").stdout
        } else {
            run(cli).await.into_bytes()
        };
        let document = serde_json::from_slice(&stdout).unwrap_or_else(|error| panic!("{command}: {error}"));
        key_paths(&format!("{command}: "), &document, &mut surface);
    };
    invoke("migrate", "").await;
    invoke("window", "--redelivery kafka stripe 48h --p99 1h --margin 1d").await;
    invoke("stats", "").await;
    invoke("consumers list", "").await;
    invoke("dlq list", "orders --all --reason failed --limit 10").await;
    invoke("dlq held", "orders --limit 10").await;
    invoke("find", "account --limit 10").await;
    invoke("find", "done").await;
    invoke("dlq show", &blocked).await;
    invoke("dlq show", &binary).await;
    invoke("dlq correct", &format!("{binary} --payload Cargo.toml")).await;
    invoke("consumers merge", "digests renewals").await;
    invoke("dlq replay", &format!("{blocked} --dry-run")).await;
    invoke("dlq drop", &format!("{binary} --yes")).await;
    invoke("prune", "orders --older-than 40d --no-archive").await;
    let declined = database.dead_letter("declined").await;
    let event = &database.column("min(id)", "handstamp.sink_outbox").await[0];
    invoke("dlq show", &declined).await;
    invoke("dlq replay", "--consumer payments --limit 1 --rate 0.5 --no-wait --yes").await;
    invoke("dlq cancel", "--consumer payments").await;
    invoke("outbox list", "payments --via billing --topic receipts --limit 10").await;
    invoke("outbox show", event).await;
    invoke("outbox retry", event).await;
    invoke("outbox drop", "--via billing --all --yes").await;
    invoke("prune", "payments --dry-run").await;
    invoke("progress list", "payments").await;
    invoke("progress drop", "payments --topic folder:payments --yes").await;
    invoke("set-version", "ledger 9 --as text --to 41 --reason test --yes").await;
    invoke("dlq show", &database.dead_letter("balances-1").await).await;
    invoke("dlq replay", "shipments --no-wait --yes").await;
    invoke("dlq cancel", "shipments").await;
    invoke("dlq drop", "quotes --yes").await;
    invoke("consumers pause", "balances").await;
    invoke("consumers resume", "balances").await;
    let job = &database.column("max(d.id)", JOBS).await[0];
    invoke("jobs list", "reminders --limit 10").await;
    invoke("jobs show", job).await;
    invoke("jobs cancel", &format!("{job} --yes")).await;
    invoke("timers list", "--limit 10").await;
    invoke("timers cancel", "--consumer reminders --yes").await;
    invoke("dlq erase", &format!("{binary} --yes")).await;
    invoke("dlq expire", "orders --after 60d --yes").await;
    invoke("erase-results", "bookings --older-than 1s --yes").await;
    invoke("outbox reroute", &database.column("route", ROUTES).await[0]).await;
    let timer = &database.column("min(id)", "handstamp.timers WHERE destination = 'alerts'").await[0];
    let repeating = &database.column("max(id)", IDLE_SCHEDULES).await[0];
    invoke("jobs show", &database.column("min(d.id)", KEYED_JOBS).await[0]).await;
    invoke("timers show", timer).await;
    invoke("timers run", &format!("{repeating} --yes")).await;
    invoke("erase-results", "--caller ada --yes").await;
    invoke("outbox reroute", &format!("{} --from old", database.column("route", ROUTES).await[0])).await;
    invoke("jobs list", "notes --key a").await;
    invoke("jobs cancel", "--consumer notes --key a --yes").await;
    invoke("timers list", "--consumer notes --key a").await;
    invoke("timers cancel", "--consumer notes --key a --yes").await;
    invoke("erase-results", "bookings --without-caller --yes").await;
    let rejected = database.dead_letter("rejected").await;
    invoke("jobs show", "--consumer payouts --id rejected").await;
    invoke("jobs cancel", "--consumer payouts --id waiting --yes").await;
    invoke("dlq show", &rejected).await;
    invoke("dlq replay", &format!("{rejected} --despite-failure-job --dry-run")).await;
    invoke("relay", &format!("--once {brokers}")).await;
    invoke("publish", &format!("{} {{}} --event-id published --key k {brokers}", output.name())).await;

    input.produce(Event::versioned("ledger", 2).record()).await;
    let worker = Current.worker(&database, &input).await;
    database.wait_for_count(&Database::open_rows("ledger"), 0).await;
    invoke("dlq replay", &format!("{failed} {blocked} --patience 60")).await;
    wait_until_consumed(&database, &input, 1).await;
    database.wait_for_report("orders").await;
    invoke("reapply", &format!("orders --topic {topic} --event-key done --reason test {brokers}")).await;
    worker.stop().await;

    let filtered = format!("ledger --topic {topic} --assume-keys-complete {brokers}");
    invoke("progress apply-filtered", &filtered).await;
    let old_ids = "--query SELECT id, at FROM processed";
    invoke("consumers import", &format!("imported {old_ids}")).await;
    let billed = TestTopic::create(1).await;
    billed.produce(Event::new("billing", "new").record()).await;
    billed.commit_offset(PREDECESSOR, 0, 0).await;
    let worker = Server::start(Current.service(&database, &["switch-worker", billed.name()])).await;
    database.wait_for_count("applied WHERE idempotency_key = 'billing:new'", 1).await;
    worker.stop().await;
    invoke("consumers end-switch", &format!("billing --yes {brokers}")).await;
    invoke("seen", "orders failed --as text").await;
    invoke("forget", "orders done --reason test --yes").await;
    invoke("doctor", &format!("--all --topic {topic} {brokers}")).await;
    invoke("progress list", &format!("orders {brokers}")).await;
    invoke("progress adopt", &format!("orders --topic {topic} --yes {brokers}")).await;
    invoke("progress reset", &format!("orders --topic {topic} --partition 0 --to 0 --yes {brokers}")).await;
    invoke("progress drop", &format!("orders --topic {topic}")).await;
    invoke("consumers move", "key-daily --one-table").await;
    invoke("consumers accept-key", "key-json message_key").await;
    invoke("consumers rename", "key-json renamed").await;
    invoke("consumers release", "renamed").await;
    invoke("consumers start-over", "renamed").await;
    invoke("consumers admit", "newcomer").await;
    invoke("tenants", "--limit 10").await;
    surface
}

fn key_paths(path: &str, value: &Value, surface: &mut Surface) {
    match value {
        Value::Array(items) => {
            for item in items {
                key_paths(&format!("{path}[]"), item, surface);
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                let path = format!("{path}.{key}");
                key_paths(&path, field, surface);
                surface.insert(path);
            }
        }
        _ => {}
    }
}

/// Lists the status of each console, health, webhook and request route, and the JSON keys of the health report.
pub async fn routes() -> Surface {
    let mut surface = console_routes().await;
    let workers = busy_workers().await;
    for (name, worker) in &workers.servers {
        eventually(TIMEOUT, async || {
            let report: Value = serde_json::from_str(&worker.get("/readyz").await.body)?;
            ensure!(report["ready"] == true, "{report}");
            Ok(())
        })
        .await;
        for path in ["/livez", "/readyz", "/servingz"] {
            let response = worker.get(path).await;
            surface.insert(format!("{name} GET {path} {}", response.status));
            let report = serde_json::from_str(&response.body).unwrap_or_default();
            key_paths(&format!("{name} GET {path}: "), &report, &mut surface);
        }
        let delivery = "X-GitHub-Delivery: 0194aaaa-0000-7000-8000-000000000001";
        for (case, headers) in
            [("signed", &[SIGNATURE, delivery][..]), ("unsigned", &[delivery]), ("keyless", &[SIGNATURE])]
        {
            let response = worker.request("POST /webhook", headers, "{}").await;
            surface.insert(format!("{name} POST /webhook {case} {}", response.status));
        }
    }
    surface.extend(workers.endpoint_responses);
    surface
}

/// Lists the status, the header names and the JSON keys of an endpoint's own responses.
async fn endpoint_responses(worker: &Server) -> Surface {
    let (request, mut surface) = (Request::with_key("new"), Surface::new());
    request.send(worker).await;
    for (case, request) in [
        ("mismatch", request.with_other_body()),
        ("keyless", request.without_header("Idempotency-Key")),
        ("anonymous", request.without_header("X-Caller")),
        ("repeated", request),
    ] {
        let response = request.send(worker).await;
        surface.insert(format!("endpoint {case} {}", response.status));
        let names = response.head.lines().filter_map(|line| Some(line.split_once(": ")?.0));
        surface.extend(names.map(|name| format!("endpoint {case} header {name}")));
        if response.header("content-type") == ["application/problem+json"] {
            let problem = serde_json::from_str(&response.body).expect("a problem is JSON");
            key_paths(&format!("endpoint {case}: "), &problem, &mut surface);
        }
    }
    surface
}

async fn console_routes() -> Surface {
    const FORM: &str = "Content-Type: application/x-www-form-urlencoded";
    let database = Database::from_fixture(Release::LATEST, Dialect::Postgres).await;
    let id = database.dead_letter("binary").await;
    let console = Server::start(Current.cli_on(&database, "console --listen 127.0.0.1:0 --token test")).await;
    let login = console.request("POST /token", &[FORM], &format!("token=test&next=/letters/{id}")).await;
    let cookie = login.head.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
    let cookie = format!("Cookie: {}", cookie.expect("POST /token sets a cookie"));
    let mut surface = Surface::from([format!("console POST /token {}", login.status)]);
    for route in [
        "GET /",
        "GET /letters",
        "GET /letters/ID",
        "GET /outbox",
        "GET /keys?key=done&consumer=orders&as=text",
        "POST /letters/replay",
        "POST /consumers/pause",
        "POST /consumers/resume",
        "POST /letters/ID/replay",
        "POST /letters/ID/drop",
    ] {
        let form = match route {
            "POST /letters/replay" => format!("ids={id}"),
            "POST /consumers/pause" | "POST /consumers/resume" => "consumer=orders".to_owned(),
            _ => String::new(),
        };
        let response = console.request(&route.replace("ID", &id), &[FORM, &cookie], &form).await;
        surface.insert(format!("console {route} {}", response.status));
    }
    let job = &database.column("max(d.id)", JOBS).await[0];
    let timer = format!("id={}", database.column("min(id)", "handstamp.timers").await[0]);
    for (route, id, form) in [
        ("POST /letters/ID/erase", &id, ""),
        ("GET /jobs", job, ""),
        ("GET /jobs/ID", job, ""),
        ("POST /jobs/ID/cancel", job, ""),
        ("GET /timers", job, ""),
        ("POST /timers/cancel", job, &timer),
    ] {
        let response = console.request(&route.replace("ID", id), &[FORM, &cookie], form).await;
        surface.insert(format!("console {route} {}", response.status));
    }
    let id = &database.column("max(id)", IDLE_SCHEDULES).await[0];
    let form = format!("id={id}&run=0194aaaa-0000-7000-8000-000000000001");
    for (route, form) in [("GET /timers/ID", ""), ("POST /timers/run", &*form)] {
        let response = console.request(&route.replace("ID", id), &[FORM, &cookie], form).await;
        surface.insert(format!("console {route} {}", response.status));
    }
    surface
}

/// Running workers by name, and the resources that must outlive them.
struct Workers {
    servers: Vec<(&'static str, Server)>,
    endpoint_responses: Surface,
    _resources: (Database, Vec<TestTopic>, Broker),
}

/// Starts each kind of worker on a new database, and waits until it has applied an event.
async fn busy_workers() -> Workers {
    let (database, topic) = (Database::new(Dialect::Postgres).await, TestTopic::create(1).await);
    let broker = Broker::new();
    topic.produce(Event::new("orders", "new").record()).await;
    let mut servers = vec![("worker", Current.worker(&database, &topic).await)];
    broker.publish("payments", &Event::new("payments", "new").queued("a"));
    servers.push(("queue-worker", Current.queue_worker(&database, &broker).await));
    let mut topics = vec![topic];
    let topic = TestTopic::create(1).await;
    topic.produce(Event::new("balances", "new").record()).await;
    servers.push(("held-worker", Current.held_worker(&database, &topic, &broker).await));
    topics.push(topic);
    broker.publish("readings", &Event::new("readings", "new").queued("a"));
    let worker = Current.job_worker(&database, &broker, "east").await;
    database.wait_for_count("applied WHERE idempotency_key = 'reminders:new'", 1).await;
    let responses = endpoint_responses(&worker).await;
    servers.push(("job-worker", worker));
    for topic in &topics {
        wait_until_consumed(&database, topic, 1).await;
    }
    broker.wait_until_acknowledged().await;
    Workers { servers, endpoint_responses: responses, _resources: (database, topics, broker) }
}

/// Scrapes workers until they export `required`. Lists metric names, types, labels and fixed label values.
pub async fn metrics(required: &Surface) -> Surface {
    let workers = busy_workers().await;
    eventually(TIMEOUT, async || {
        let mut surface = Surface::new();
        for (_, worker) in &workers.servers {
            surface.extend(parse_metrics(&worker.get("/metrics").await.body));
        }
        let missing: Vec<_> = required.difference(&surface).collect();
        ensure!(missing.is_empty(), "missing metrics: {missing:#?}");
        Ok(surface)
    })
    .await
}

fn parse_metrics(exposition: &str) -> Surface {
    let mut surface = Surface::new();
    let mut metric = "";
    for line in exposition.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            metric = name;
            surface.extend([name.to_owned(), format!("{name} type {kind}")]);
        } else if !line.starts_with('#') {
            let labels = line.split(['{', '}']).nth(1).unwrap_or_default();
            for (label, value) in labels.split(',').filter_map(|pair| pair.split_once('=')) {
                surface.extend(match label {
                    "quantile" => None,
                    "consumer" | "group" | "topic" | "partition" | "source" => {
                        Some(format!("{metric} label {label}"))
                    }
                    _ => Some(format!("{metric} label {label}={value}")),
                });
            }
        }
    }
    surface
}
