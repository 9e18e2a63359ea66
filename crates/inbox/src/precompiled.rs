//! Compiles code that is generic over the database once, in the crate that defines it.
//!
//! Rust compiles a generic function in the crate that names its type arguments, which would be the application. A
//! `static` is compiled where it is defined, and so are the functions that it points to.

use std::any::Any;

/// Returns `&$table<$database>`, where `$table` is a struct of function pointers with a constant `NEW`.
///
/// The calling crate must have the features `postgres` and `sqlite`.
#[macro_export]
macro_rules! precompiled {
    ($table:ident < $database:ty >) => {{
        static TABLES: &[&(dyn ::std::any::Any + Sync)] = &[
            #[cfg(feature = "postgres")]
            &$table::<::sqlx::Postgres>::NEW,
            #[cfg(feature = "sqlite")]
            &$table::<::sqlx::Sqlite>::NEW,
        ];
        $crate::precompiled::find::<$table<$database>>(TABLES)
    }};
}

/// Returns the table of type `T`.
///
/// # Panics
/// Panics if there is none. `Store` is sealed, so every database has one.
pub fn find<T: Any>(tables: &[&'static (dyn Any + Sync)]) -> &'static T {
    tables.iter().find_map(|table| (*table as &dyn Any).downcast_ref()).expect("every database has a table")
}
