use std::collections::HashSet;

use anyhow::{Result, ensure};
use handstamp::Key;
use sqlx::PgConnection;

use super::super::super::inbox::CLAIM;
use super::message_source::Credit;

/// The consumer's name in the plain table.
pub const CONSUMER: &str = "wallet-credits";

/// How processed messages are recorded.
#[derive(Clone, Copy, Debug)]
pub enum Claims {
    /// They are not, so redeliveries are applied again.
    None,
    /// In a conventional inbox table.
    Plain,
    /// In handstamp's inbox, with the simplest possible statement.
    Inbox,
}

impl Claims {
    /// Claims the messages' keys, and returns the new messages.
    pub async fn claim<'a>(self, conn: &mut PgConnection, credits: &'a [Credit]) -> Result<Vec<&'a Credit>> {
        match (self, credits) {
            (Self::None, _) => Ok(credits.iter().collect()),
            (Self::Plain, [credit]) => claim_one(conn, credit).await,
            (Self::Plain, _) => claim_many(conn, credits).await,
            (Self::Inbox, _) => claim_in_inbox(conn, credits).await,
        }
    }
}

async fn claim_one<'a>(conn: &mut PgConnection, credit: &'a Credit) -> Result<Vec<&'a Credit>> {
    let claimed = sqlx::query(
        "INSERT INTO processed_messages (consumer, message_id) VALUES ($1, $2) ON CONFLICT DO NOTHING",
    )
    .bind(CONSUMER)
    .bind(&credit.event)
    .execute(conn)
    .await?;
    Ok(if claimed.rows_affected() == 1 { vec![credit] } else { Vec::new() })
}

/// Sorted, so that concurrent claims of the same keys wait instead of deadlocking.
pub const CLAIM_MANY: &str = "INSERT INTO processed_messages (consumer, message_id)
    SELECT $1, id FROM unnest($2::text[]) AS id ORDER BY id ON CONFLICT DO NOTHING RETURNING message_id";

async fn claim_many<'a>(conn: &mut PgConnection, credits: &'a [Credit]) -> Result<Vec<&'a Credit>> {
    let claimed: Vec<String> =
        sqlx::query_scalar(CLAIM_MANY).bind(CONSUMER).bind(Credit::events(credits)).fetch_all(conn).await?;
    Ok(among(credits, claimed.iter().map(|event| &**event)))
}

/// Returns one message per claimed event.
pub fn among<'a, 'b>(credits: &'a [Credit], claimed: impl Iterator<Item = &'b str>) -> Vec<&'a Credit> {
    let mut claimed: HashSet<&str> = claimed.collect();
    credits.iter().filter(|credit| claimed.remove(&*credit.event)).collect()
}

async fn claim_in_inbox<'a>(conn: &mut PgConnection, credits: &'a [Credit]) -> Result<Vec<&'a Credit>> {
    let keys = credits.iter().map(|credit| Ok(Key::text(&credit.event)?.stored()));
    let keys = keys.collect::<Result<Vec<_>>>()?;
    let claimed = sqlx::query(CLAIM).bind(keys).execute(conn).await?;
    ensure!(claimed.rows_affected() == credits.len() as u64, "the in-memory source delivered a duplicate");
    Ok(credits.iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_in_batch_duplicate_is_claimed_once() {
        let credits =
            ["a", "b", "a", "c"].map(|event| Credit { event: event.to_owned(), ..Credit::default() });
        let claimed = among(&credits, ["a", "c"].into_iter());
        assert_eq!(claimed.iter().map(|credit| &*credit.event).collect::<Vec<_>>(), ["a", "c"]);
    }
}
