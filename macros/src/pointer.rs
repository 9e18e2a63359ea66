//! JSON pointers (RFC 6901): `/a/b`.

/// Checks that `text` points to a part of a payload. The error suggests a correction.
pub fn check(text: &str) -> Result<(), String> {
    if text.is_empty() {
        return Err("the empty pointer selects the whole payload; point to a field, such as `\"/id\"`".into());
    }
    if !text.starts_with('/') {
        return Err(format!("a JSON pointer must start with `/`: write {:?}", pointer_for(text)));
    }
    let stray = text.split('~').skip(1).any(|rest| !rest.starts_with(['0', '1']));
    if stray {
        return Err("invalid escape in a JSON pointer; write `~0` for `~` and `~1` for `/`".into());
    }
    Ok(())
}

/// Guesses the pointer meant by a field's name, a dotted path, a `JSONPath` or a URI fragment.
fn pointer_for(text: &str) -> String {
    let path = text.trim_start_matches(['$', '#', '.', '/']);
    format!("/{}", path.replace('.', "/"))
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn escapes_and_empty_names_are_pointers() {
        for pointer in ["/id", "/a/b", "/items/0", "/a~1b", "/a~0b", "/", "/ä"] {
            assert_eq!(check(pointer), Ok(()), "{pointer}");
        }
    }

    #[test]
    fn errors_suggest_the_intended_pointer() {
        for (written, suggestion) in [("id", "/id"), ("a.b", "/a/b"), ("$.a.b", "/a/b"), ("#/a/b", "/a/b")] {
            let message = check(written).expect_err(written);
            assert!(message.ends_with(&format!("write {suggestion:?}")), "{message}");
        }
    }

    #[test]
    fn the_whole_payload_and_stray_tildes_are_rejected() {
        for pointer in ["", "/a~", "/a~2b", "/~~0"] {
            assert!(check(pointer).is_err(), "{pointer:?} passed");
        }
    }
}
