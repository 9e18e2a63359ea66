use anyhow::Result;
use shipped::Work;
use sqlx::{Connection, PgConnection, PgPool};

use super::super::Task;
use super::claims::Claims;
use super::message_source::Credit;
use super::pipeline::Pipeline;
use super::table;

/// A lane's connection, using whichever client the loop needs.
pub enum WriteMode {
    Waiting(Session),
    Pipelined(Pipeline),
}

/// A connection that awaits each statement's response.
pub struct Session {
    pub database: Database,
    pub claims: Claims,
    /// Whether it uses set-based statements.
    pub together: bool,
}

/// Where its transactions begin.
pub enum Database {
    Connection(PgConnection),
    Pool(PgPool),
}

impl WriteMode {
    /// Claims and applies messages in one transaction.
    pub async fn apply(&mut self, task: &Task, credits: &[Credit]) -> Result<()> {
        match self {
            Self::Waiting(session) => session.apply(&task.work, credits).await,
            Self::Pipelined(pipeline) => pipeline.apply(credits).await,
        }
    }
}

impl Session {
    async fn apply(&mut self, work: &Work, credits: &[Credit]) -> Result<()> {
        let mut transaction = match &mut self.database {
            Database::Connection(connection) => connection.begin().await?,
            Database::Pool(pool) => pool.begin().await?,
        };
        let fresh = self.claims.claim(&mut transaction, credits).await?;
        if self.together {
            let events = fresh.iter().map(|credit| (&*credit.event, &credit.deposit));
            Work::credit_all(&mut transaction, events).await?;
            if work.publish_to.is_some() {
                let deposits: Vec<_> = fresh.iter().map(|credit| credit.deposit).collect();
                table::insert_all(&mut transaction, &deposits).await?;
            }
        } else {
            for credit in fresh {
                work.credit(&mut transaction, &credit.event, &credit.deposit).await?;
                if work.publish_to.is_some() {
                    table::insert(&mut transaction, &credit.deposit).await?;
                }
            }
        }
        Ok(transaction.commit().await?)
    }
}
