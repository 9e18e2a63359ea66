//! A service sees the same outcomes as with the latest release, except for the corrections in `differences.txt`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::harness::build::Build;
use crate::harness::outcomes::Outcomes;
use crate::harness::outcomes::case::{Case, Source, Trouble};
use crate::harness::outcomes::troubles::observe;
use crate::harness::release::Release;

const LATEST: Release = Release::ALL[Release::ALL.len() - 1];
const PREVIOUS: Release = Release::ALL[Release::ALL.len() - 2];

/// Declares a test for each trouble and source.
macro_rules! per_source {
    ($($name:ident: $trouble:ident,)*) => {
        const TESTED: &[Trouble] = &[$(Trouble::$trouble),*];
        $(mod $name {
            per_source!($trouble => job = Job, kafka = Kafka, stored = Stored);
        })*
    };
    ($trouble:ident => $($name:ident = $source:ident),*) => {$(
        #[tokio::test]
        async fn $name() {
            super::compare(super::Trouble::$trouble, super::Source::$source).await;
        }
    )*};
}

per_source! {
    failing_write: FailingWrite,
    bad_deploy: BadDeploy,
    outage: Outage,
    lost_answer: LostAnswer,
    lost_answer_then_outage: LostAnswerThenOutage,
    resubmitted_id: ResubmittedId,
    shutdown_during_work: ShutdownDuringWork,
    shutdown_before_call: ShutdownBeforeCall,
    audit_trigger: AuditTrigger,
}

async fn compare(trouble: Trouble, source: Source) {
    let build = Release::from_env().map_or(Build::Current, Build::Released);
    let mut expected = recorded(LATEST);
    expected.extend(listed("corrected"));
    expected.retain(|key, _| key.starts_with(&format!("{trouble:?} {source:?} ")));
    assert!(!expected.is_empty(), "nothing is recorded: run record-release");

    let mut seen = Outcomes::new();
    for case in Case::all().into_iter().filter(|case| (case.trouble, case.source) == (trouble, source)) {
        seen.extend(Box::pin(observe(case, build)).await);
    }
    let describe = |key: &String| {
        let [seen, expected] =
            [&seen, &expected].map(|values| values.get(key).map_or("nothing", String::as_str));
        format!("{key}: {seen}, but expected {expected}")
    };
    let differences: Vec<_> = differing(&seen, &expected).into_iter().map(describe).collect();
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn every_trouble_has_a_test() {
    for case in Case::all() {
        assert!(TESTED.contains(&case.trouble), "{case}");
    }
}

#[test]
fn every_correction_changes_a_recorded_outcome() {
    let latest = recorded(LATEST);
    for (key, value) in listed("corrected") {
        assert!(latest.get(&key).is_some_and(|released| *released != value), "stale correction: {key}");
    }
}

#[test]
fn exactly_the_disagreements_between_releases_are_decided() {
    let (previous, latest, corrected) = (recorded(PREVIOUS), recorded(LATEST), listed("corrected"));
    let mut changed = latest.clone();
    changed.retain(|key, value| previous.get(key) != Some(value) && !corrected.contains_key(key));
    let kept = listed("kept");
    let wrong = differing(&changed, &kept);
    assert!(wrong.is_empty(), "missing or stale in differences.txt: {wrong:#?}");
}

fn differing<'a>(left: &'a Outcomes, right: &'a Outcomes) -> BTreeSet<&'a String> {
    left.keys().chain(right.keys()).filter(|key| left.get(*key) != right.get(*key)).collect()
}

fn recorded(release: Release) -> Outcomes {
    read(&release.file("outcomes.txt"))
}

/// Returns the entries of `differences.txt` with this verdict.
fn listed(verdict: &str) -> Outcomes {
    let entries = read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("differences.txt"));
    let select = |(key, value): (String, String)| {
        let (found, key) = key.split_once(' ').expect("a verdict and a key");
        assert!(["corrected", "kept"].contains(&found), "unknown verdict `{found}`");
        (found == verdict).then(|| (key.to_owned(), value))
    };
    entries.into_iter().filter_map(select).collect()
}

/// Reads lines of `KEY: VALUE`. A word `a,b` in a key stands for a line with each alternative.
fn read(path: &Path) -> Outcomes {
    let text = fs::read_to_string(path).expect("read the list");
    let mut outcomes = Outcomes::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (pattern, value) = line.split_once(": ").unwrap_or_else(|| panic!("no value in `{line}`"));
        let keys = pattern.split(' ').fold(vec![String::new()], |keys, words| {
            keys.iter().flat_map(|key| words.split(',').map(move |word| format!("{key} {word}"))).collect()
        });
        for key in keys {
            assert!(outcomes.insert(key.trim().to_owned(), value.to_owned()).is_none(), "listed twice:{key}");
        }
    }
    outcomes
}
