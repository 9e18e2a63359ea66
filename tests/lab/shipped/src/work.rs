use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use sqlx::PgConnection;

use crate::{Deposit, Stall};

/// Increases a balance. Parameters: amount, account.
pub const CREDIT: &str = "UPDATE accounts SET balance = balance + $1 WHERE id = $2";
/// Records an effect. Parameters: event, account, amount. `effects` has no unique key, so duplicates are visible.
pub const RECORD: &str = "INSERT INTO effects (event, account, amount) VALUES ($1, $2, $3)";

/// The work that every variant does for a deposit, inside its transaction.
#[derive(Clone, Debug)]
pub struct Work {
    /// The time to sleep in addition to the statements.
    pub pause: Duration,
    /// Selects the messages that stall.
    pub stall: Option<Stall>,
    /// Invoked on each call of a handstamp handler.
    pub on_call: OnCall,
    /// The topic that gets an event for each deposit, through an outbox.
    pub publish_to: Option<Arc<str>>,
}

/// An optional callback for each handler call.
#[derive(Clone, Default)]
pub struct OnCall(Option<Arc<dyn Fn() + Send + Sync>>);

impl OnCall {
    /// Wraps a callback.
    pub fn new(what: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(what)))
    }

    /// Invokes the callback.
    pub fn notify(&self) {
        if let Some(what) = &self.0 {
            what();
        }
    }
}

impl fmt::Debug for OnCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OnCall").field(&self.0.is_some()).finish()
    }
}

impl Work {
    /// Increases the balance and records the effect.
    ///
    /// # Errors
    /// Those of the database.
    pub async fn credit(&self, conn: &mut PgConnection, event: &str, deposit: &Deposit) -> sqlx::Result<()> {
        for (account, amount) in deposit.postings() {
            sqlx::query(CREDIT).bind(amount).bind(account).execute(&mut *conn).await?;
        }
        sqlx::query(RECORD).bind(event).bind(deposit.account).bind(deposit.amount).execute(conn).await?;
        if !self.pause.is_zero() {
            tokio::time::sleep(self.pause).await;
        }
        match &self.stall {
            Some(stall) if stall.picks(deposit.number) => stall.stall_once(event).await,
            _ => Ok(()),
        }
    }

    /// Applies many deposits without the pause: one statement for all balances and one for all effects.
    ///
    /// # Errors
    /// Those of the database.
    pub async fn credit_all<'a>(
        conn: &mut PgConnection,
        deposits: impl Iterator<Item = (&'a str, &'a Deposit)>,
    ) -> sqlx::Result<()> {
        let (mut events, mut accounts, mut amounts) = (Vec::new(), Vec::new(), Vec::new());
        for (event, deposit) in deposits {
            events.push(event);
            accounts.push(deposit.account);
            amounts.push(deposit.amount);
        }
        sqlx::query(
            "UPDATE accounts SET balance = balance + sums.amount
             FROM (SELECT account, sum(amount)::int8 AS amount
                   FROM unnest($1::int8[], $2::int8[]) AS deposit (account, amount) GROUP BY account) AS sums
             WHERE accounts.id = sums.account",
        )
        .bind(&accounts)
        .bind(&amounts)
        .execute(&mut *conn)
        .await?;
        sqlx::query(
            "INSERT INTO effects (event, account, amount)
             SELECT * FROM unnest($1::text[], $2::int8[], $3::int8[])",
        )
        .bind(&events)
        .bind(&accounts)
        .bind(&amounts)
        .execute(conn)
        .await?;
        Ok(())
    }
}
