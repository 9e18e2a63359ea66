//! Checks that the sequences of row ids are ahead of their tables.

use super::Finding;
use handstamp_inbox::failure::Failure;

const CHECK: &str = "sequences";

pub(crate) fn evaluate(lagging: Result<Vec<String>, Failure>, repair: &str) -> Option<Finding> {
    match lagging {
        Ok(tables) if tables.is_empty() => None,
        Ok(tables) => Some(Finding::danger(
            CHECK,
            format!("the id sequence is behind its table: {}", tables.join(", ")),
            "new messages can overtake waiting ones",
            format!("Run `{repair}`, or start a worker"),
        )),
        Err(failure) => Some(Finding::unchecked(CHECK, "sequences", &failure)),
    }
}
