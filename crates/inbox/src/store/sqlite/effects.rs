use sqlx::{Sqlite, SqliteConnection};

use crate::failure::Failure;
use crate::store::effects::{Call, EffectStore, PendingOutput};

/// SQLite has no round trips to save, so it does not record statements.
impl EffectStore for Sqlite {
    type Effects = ();

    fn set_call((): &mut (), _: Call) {}

    fn discard_call((): &mut ()) {}

    fn take_output((): &mut ()) -> PendingOutput {
        PendingOutput::default()
    }

    async fn write(_: &mut SqliteConnection, (): &()) -> Result<(), Failure> {
        Ok(())
    }
}
