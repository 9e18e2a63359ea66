use sqlx::{Sqlite, SqliteConnection};

use super::{Call, EffectsStore, PendingOutput};
use crate::failure::Failure;

impl EffectsStore for Sqlite {
    /// No handler can take `Effects`.
    type Effects = ();

    fn set_call((): &mut (), _: Call) {}

    fn discard_call((): &mut ()) {}

    fn take_output((): &mut ()) -> PendingOutput {
        PendingOutput::default()
    }

    fn has_statements((): &()) -> bool {
        false
    }

    fn only_write_rows((): &()) -> bool {
        true
    }

    async fn write_effects(_: &mut SqliteConnection, _: &[&()]) -> Result<(), Failure> {
        Ok(())
    }
}
