//! Smoke tests of the experiments: their consumers start, read, and pass the final checks.

use std::process::Command;

use serde_json::Value;

#[test]
fn a_small_throughput_run_reports_its_ratios() {
    let output = Command::new(env!("CARGO_BIN_EXE_lab"))
        .args(["throughput", "--messages=4000", "--rounds=1", "--latency-seconds=0", "--json"])
        .arg("--only=seed_loop,batched,write_only,bulk")
        .output()
        .expect("the laboratory starts");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    let report: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}; it said: {said}"));
    for ratio in ["batched_vs_seed_loop", "write_only_vs_seed_loop", "bulk_vs_seed_loop"] {
        assert!(report["ratios"][ratio].as_f64() > Some(0.0), "no {ratio} in {report:#}");
    }
}

#[test]
fn a_small_chain_run_reports_its_ratios() {
    let output = Command::new(env!("CARGO_BIN_EXE_lab"))
        .args(["chain", "--messages=400", "--rounds=1", "--json"])
        .arg("--only=handwritten_bulk,vec,no_event,no_relay")
        .output()
        .expect("the laboratory starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report = String::from_utf8_lossy(&output.stdout);
    let variants = report.lines().map(|line| serde_json::from_str::<Value>(line).expect("a line is JSON"));
    assert_eq!(variants.filter(|variant| variant["ratio"].as_f64() > Some(0.0)).count(), 2, "{report}");
}

#[test]
fn a_small_delay_run_reports_each_path_at_each_rate() {
    let output = Command::new(env!("CARGO_BIN_EXE_lab"))
        .args(["delay", "--rates=50,200", "--seconds=1", "--json"])
        .output()
        .expect("the laboratory starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report = String::from_utf8_lossy(&output.stdout);
    let points = report.lines().map(|line| serde_json::from_str::<Value>(line).expect("a line is JSON"));
    assert_eq!(points.filter(|point| point["p90_ms"].as_f64() > Some(0.0)).count(), 6, "{report}");
}
