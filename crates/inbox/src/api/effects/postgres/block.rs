use std::any::TypeId;
use std::collections::HashSet;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use sqlx::postgres::PgArguments;
use sqlx::{Arguments as _, AssertSqlSafe, PgConnection};

use super::arguments::Recorded;
use super::statement::{Piece, Statement};
use super::{StatementError, unbound};
use crate::api::effects::Effect;
use crate::failure::Failure;

/// The maximum number of distinct statements in a block, because each adds columns to every row. Above it, statements
/// are sent individually.
const MAX_STATEMENTS: usize = 16;

/// The statements of many messages, which the server runs in order in one `DO` block.
///
/// A `DO` block takes no parameters, so the arguments are bound to a cursor, as one array per distinct argument. The
/// block fetches each row and runs the statement that it belongs to. Statements appear in the block as the handler
/// wrote them, so each is planned once.
pub(super) struct Block<'a> {
    recorded: Vec<&'a Effect>,
    distinct: Vec<Distinct<'a>>,
    /// The index into `distinct` of each recorded statement.
    which: Vec<usize>,
}

/// A group of recorded statements with the same text and argument types, which all have an expected row count or none.
struct Distinct<'a> {
    first: &'a Effect,
    statement: Statement<'a>,
}

impl<'a> Block<'a> {
    /// Builds a block, or returns `None` if the statements cannot be combined.
    pub(super) fn of(recorded: Vec<&'a Effect>) -> Option<Self> {
        let mut known = HashSet::new();
        let mut distinct = Vec::new();
        for &effect in recorded.iter().filter(|effect| known.insert(identity(effect))) {
            if distinct.len() == MAX_STATEMENTS {
                return None;
            }
            let statement = Statement::parse(effect.sql(), effect.arguments.count())?;
            distinct.push(Distinct { first: effect, statement });
        }
        // One text for each set of statements, because `pg_stat_statements` keeps an entry for each text.
        distinct.sort_by_key(|distinct| identity(distinct.first));
        let index =
            |effect| distinct.binary_search_by_key(&identity(effect), |distinct| identity(distinct.first));
        let which = recorded.iter().map(|effect| index(effect).ok()).collect::<Option<_>>()?;
        Some(Self { recorded, distinct, which })
    }

    pub(super) async fn run(&self, connection: &mut PgConnection) -> Result<(), Failure> {
        // sqlx caches a prepared statement by its text alone, so the text must differ whenever the argument types do.
        let mut types = DefaultHasher::new();
        for distinct in &self.distinct {
            distinct.first.arguments.as_any().type_id().hash(&mut types);
        }
        let cursor = format!("{} -- {:x}", self.cursor(), types.finish());
        let cursor = sqlx::query_with(AssertSqlSafe(cursor), self.arguments()?);
        cursor.execute(&mut *connection).await.map_err(Failure::from_handler)?;
        let block = sqlx::raw_sql(AssertSqlSafe(self.block()));
        let statements = self.recorded.len();
        let refused = |source| Failure::from_handler(StatementError::OneOf { statements, source });
        block.execute(connection).await.map_err(refused)?;
        Ok(())
    }

    fn arguments(&self) -> Result<PgArguments, Failure> {
        let mut arguments = PgArguments::default();
        let which: Vec<_> = self.which.iter().map(|&index| i32::try_from(index).unwrap_or(-1)).collect();
        arguments.add(which).map_err(unbound)?;
        let expected =
            self.recorded.iter().map(|effect| effect.rows.map(|rows| i64::try_from(rows).unwrap_or(-1)));
        arguments.add(expected.collect::<Vec<_>>()).map_err(unbound)?;
        for (index, distinct) in self.distinct.iter().enumerate() {
            let rows: Vec<Option<&dyn Recorded>> = self
                .recorded
                .iter()
                .zip(&self.which)
                .map(|(effect, &which)| (which == index).then_some(&*effect.arguments))
                .collect();
            distinct.first.arguments.bind_columns(&rows, &mut arguments).map_err(unbound)?;
        }
        Ok(arguments)
    }

    /// Returns the SQL that opens the block's cursor.
    fn cursor(&self) -> String {
        let columns = self.distinct.iter().enumerate().flat_map(|(statement, distinct)| {
            (1..=distinct.first.arguments.count()).map(move |argument| column(statement, argument))
        });
        let columns = ["statement", "expected"].map(str::to_owned).into_iter().chain(columns);
        // In FROM, `unnest` would expand a composite value into one column per field and shift all later arguments.
        let columns: Vec<_> =
            (1..).zip(columns).map(|(array, name)| format!("unnest(${array}) AS {name}")).collect();
        format!("DECLARE handstamp_effects NO SCROLL CURSOR FOR SELECT {}", columns.join(", "))
    }

