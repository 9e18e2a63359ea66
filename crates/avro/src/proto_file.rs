//! Resolves Confluent's message indexes in a `.proto` file.

use std::collections::HashMap;

use handstamp_core::error::BoxError;

/// Returns the full name of each message by its index, which is its position at each level of nesting.
pub(crate) fn message_names(text: &str) -> Result<HashMap<Vec<u64>, String>, BoxError> {
    let file = protox_parse::parse("schema.proto", text).map_err(|error| error.to_string())?;
    let mut names = HashMap::new();
    let mut scopes = vec![(Vec::new(), file.package().to_owned(), &file.message_type)];
    while let Some((index, scope, messages)) = scopes.pop() {
        // The parser adds a message for each map field, which the file does not declare.
        let declared =
            messages.iter().filter(|it| it.options.as_ref().is_none_or(|it| it.map_entry != Some(true)));
        for (position, message) in (0..).zip(declared) {
            let index = [&index[..], &[position]].concat();
            let name = if scope.is_empty() {
                message.name().to_owned()
            } else {
                format!("{scope}.{}", message.name())
            };
            names.insert(index.clone(), name.clone());
            scopes.push((index, name, &message.nested_type));
        }
    }
    Ok(names)
}
