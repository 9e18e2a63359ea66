//! Alert rules and the dashboard query only metrics that exist. `observability/check` checks that the rules fire.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use handstamp_ops::names::{ALL, Kind, Metric};
use serde_json::Value;

use crate::fixture::{Scrape, Series, metric};
use crate::once::run_once;

/// What a rule or a panel asks for: `name{label="value", other=~"one|two"}`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Selector {
    series: String,
    labels: Vec<(String, Vec<String>)>,
}

impl Selector {
    fn metric(&self) -> Option<&'static Metric> {
        ALL.iter().find(|listed| listed.name == metric(&self.series))
    }
}

#[test]
fn rules_and_dashboard_use_existing_metrics_and_labels() {
    for (file, selectors) in files() {
        assert!(selectors.len() > 5, "{file} hardly asks for anything: {selectors:?}");
        for selector in selectors {
            let Some(listed) = selector.metric() else { panic!("{file}: there is no {}", selector.series) };
            for (label, _) in &selector.labels {
                assert!(listed.labels.contains(&&**label), "{file}: {} has no label {label}", listed.name);
            }
        }
    }
}

#[test]
fn rule_tests_use_the_emitted_labels() {
    for selector in selectors(&read("alerts.test.yml")) {
        let listed: BTreeSet<_> = selector.metric().expect("checked above").labels.iter().copied().collect();
        let given: BTreeSet<_> = selector.labels.iter().map(|(label, _)| &**label).collect();
        assert_eq!(given, listed, "{}", selector.series);
    }
}

#[test]
fn every_alert_is_tested() {
    let (rules, tests) = (read("alerts.yml"), read("alerts.test.yml"));
    let named = |text: &str, before: &str| -> BTreeSet<String> {
        text.lines().filter_map(|line| line.trim().strip_prefix(before)).map(str::to_owned).collect()
    };
    let alerts = named(&rules, "- alert: ");
    assert!(alerts.len() > 5, "{alerts:?}");
    assert_eq!(named(&tests, "alertname: "), alerts);
}

#[test]
fn every_metric_is_on_the_dashboard() {
    let dashboard: BTreeSet<_> =
        selectors(&dashboard()).iter().filter_map(Selector::metric).map(|it| it.name).collect();
    assert_eq!(dashboard, ALL.iter().map(|listed| listed.name).collect());
}

#[tokio::test]
async fn rules_and_dashboard_query_emitted_series() {
    // Series of partitions, of maintenance and of copies appear with the first of these.
    run_once(crate::metric_values::lag).await;
    run_once(crate::metric_values::maintenance).await;
    run_once(crate::metric_values::copies).await;
    run_once(crate::metric_values::published).await;
    run_once(crate::metric_values::stored).await;
    run_once(crate::metric_values::webhooks).await;
    run_once(crate::queues::sources).await;
    run_once(crate::requests_and_timers::requests).await;
    let scrape = Scrape::now();
    for (file, selectors) in files() {
        // Their tests have consumers and groups of their own.
        if file == "alerts.test.yml" {
            continue;
        }
        for Selector { series, labels } in selectors {
            let named: Vec<_> = scrape.0.iter().filter(|found| found.name == series).collect();
            assert!(!named.is_empty(), "{file}: no worker emits {series}");
            for (label, values) in labels {
                for value in values.iter().filter(|value| !value.starts_with('$')) {
                    let emitted = named.iter().any(|found| found.labels.get(&label) == Some(value));
                    assert!(emitted, "{file}: no worker emits {series} with {label} = {value}");
                }
            }
        }
    }
}

