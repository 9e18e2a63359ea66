//! A snapshot of the public API, so that a review sees when it changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use expect_test::expect_file;
use serde_json::Value;

const INNER: [&str; 17] = [
    "avro",
    "testing",
    "flow",
    "core",
    "schedule",
    "inbox",
    "kafka",
    "rabbitmq",
    "redis",
    "sqs",
    "pubsub",
    "ops",
    "http",
    "cli",
    "service_bus",
    "share_groups",
    "nats",
];

/// The compiler implements these, but a program on stable Rust cannot name them.
const UNSTABLE_TRAITS: [&str; 4] = ["Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"];

/// Rustdoc's JSON for each crate name.
type Crates = BTreeMap<String, Value>;

#[test]
fn the_snapshot_matches_the_code() {
    let mut names = vec!["handstamp".to_owned()];
    names.extend(INNER.map(|name| format!("handstamp_{name}")));
    let folder = document(&names);
    let file = |name: &str| folder.join(format!("{name}.json"));
    let crates: Crates = names
        .iter()
        .map(|name| (name.clone(), serde_json::from_slice(&fs::read(file(name)).unwrap()).unwrap()))
        .collect();

    let exported = exported(&crates);
    let (mut items, mut traits) = (Vec::new(), Vec::new());
    for name in &names {
        let Some(ids) = exported.get(name.as_str()) else { continue };
        items.extend(declarations(&file(name), ids));
        traits.extend(ids.iter().filter_map(|id| implicit_traits(&crates[name], *id)));
    }
    traits.sort();
    for expected in [" Clone", " Send"] {
        assert!(traits.iter().any(|line| line.contains(expected)), "rustdoc's format has changed");
    }
    expect_file!["../public-api.txt"].assert_eq(&(items.join("\n") + "\n"));
    expect_file!["../public-traits.txt"].assert_eq(&(traits.join("\n") + "\n"));
}

/// Writes rustdoc's JSON for these crates, and returns its folder.
fn document(names: &[String]) -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("the target directory");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace");
    // Only rustdoc gets `RUSTC_BOOTSTRAP`. Setting it for Cargo would rebuild the dependencies.
    let wrapper = target.join("rustdoc-unstable");
    // The wrapper skips the other crates, because selecting fewer packages would change the dependencies' features.
    let script = format!(
        "#!/bin/sh\ncase $CARGO_CRATE_NAME in ''|{}) ;; *) exit 0 ;; esac\n\
         RUSTC_BOOTSTRAP=1 exec rustdoc -Z unstable-options --output-format json \"$@\"\n",
        names.join("|")
    );
    fs::write(&wrapper, script).expect("write the wrapper");
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).expect("make it executable");
    // Cargo would skip rustdoc if the HTML is up to date.
    let _absent = fs::remove_dir_all(target.join("doc"));
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["doc", "--locked", "--quiet", "--workspace", "--no-deps", "--lib", "--all-features"]);
    // An example enables dev-dependencies, so this reuses the dependencies that clippy has checked.
    cargo.args(["--example", "torture"]);
    // `.ci/run` sets this, to reuse clippy's checks of our own crates too.
    if let Some(driver) = std::env::var_os("SNAPSHOT_RUSTC_WRAPPER") {
        cargo.env("RUSTC_WORKSPACE_WRAPPER", driver);
    }
    // Nothing is linked, so skip the build of librdkafka.
    let rustc = Command::new("rustc").args(["--print", "host-tuple"]).output().expect("rustc runs");
    let host = String::from_utf8_lossy(&rustc.stdout);
    cargo.arg(format!("--config=target.{}.rdkafka.rustc-link-lib=[]", host.trim()));
    // The test runner sets these. ring's build script reruns when they change, and the workspace is then rebuilt.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    let output = cargo.env("RUSTDOC", &wrapper).current_dir(root).output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    target.join("doc")
}

/// Returns, for each crate, the ids of the items that have a path in `handstamp`.
fn exported(crates: &Crates) -> BTreeMap<&str, BTreeSet<u64>> {
    let mut exported: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    let mut pending = vec![("handstamp", crates["handstamp"]["root"].as_u64().expect("a root module"))];
    while let Some((name, id)) = pending.pop() {
        let summary = &crates[name]["paths"][id.to_string()];
        if summary["crate_id"].as_u64().is_some_and(|number| number != 0) {
            pending.extend(definition(crates, summary));
        } else if exported.entry(name).or_default().insert(id) {
            let item = &crates[name]["index"][id.to_string()]["inner"];
            let children = elements(&item["module"]["items"]).chain([&item["use"]["id"]]);
            pending.extend(children.filter_map(Value::as_u64).map(|child| (name, child)));
        }
    }
    exported
}

/// Finds a re-exported item in its own crate, by its whole path. Hidden and third-party items have no definition here.
fn definition<'a>(crates: &'a Crates, summary: &Value) -> Option<(&'a str, u64)> {
    let (name, json) = crates.get_key_value(summary["path"][0].as_str()?)?;
    let mut paths = json["paths"].as_object()?.iter();
    let (id, _) = paths.find(|(_, own)| own["path"] == summary["path"] && own["kind"] == summary["kind"])?;
    Some((name.as_str(), id.parse().ok()?))
}

/// Lists the exported items, with their members and handwritten implementations.
fn declarations(file: &Path, exported: &BTreeSet<u64>) -> Vec<String> {
    let api = public_api::Builder::from_rustdoc_json(file)
        .omit_auto_derived_impls(true)
        .omit_auto_trait_impls(true)
        .omit_blanket_impls(true)
        .build()
        .expect("rustdoc's JSON is readable; use the toolchain of .ci/steps.sh");
    let is_within = |item: &public_api::PublicItem, parents: &BTreeSet<u64>| {
        exported.contains(&u64::from(item.id().0))
            || item.parent_id().is_some_and(|parent| parents.contains(&u64::from(parent.0)))
    };
    // Members are at most two levels down: an implementation's methods, or a variant's fields.
    let parents: BTreeSet<_> =
        api.items().filter(|item| is_within(item, exported)).map(|item| u64::from(item.id().0)).collect();
    api.items().filter(|item| is_within(item, &parents)).map(ToString::to_string).collect()
}

/// Lists a type's derived and auto traits on one line. A `?` marks an implementation with a `where` clause.
fn implicit_traits(json: &Value, id: u64) -> Option<String> {
    let item = &json["index"][id.to_string()]["inner"];
    let data = item.get("struct").or_else(|| item.get("enum"))?;
    let mut names = Vec::new();
    for block in elements(&data["impls"]).map(|id| &json["index"][id.to_string()]) {
        let details = &block["inner"]["impl"];
        let is_derived = details["blanket_impl"].is_null()
            && elements(&block["attrs"]).any(|attribute| attribute == "automatically_derived");
        let is_auto = details["is_synthetic"] == true && details["is_negative"] == false;
        if (is_derived || is_auto)
            && let Some(name) = details["trait"]["path"].as_str().and_then(|path| path.rsplit("::").next())
            && !UNSTABLE_TRAITS.contains(&name)
        {
            let is_conditional = elements(&details["generics"]["where_predicates"]).next().is_some();
            names.push(format!(" {name}{}", if is_conditional { "?" } else { "" }));
        }
    }
    names.sort();
    let path: Vec<_> = elements(&json["paths"][id.to_string()]["path"]).filter_map(Value::as_str).collect();
    Some(format!("{}:{}", path.join("::"), names.concat()))
}

fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
