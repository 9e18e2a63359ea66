//! Lets a statement name its parameters, and the definitions that it shares with others.
//!
//! ```sql
//! -- :consumer, :limit
//! SELECT id FROM handstamp.dead_letters d WHERE consumer = :consumer AND {is_due} LIMIT :limit
//! ```
//!
//! The comment lists the parameters in the order in which they are bound. `{is_due}` is one of the statement's
//! [`Fragments`].

use std::sync::OnceLock;

/// Pieces of SQL, each with its name. A name such as `first_of_key key, floor` declares arguments, which the text uses as
/// `{key}` and `{floor}`. An argument has no comma or brace.
pub(crate) type Fragments = &'static [(&'static str, &'static str)];

/// A statement that is expanded on first use.
pub(crate) struct Template {
    source: &'static str,
    fragments: &'static [Fragments],
    text: OnceLock<String>,
}

/// Returns the [`Template::text`] of a statement that needs no name.
macro_rules! expand {
    ($source:expr $(, $fragments:expr)* $(,)?) => {{
        static TEMPLATE: $crate::db::Template = $crate::db::Template::new($source, &[$($fragments),*]);
        TEMPLATE.text()
    }};
}
pub(crate) use expand;

impl Template {
    pub(crate) const fn new(source: &'static str, fragments: &'static [Fragments]) -> Self {
        Self { source, fragments, text: OnceLock::new() }
    }

    /// Returns the statement with its fragments in place and its parameters numbered.
    pub(crate) fn text(&self) -> &str {
        self.text.get_or_init(|| number_parameters(&self.with_fragments()))
    }

    fn with_fragments(&self) -> String {
        let (mut text, mut from) = (self.source.to_owned(), 0);
        while let Some(open) = text[from..].find('{').map(|offset| from + offset) {
            let call = text[open + 1..].split('}').next().unwrap_or_default();
            from = open + 1;
            if let Some(fragment) = self.fragment(call) {
                text.replace_range(open..open + call.len() + 2, &fragment);
                from = open;
            }
        }
        text
    }

    fn fragment(&self, call: &str) -> Option<String> {
        fn split(call: &str) -> (&str, &str) {
            call.split_once(' ').unwrap_or((call, ""))
        }
        let (name, values) = split(call);
        let (declared, text) =
            self.fragments.iter().copied().flatten().find(|(declared, _)| split(declared).0 == name)?;
        let arguments = split(declared).1.split_terminator(", ").zip(values.split(", "));
        Some(
            arguments
                .fold((*text).to_owned(), |text, (name, value)| text.replace(&format!("{{{name}}}"), value)),
        )
    }
}

/// Replaces the parameters that a statement's leading comment lists with `$1`, `$2` and so on.
pub(super) fn number_parameters(mut text: &str) -> String {
    let mut names = Vec::new();
    while let Some((list, rest)) =
        text.trim_start().strip_prefix("-- :").and_then(|rest| rest.split_once('\n'))
    {
        names.extend(list.trim_end_matches(',').split(", :"));
        text = rest;
    }
    let mut parts = text.split(':');
    let mut numbered = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|letter: char| letter.is_ascii_alphanumeric() || letter == '_');
        let index = names.iter().position(|name| part.strip_suffix(rest) == Some(name));
        // Two colons are a cast.
        match index.filter(|_| !numbered.ends_with(':')) {
            Some(index) => numbered.extend(["$", &(index + 1).to_string(), rest]),
            None => numbered.extend([":", part]),
        }
    }
    numbered
}

/// Fails unless `schema/statements/FILE` has these statements as the database receives them, but for the parameters' names.
#[cfg(test)]
pub(crate) fn assert_snapshot<DB: super::Dialect>(file: &str, statements: &[(&str, &Template)]) {
    let mut lines =
        vec!["-- Generated. To update: UPDATE_EXPECT=1 cargo test --lib statements_match".to_owned()];
    for (name, template) in statements {
        let text = DB::qualify(&super::markers::render(&template.with_fragments(), DB::SYNTAX)) + ";";
        lines.push(format!("\n-- {name}"));
        let mut depth = 0;
        for line in text.trim().lines() {
            lines.push("    ".repeat(depth) + line.trim());
            depth = depth + line.matches('(').count() - line.matches(')').count();
        }
    }
    let path = format!("{}/schema/statements/{file}", env!("CARGO_MANIFEST_DIR"));
    expect_test::expect_file![path].assert_eq(&(lines.join("\n") + "\n"));
}

#[cfg(test)]
mod tests {
    #[test]
    fn fragments_nest_and_leave_markers_alone() {
        const SHARED: super::Fragments = &[("sum a, b", "{least {a}, {one}} + {b}"), ("one", "1 || '{}'")];
        assert_eq!(expand!("{sum x.y, 2} < {now}", SHARED), "{least x.y, 1 || '{}'} + 2 < {now}");
    }

    #[test]
    fn only_whole_listed_names_are_parameters() {
        assert_eq!(
            expand!("-- :id, :ids,\n -- :text\n:ids, :text::text, '00:00', :id"),
            "$2, $3::text, '00:00', $1"
        );
    }
}
