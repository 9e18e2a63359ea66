//! Checks the current build against each release's fixtures, and against the snapshot of its own interface.

#[macro_use]
#[path = "../harness/mod.rs"]
mod harness;

/// Runs each `async fn(Release)` for the given release and all later ones.
macro_rules! per_release {
    (since $first:ident: $($test:ident,)*) => {$(
        mod $test {
            release_tests!(since $first: super::$test);
        }
    )*};
}

/// Runs each `async fn(Release, Dialect)` for the given release and all later ones, on both databases.
macro_rules! on_both_databases {
    (since $first:ident: $($test:ident,)*) => {$(
        mod $test {
            mod postgres {
                release_tests!(since $first: super::super::$test, crate::harness::database::Dialect::Postgres);
            }

            mod sqlite {
                release_tests!(since $first: super::super::$test, crate::harness::database::Dialect::Sqlite);
            }
        }
    )*};
}

mod faults;
mod fixtures;
mod held;
mod history;
mod holds;
mod interfaces;
mod jobs;
mod payouts;
mod plain_sql;
mod queues;
mod schedules;
mod surface;
mod tenants;
