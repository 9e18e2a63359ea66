//! The types that every enabled database can bind and decode. They keep sqlx's mapping, so an `i16` is an `int2`.

use std::time::Duration;

use serde::Serialize;

/// Declares one database's half of the bounds, which every type meets if its feature is off.
macro_rules! bounds {
    ($module:ident, $feature:literal, $database:ty) => {
        #[cfg(feature = $feature)]
        mod $module {
            pub trait Encode<'t>: sqlx::Encode<'t, $database> + sqlx::Type<$database> {}
            impl<'t, T: sqlx::Encode<'t, $database> + sqlx::Type<$database>> Encode<'t> for T {}

            pub trait Decode: for<'r> sqlx::Decode<'r, $database> + sqlx::Type<$database> {}
            impl<T: for<'r> sqlx::Decode<'r, $database> + sqlx::Type<$database>> Decode for T {}
        }

        #[cfg(not(feature = $feature))]
        mod $module {
            pub trait Encode<'t> {}
            impl<T> Encode<'_> for T {}

            pub trait Decode {}
            impl<T> Decode for T {}
        }
    };
}

bounds!(postgres, "postgres", sqlx::Postgres);
bounds!(sqlite, "sqlite", sqlx::Sqlite);

/// The value of a parameter.
pub trait Parameter<'t>: postgres::Encode<'t> + sqlite::Encode<'t> {}

impl<'t, T: postgres::Encode<'t> + sqlite::Encode<'t>> Parameter<'t> for T {}

/// A list of numbers or strings: an array on PostgreSQL, and JSON on SQLite.
pub trait List<'t>: postgres::Encode<'t> + Serialize {}

impl<'t, T: postgres::Encode<'t> + Serialize> List<'t> for T {}

/// The value of a column.
pub trait Column: postgres::Decode + sqlite::Decode {}

impl<T: postgres::Decode + sqlite::Decode> Column for T {}

pub(crate) fn seconds(duration: Duration) -> i32 {
    i32::try_from(duration.as_secs()).unwrap_or(i32::MAX)
}