/// Workers meet duplicates, a database outage and externally deleted keys. Alerts would fire if these persisted.
#[tokio::test]
async fn alerts_fire_on_emitted_metrics() {
    const ALERTS: [&str; 4] = [
        "HandstampDuplicatesAboveBaseline",
        "HandstampLateDuplicate",
        "HandstampStoreErrors",
        "HandstampWindowSqueezed",
    ];
    run_once(crate::metric_values::dispositions).await;
    run_once(crate::metric_values::late).await;
    run_once(crate::metric_values::outage).await;
    run_once(crate::metric_values::maintenance).await;
    let counted = |series: &&Series| {
        ALL.iter().any(|listed| listed.name == series.name && listed.kind == Kind::Counter)
    };
    // Half an hour of nothing, then all of it every quarter of a minute.
    let input: String = Scrape::now().0.iter().filter(counted).fold(String::new(), |input, series| {
        let labels = series.labels.iter().map(|(label, value)| format!("{label}={value:?}"));
        let (labels, value) = (labels.collect::<Vec<_>>().join(","), series.value);
        input + &format!("  - {{ series: '{}{{{labels}}}', values: '0x120 0+{value}x60' }}\n", series.name)
    });
    let fires = |name| format!("    - {{ labels: '{{alertname=\"{name}\"}}', value: 1 }}\n");
    let expected = ALERTS.map(fires).concat();
    let alerts = path("alerts.yml");
    let test = format!(
        "rule_files: ['{}']\nevaluation_interval: 1m\ntests:\n- interval: 15s\n  input_series:\n{input}  promql_expr_test:\n  \
         - expr: count by (alertname) (ALERTS{{alertstate=\"firing\", alertname=~\"{}\"}}) > bool 0\n    \
         eval_time: 38m\n    exp_samples:\n{expected}",
        alerts.display(),
        ALERTS.join("|")
    );
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("run.yml");
    fs::write(&file, test).expect("it can be written");
    let output = Command::new(path("check")).arg(&file).output().expect("bash is there");
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    print!("{printed}");
    assert!(output.status.success(), "{printed}");
}

fn files() -> [(&'static str, BTreeSet<Selector>); 3] {
    [
        ("alerts.yml", selectors(&read("alerts.yml"))),
        ("alerts.test.yml", selectors(&read("alerts.test.yml"))),
        ("dashboard.json", selectors(&dashboard())),
    ]
}

fn path(file: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../observability");
    folder.join(file).canonicalize().unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn read(file: &str) -> String {
    let path = path(file);
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    text.lines().filter(|line| !line.trim_start().starts_with('#')).collect::<Vec<_>>().join("\n")
}

/// Everything that the dashboard queries.
fn dashboard() -> String {
    fn collect(value: &Value, queries: &mut Vec<String>) {
        match value {
            Value::Object(members) => {
                for (name, member) in members {
                    match member {
                        Value::String(text) if name == "expr" || name == "query" => {
                            queries.push(text.clone());
                        }
                        _ => collect(member, queries),
                    }
                }
            }
            Value::Array(values) => values.iter().for_each(|value| collect(value, queries)),
            _ => {}
        }
    }
    let mut queries = Vec::new();
    collect(&serde_json::from_str(&read("dashboard.json")).expect("JSON"), &mut queries);
    queries.join("\n")
}

fn selectors(text: &str) -> BTreeSet<Selector> {
    let mut selectors = BTreeSet::new();
    for (at, _) in text.match_indices("handstamp_") {
        let rest = &text[at..];
        if rest.starts_with("handstamp_.+") {
            continue;
        }
        let end = rest.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).unwrap_or(rest.len());
        let labels = rest[end..].strip_prefix('{').and_then(|labels| labels.split_once('}'));
        let labels = labels.map_or("", |(labels, _)| labels).split(',').filter(|label| !label.is_empty());
        let labels = labels.map(|label| {
            let (name, value) = label.split_once('=').expect("a label has a value");
            let values = value.trim_start_matches('~').trim_matches('"').split('|');
            (name.trim().to_owned(), values.map(str::to_owned).collect::<Vec<_>>())
        });
        // Prometheus adds this label to tell processes apart.
        let labels = labels.filter(|(name, _)| name != "instance");
        selectors.insert(Selector { series: rest[..end].to_owned(), labels: labels.collect() });
    }
    selectors
}