    fn block(&self) -> String {
        let mut text = String::from(
            "\n#variable_conflict use_column\n\
             DECLARE handstamp_effects refcursor := 'handstamp_effects'; handstamp_effect record; \
             handstamp_rows int8;\n\
             BEGIN LOOP\n\
             FETCH handstamp_effects INTO handstamp_effect; EXIT WHEN NOT FOUND;\n",
        );
        for (index, Distinct { first, statement }) in self.distinct.iter().enumerate() {
            let branch = if index == 0 { "IF" } else { "ELSIF" };
            let _ = write!(text, "{branch} handstamp_effect.statement = {index} THEN\n{}", statement.opening);
            for piece in &statement.pieces {
                let _ = match piece {
                    Piece::Text(sql) => text.write_str(sql),
                    Piece::Argument(argument) => {
                        write!(text, "(handstamp_effect.{})", column(index, *argument))
                    }
                };
            }
            // The semicolon gets its own line in case the statement ends in a comment.
            text.push_str("\n;\n");
            if first.rows.is_some() {
                text.push_str(
                    "GET DIAGNOSTICS handstamp_rows = ROW_COUNT; IF handstamp_rows <> handstamp_effect.expected THEN \
                     RAISE EXCEPTION 'affected % rows instead of %', handstamp_rows, handstamp_effect.expected; END IF;\n",
                );
            }
        }
        text.push_str("END IF; END LOOP; CLOSE handstamp_effects; END ");
        let mut quote = String::from("$handstamp$");
        while text.contains(&quote) {
            quote.insert(1, '_');
        }
        format!("DO {quote}{text}{quote}")
    }
}

fn identity(effect: &Effect) -> (&str, TypeId, bool) {
    (effect.sql(), effect.arguments.as_any().type_id(), effect.rows.is_some())
}

fn column(statement: usize, argument: usize) -> String {
    format!("s{statement}_{argument}")
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::super::Effects;
    use super::*;

    #[test]
    fn block_keeps_statement_text() {
        let mut effects = Effects::new();
        effects.execute("UPDATE a SET b = b + $1 WHERE id = $2 -- no $3", (1_i64, 2_i64)).expect_rows(1);
        effects.execute("SELECT credit($1)", ("$handstamp$".to_owned(),));
        effects.execute("UPDATE a SET b = b + $1 WHERE id = $2 -- no $3", (3_i64, 4_i64)).expect_rows(2);
        let block = Block::of(effects.recorded().iter().collect()).expect("they go together");
        assert_eq!(block.which, [1, 0, 1]);
        expect![[r"
            DECLARE handstamp_effects NO SCROLL CURSOR FOR SELECT unnest($1) AS statement, unnest($2) AS expected, unnest($3) AS s0_1, unnest($4) AS s1_1, unnest($5) AS s1_2
            DO $handstamp$
            #variable_conflict use_column
            DECLARE handstamp_effects refcursor := 'handstamp_effects'; handstamp_effect record; handstamp_rows int8;
            BEGIN LOOP
            FETCH handstamp_effects INTO handstamp_effect; EXIT WHEN NOT FOUND;
            IF handstamp_effect.statement = 0 THEN
            PERFORM credit((handstamp_effect.s0_1))
            ;
            ELSIF handstamp_effect.statement = 1 THEN
            UPDATE a SET b = b + (handstamp_effect.s1_1) WHERE id = (handstamp_effect.s1_2) -- no $3
            ;
            GET DIAGNOSTICS handstamp_rows = ROW_COUNT; IF handstamp_rows <> handstamp_effect.expected THEN RAISE EXCEPTION 'affected % rows instead of %', handstamp_rows, handstamp_effect.expected; END IF;
            END IF; END LOOP; CLOSE handstamp_effects; END $handstamp$
        "]]
        .assert_eq(&format!("{}\n{}\n", block.cursor(), block.block()));
    }

    #[test]
    fn dollar_quote_does_not_occur_in_the_block() {
        let mut effects = Effects::new();
        effects.execute("INSERT INTO a VALUES ($$ $handstamp$ $$)", ());
        let block = Block::of(effects.recorded().iter().collect()).expect("it can go with others");
        assert!(block.block().starts_with("DO $_handstamp$"));
    }

    #[test]
    fn parameter_types_distinguish_statements() {
        let mut effects = Effects::new();
        effects.execute("DELETE FROM a WHERE b = $1", (1_i64,));
        effects.execute("DELETE FROM a WHERE b = $1", (1_i32,));
        assert_eq!(
            Block::of(effects.recorded().iter().collect()).expect("they go together").distinct.len(),
            2
        );
    }

    #[test]
    fn the_text_does_not_depend_on_the_order_of_statements() {
        let text = |statements: [&'static str; 2]| {
            let mut effects = Effects::new();
            for statement in statements {
                effects.execute(statement, (1_i64,));
            }
            Block::of(effects.recorded().iter().collect()).expect("they go together").block()
        };
        assert_eq!(text(["SELECT a($1)", "SELECT b($1)"]), text(["SELECT b($1)", "SELECT a($1)"]));
    }

    #[test]
    fn too_many_distinct_statements_form_no_block() {
        let mut effects = Effects::new();
        for number in 0..=MAX_STATEMENTS {
            effects.execute(AssertSqlSafe(format!("DELETE FROM t{number}")), ());
        }
        assert!(Block::of(effects.recorded().iter().collect()).is_none());
    }
}
