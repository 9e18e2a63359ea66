//! What fuzzing found worth keeping, and a few inputs more in every run of the tests.

use std::fs;
use std::path::Path;

use handstamp_fuzz::{TARGETS, Target};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

#[test]
fn the_corpus_passes_every_target() {
    for Target { name, run } in TARGETS {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name);
        let inputs: Vec<_> = fs::read_dir(folder).expect("the target has a corpus").collect();
        assert!(!inputs.is_empty(), "the corpus of {name} is empty");
        for input in inputs {
            let path = input.expect("the corpus can be read").path();
            println!("{}", path.display());
            run(&fs::read(path).expect("an input can be read"));
        }
    }
}

fn json() -> impl Strategy<Value = Vec<u8>> {
    const WORDS: &[&str] =
        &["{", "}", "[", "]", ",", ":", "\"id\"", "\"a\"", "\"trace_id\"", "\"\\ud83d\"", "1", "1e400", " "];
    proptest::collection::vec(proptest::sample::select(WORDS), 0..12).prop_map(|words| words.concat().into())
}

proptest! {
    #[test]
    fn random_bytes_pass_every_target(bytes in proptest::collection::vec(any::<u8>(), 0..256)) {
        for Target { run, .. } in TARGETS {
            run(&bytes);
        }
    }

    #[test]
    fn json_like_input_passes_every_target(bytes in json()) {
        for Target { run, .. } in TARGETS {
            run(&bytes);
        }
    }
}

/// Generates JSON objects that look like envelopes, and frames with a message index.
const WRAPPED: &str = concat!(
    r#"\{("(schema|payload|id)":(null|1\.50|\{\}|"\{\}"|"%41\\"é"),){0,2}"payload":(null|\[1\]|"\[1\]")\}"#,
    r"|\x00{4}\x07[\x00-\x06é]{0,6}",
);

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn envelopes_and_frames_pass_every_target(text in WRAPPED) {
        for Target { run, .. } in TARGETS {
            run(text.as_bytes());
            // An empty list of headers, for the targets that expect one.
            run(&[&[0, 0], text.as_bytes()].concat());
        }
    }
}
